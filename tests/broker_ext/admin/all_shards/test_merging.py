"""The admin API merges the results of three shards, so that they look like a single broker.

A bookmark is a page cursor for which the supervisor remembers each shard's position.
"""

import asyncio

import aiohttp
import jsonschema
import pytest

from broker_ext.admin import session_scan
from broker_ext.admin.all_shards.paging import FIRST_BOOKMARK, NUMBERS_PER_SHARD, Bookmarks
from broker_ext.admin.all_shards.processes import rekey_total
from broker_ext.admin.catalog import OPERATIONS
from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.sessions import sessions
from tests.broker_ext.admin.all_shards.fleet import COUNT, fleet_in, id_on, ids_on
from tests.broker_ext.admin.control_socket import command
from tests.broker_ext.admin.fake_cluster import FakeCluster
from tests.broker_ext.admin.handler_steps import Application
from tests.broker_ext.admin.http_api import ARGUMENTS
from tests.broker_ext.admin.steps import dead_letter, park, refused
from tests.broker_ext.inline.programs import publish
from tests.support.mqtt import running

pytestmark = pytest.mark.thorough

QUERIES = [{}, {"state": "online"}, {"state": "offline"}, {"search": "1"}, {"search": "none"}]


async def queue(broker, client_id, messages):
    await broker.offline_session(client_id, client_id)
    publisher = await broker.connect(clean=True)
    await publisher.deliver(client_id, *[b"x"] * messages)
    await publisher.disconnect()


async def populate(home):
    for number in range(7):
        await queue(home(b"late-%d" % number), b"late-%d" % number, 1 + number * 3 % 7)
    for number in range(14):
        await home(b"idle-%d" % number).offline_session(b"idle-%d" % number, b"a")
    for number in range(5):
        await home(b"here-%d" % number).connect(b"here-%d" % number)
        await home(b"clean-%d" % number).connect(b"clean-%d" % number, clean=True)


async def test_sessions_have_the_order_of_a_single_broker_for_any_page_size(monkeypatch, tmp_path):
    async with (
        fleet_in(tmp_path, max_held_messages=50) as fleet,
        running(max_held_messages=50) as one,
    ):
        await populate(fleet.home)
        await populate(lambda _: one)
        wanted = [
            [row["client_id"] for row in (await sessions(one.core, **query))["sessions"]]
            for query in QUERIES
        ]
        assert wanted[0][:3] == ["late-2", "late-4", "late-6"]
        for limit, records_max in ((100, 5000), (4, 5000), (7, 3)):
            monkeypatch.setattr(session_scan, "RECORDS_MAX", records_max)
            for query, client_ids in zip(QUERIES, wanted, strict=True):
                rows = await fleet.all_pages("sessions", "sessions", limit=limit, **query)
                assert [row["client_id"] for row in rows] == client_ids, (limit, query)
        while (counts := await fleet.ask("session_counts"))["is_counting"]:
            pass
        assert (counts["online"], counts["clean"], counts["offline"]) == (10, 5, 21)


async def test_an_operation_about_one_client_goes_to_its_shard(fleet):
    name = id_on(2)
    await fleet.home(name).subscriber(name, b"a")
    row = await fleet.ask("session", client_id=name.decode())
    assert (row["shard"], row["events"][0]["number"]) == (2, 2 * NUMBERS_PER_SHARD + 1)
    assert await fleet.ask("kick", client_id=name.decode()) == {"kicked": True}
    assert (await fleet.ask("forget", client_id=name.decode()))["forgotten"] == 1


async def test_a_change_of_many_sessions_goes_through_all_shards(fleet, monkeypatch):
    monkeypatch.setattr("broker_ext.admin.session_changes.CHANGED_MAX", 2)
    for shard, broker in enumerate(fleet.brokers):
        for name in ids_on(shard, 2 + shard):
            await broker.offline_session(name, b"a")
    page, assigned = {"next": None}, 0
    while True:
        page = await fleet.ask("assign", user="alice", all_sessions=True, after=page["next"])
        assigned += page["assigned"]
        if page["next"] is None:
            break
    assert assigned == len((await fleet.ask("sessions", user="alice"))["sessions"]) == 9


async def test_an_age_of_0_reaches_the_shards(fleet):
    for shard, broker in enumerate(fleet.brokers):
        await broker.offline_session(ids_on(shard, 1)[0], b"a")
    for shard in range(len(fleet.brokers)):
        page = await fleet.ask("forget", user=None, older_than_ms=0, after=f"{shard}:")
        assert page["forgotten"] == 1


@pytest.mark.parametrize(
    ("name", "arguments", "code"),
    [
        ("sessions", {"after": "u1,u2"}, 400),
        ("sessions", {"after": "u1,x,u3"}, 400),
        ("sessions", {"after": "x"}, 400),
        ("session", {"client_id": "\udc80"}, 400),
        ("sessions", {"user": "\udc80"}, 400),
        ("forget", {}, 400),
        ("forget", {"client_id": None}, 400),
        ("forget", {"user": "ann", "after": "3:"}, 400),
        ("forget", {"user": "ann", "after": "dev"}, 400),
        ("events", {"after": 5}, 400),
        ("events", {"kind": "misspelt"}, 400),
        ("outbox_dead_letters", {"queue": "q", "after": "1-1"}, 400),
        ("outbox_audit", {"after": FIRST_BOOKMARK}, 410),
        ("outbox_show", {"message_id": 3 * NUMBERS_PER_SHARD + 1}, 404),
        ("trace", {"offset": 1}, 400),
        ("trace", {"topic": "a"}, 404),
        ("trace", {"topic": "a", "shard": 3}, 404),
        ("trace", {"topic": "a", "shard": -1}, 400),
        ("cluster", {}, 409),
        ("cluster_move", {"node": "site-1"}, 400),
        ("shard_give_up", {"shard": 0}, 409),
        ("shard_give_up", {"shard": 1}, 409),
        ("shard_give_up", {"shard": 3}, 404),
        ("rekey", {}, 409),
        ("reload", {}, 409),
        ("placed_sessions", {}, 404),
    ],
)
async def test_an_invalid_request_is_refused_with_its_status_code(fleet, name, arguments, code):
    with pytest.raises(OperationRefused) as refusal:
        await fleet.ask(name, **arguments)
    assert refusal.value.code == code


async def test_counters_are_summed_and_retained_messages_are_not(fleet):
    for broker in fleet.brokers:
        publisher = await broker.connect(clean=True)
        publisher.publish(b"r", b"1", qos=0, retain=True)
        await publisher.deliver(b"a", b"1")
    await queue(fleet.brokers[1], id_on(1), 4)
    figures = await fleet.ask("figures")
    assert (figures["counts"]["published"], figures["retained"]) == (10, 1)
    assert (figures["sessions_connected"]["transient"], figures["writing"]) == (3, True)
    assert "missing_shards" not in figures
    history = await fleet.ask("history")
    assert (history["messages"], history["head"]) == (4, 0), "the offsets are shard 0's"
    assert [row["topic"] for row in (await fleet.ask("retained"))["retained"]] == ["r"]


async def test_hourly_samples_are_summed_aligned_at_the_newest_sample(fleet):
    for shard, samples in enumerate((2, 4, 0)):
        core = fleet.brokers[shard].core
        core.hour.samples.clear()
        for number in range(samples):
            core.metrics.published += number * 10**shard
            core.hour.add(core.metrics, 10_000 * number, 5)
    hour = await fleet.ask("hour")
    assert (hour["published"], hour["bytes"]) == ([10, 20, 31], [5, 5, 10])
    assert hour["at_ms"] == [10_000, 20_000, 30_000]


async def test_losses_name_the_worst_of_all_shards(tmp_path):
    async with fleet_in(tmp_path, max_held_messages=10) as fleet:
        for shard, messages in enumerate((8, 9, 2)):
            await queue(fleet.brokers[shard], id_on(shard), messages)
        losses = await fleet.ask("losses")
    near = losses["near_limit"]
    assert (near["client_id"], near["used"], near["others"]) == (id_on(1).decode(), 9, 1)
    assert (losses["largest"], losses["last"]["client_id"]) == (id_on(1).decode(), "")


async def test_a_flood_of_one_problem_hides_no_other(fleet):
    await fleet.brokers[2].connect(id_on(2), version=5, expiry=0)
    for shard in (0, 1):
        fleet.brokers[shard].anonymous = False
        for name in [*ids_on(shard, 2), *[id_on(shard)] * shard]:
            await refused(fleet.brokers[shard], name)
    report = await fleet.ask("problems", limit=2)
    listed = [(row["client_id"].encode(), row["kind"]) for row in report["problems"]]
    assert listed == [(id_on(1), "locked_out"), (id_on(2), "no_expiry")]
    assert (report["counts"]["locked_out"], report["more"]) == (4, True)


async def test_groups_are_merged_by_name(fleet):
    for shard, names in enumerate((b"ac", b"bc", b"cd")):
        filters = [b"$share/%c/t" % name for name in names]
        await fleet.brokers[shard].subscriber(id_on(shard), *filters, clean=shard == 0)
    for limit in (1, 2, 100):
        rows = await fleet.all_pages("groups", "groups", limit=limit)
        assert [(row["name"][7], row["members"], row["durable"]) for row in rows] == [
            ("a", 1, False),
            ("b", 1, True),
            ("c", 3, True),
            ("d", 1, True),
        ]


async def test_a_follower_of_events_gets_each_once_in_the_order_of_time(fleet):
    async def connect(names):
        for name in names:
            fleet.clock.advance(ms=1)
            await fleet.home(name).connect(name)

    def names_in(page):
        return [event["client_id"].encode() for event in page["events"]]

    early, late = ids_on(0, 3, b"early"), [b"late-%d" % number for number in range(9)]
    await connect(early)
    page = await fleet.ask("events", limit=2)
    assert names_in(page) == early[1:]
    await connect(late)
    seen = []
    while (page := await fleet.ask("events", after=page["next"], limit=2))["events"]:
        seen += names_in(page)
    assert seen == late
    waiting = asyncio.ensure_future(fleet.ask("events", after=page["next"], wait_s=9))
    await connect([b"last"])
    assert names_in(await waiting) == [b"last"]
    assert names_in(await fleet.ask("events", client_id="late-4")) == [b"late-4"]
    of_an_earlier_start = await fleet.ask("events", after=FIRST_BOOKMARK + 1)
    assert names_in(of_an_earlier_start) == [*early, *late, b"last"]


@pytest.mark.parametrize("limit", [1, 4, 5, 12])
async def test_older_pages_reach_the_events_of_all_shards_and_of_the_supervisor(fleet, limit):
    names = [*ids_on(0, 6), *(b"late-%d" % number for number in range(5))]
    for name in names:
        fleet.clock.advance(ms=1)
        fleet.home(name).core.events.add("expired", name)
    fleet.view.note_restart("shard 1", "it was killed")
    pages = [await fleet.ask("events", limit=limit)]
    while pages[0]["earlier"]:
        pages.insert(0, await fleet.ask("events", before=pages[0]["earlier"], limit=limit))
    rows = [row for page in pages for row in page["events"]]
    assert [row["client_id"].encode() for row in rows if "shard" in row] == names
    (own,) = (row["text"] for row in rows if "shard" not in row)
    assert own == "The supervisor restarts shard 1: it was killed."
    assert len(pages) == -(-len(rows) // limit)
    with pytest.raises(OperationRefused, match="request the first page again"):
        await fleet.ask("events", before=FIRST_BOOKMARK + 1)


async def test_the_last_page_of_dead_letters_has_no_next(fleet):
    for shard in (0, 1, 1, 2):
        fleet.clock.advance(ms=1)
        await dead_letter(fleet.brokers[shard], b"a")
    first = await fleet.ask("outbox_dead_letters", queue="erp", limit=2)
    last = await fleet.ask("outbox_dead_letters", queue="erp", limit=2, after=first["next"])
    assert len({row["id"] for row in first["dead_letters"] + last["dead_letters"]}) == 4
    assert last["next"] == ""


async def test_a_retained_message_is_traced_once_and_gives_way_to_a_stored_message(fleet):
    for broker in fleet.brokers:
        await broker.core.router.retain_and_wait(b"7", b"on", 0)
    printed = (await command(fleet.data, "trace", "7")).stdout
    assert printed.count("retained message of 7") == printed.count("no delivery can be") == 1
    await fleet.brokers[1].offline_session(id_on(1), b"7")
    await (await fleet.brokers[1].connect(clean=True)).deliver(b"7", b"off")
    found = await fleet.ask("trace", topic="7")
    assert [one["shard"] for one in found["messages"]] == [1]
    assert found["retained"]["payload_bytes"] == 2


def test_the_least_recently_used_bookmark_is_forgotten(monkeypatch):
    monkeypatch.setattr("broker_ext.admin.all_shards.paging.BOOKMARKS_MAX", 2)
    bookmarks = Bookmarks(0)
    first, second, again, _ = (bookmarks.number_of((place,)) for place in (1, 2, 1, 3))
    assert (again, bookmarks.places_of(first), bookmarks.places_of(second)) == (first, (1,), None)


async def test_a_handler_keeps_its_state_and_its_trace(fleet):
    program = await Application(fleet.brokers[0]).start()
    await publish(fleet.brokers[0], 1, "n/a")
    await program.idle()
    (row,) = await fleet.ask("outbox_backlog")
    assert (row["backlog"], row["handler"]["state"]) == (1, "retrying")
    (traced,) = (await fleet.ask("trace", topic="s/1"))["subscribers"]
    assert (await fleet.ask("outbox_show", message_id=traced["outbox_id"]))["state"] == "waiting"


async def test_dead_letters_of_all_shards_are_listed_by_age_and_found_by_their_ids(fleet):
    shards = [1, 0, 2, 2, 2, 0, 1]
    for number, shard in enumerate(shards):
        fleet.clock.advance(ms=1)
        await dead_letter(fleet.brokers[shard], b"t/%d" % number)
    for limit in (1, 3, 7, 100):
        rows = await fleet.all_pages(
            "outbox_dead_letters", "dead_letters", queue="erp", limit=limit
        )
        assert [row["topic"] for row in rows] == [f"t/{number}" for number in range(7)]
    assert [row["id"] // NUMBERS_PER_SHARD for row in rows] == shards
    assert [(row["queue"], row["dead"]) for row in await fleet.ask("outbox_backlog")] == [
        ("erp", 7)
    ]
    reissued = await fleet.ask("outbox_reissue", message_id=rows[2]["id"], actor="me")
    new = await fleet.ask("outbox_show", message_id=reissued["new_id"])
    assert (new["topic"], new["reissue_of"]) == ("t/2", rows[2]["id"])
    for row in (rows[0], rows[4], rows[1]):
        fleet.clock.advance(ms=1)
        await fleet.ask("outbox_drop", message_id=row["id"], actor="me")
    records = await fleet.all_pages("outbox_audit", "records", limit=2)
    assert [one["message_id"] for one in records] == [rows[at]["id"] for at in (2, 0, 4, 1)]
    with pytest.raises(OperationRefused, match=f"message {rows[0]['id']} is 1 on shard 1: "):
        await fleet.ask("outbox_show", message_id=rows[0]["id"])
    fleet.clock.advance(ms=1)
    await fleet.ask("outbox_purge", done_kept_ms=0, dead_kept_ms=0)
    assert (await fleet.ask("outbox_dead_letters", queue="erp"))["dead_letters"] == []


async def test_dead_letters_of_all_shards_are_searched_and_changed_together(fleet, monkeypatch):
    monkeypatch.setattr("broker_ext.admin.outbox.SEARCHED_MAX", 2)
    topics = ["a1", "a2", "b1", "b2", "b3", "b4", "a3"]
    for topic, shard in zip(topics, [1, 0, 1, 1, 1, 1, 2], strict=True):
        fleet.clock.advance(ms=1)
        await dead_letter(fleet.brokers[shard], topic.encode())
    query = {"queue": "erp", "limit": 1, "newest_first": True}
    rows = await fleet.all_pages("outbox_dead_letters", "dead_letters", **query)
    assert [row["topic"] for row in rows] == ["a3", "b4", "b3", "b2", "b1", "a2", "a1"]
    found = await fleet.all_pages("outbox_dead_letters", "dead_letters", search="A", **query)
    assert [row["topic"] for row in found] == ["a3", "a2", "a1"]
    ids = [row["id"] for row in found]
    result = await fleet.ask("outbox_reissue_many", message_ids=ids, actor="me")
    new_ids = [one["new_id"] for one in result["reissued"]]
    outcomes = await fleet.ask("outbox_outcomes", message_ids=[*new_ids, rows[1]["id"]])
    assert (outcomes["pending"], outcomes["dead"]) == (new_ids, 1)
    result = await fleet.ask("outbox_drop_many", message_ids=[ids[0], rows[1]["id"]], actor="me")
    assert result["dropped"] == [rows[1]["id"]]
    assert [(one["message_id"], one["code"]) for one in result["refused"]] == [(ids[0], 409)]


async def test_a_trace_has_the_subscribers_of_every_shard_that_stored_the_topic(fleet):
    for shard, messages in ((0, 2), (2, 1)):
        broker = fleet.brokers[shard]
        await broker.offline_session(id_on(shard), b"a")
        await (await broker.connect(clean=True)).deliver(b"a", *[b"x"] * messages)
    trace = await fleet.ask("trace", topic="a")
    assert [(one["shard"], one["offset"]) for one in trace["messages"]] == [(0, 2), (2, 1)]
    assert trace["counts"] == {"waits": 2}
    (row,) = (await fleet.ask("trace", offset=1, shard=2))["subscribers"]
    assert (row["client_id"], row["shard"]) == (id_on(2).decode(), 2)


def test_re_encryption_is_done_when_every_shard_is():
    def progress(state, *key_ids, waits_because=""):
        rows = {"looked_at": 2, "written": 1, "unreadable": 0, "waits_because": waits_because}
        return {"state": state, "through": 0.5, "key_ids": key_ids, **rows}

    total = rekey_total([progress("done", "new"), progress("running", "new", "old")])
    assert (total["state"], total["key_ids"], total["written"]) == ("running", ["new", "old"], 2)
    assert rekey_total([progress("done", "new"), progress("idle")])["state"] == "idle"
    waiting = [progress("running"), progress("running", waits_because="shard 2")]
    assert rekey_total(waiting)["waits_because"] == "shard 2"


async def test_every_response_has_exactly_the_keys_of_its_schema(fleet):
    await park(fleet.brokers[0], b"gone", "a")
    for name in (b"offline", b"online"):
        await fleet.home(name).subscriber(name, b"a")
        await (await fleet.home(name).connect(clean=True)).deliver(b"a", b"1")
    for topic in (b"x", b"y"):
        await dead_letter(fleet.brokers[0], topic)
    for broker in fleet.brokers:
        await broker.core.router.retain_and_wait(b"r", b"1", 0)
        broker.core.cluster = FakeCluster()
    homes = {0, *(fleet.brokers.index(fleet.home(name)) for name in (b"offline", b"online"))}
    (down, *_) = set(range(COUNT)) - homes
    await fleet.take_down(down)
    arguments = ARGUMENTS | {
        "cluster_move": {"node": "site-1", "shard": 0},
        "shard_give_up": {"shard": down},
        "message_show": {"offset": 1, "shard": fleet.brokers.index(fleet.home(b"offline"))},
    }
    async with aiohttp.ClientSession(fleet.view.url) as session:
        assert (await session.post("/api/sessions")).status == 401
        session.headers.update(fleet.headers)
        document = await (await session.get("/openapi.json")).json()
        components = document["components"]
        for schema in components["schemas"].values():
            schema["additionalProperties"] = False
        assert document["paths"].keys() == {f"/api/{name}" for name in OPERATIONS}
        for name in OPERATIONS:
            operation, given = document["paths"][f"/api/{name}"]["post"], arguments.get(name, {})
            response = await session.post(f"/api/{name}", json=given)
            needs_all = name.startswith(("outbox_purge", "rekey", "reload"))
            is_replay = name.startswith("replay")
            assert is_replay == ("needs a single broker" in await response.text())
            is_refused = needs_all or is_replay or name in {"command_show", "reply_show"}
            assert (response.status == 200) != is_refused, (name, await response.text())
            for value, described in (
                (given, operation["requestBody"]),
                (await response.json(), operation["responses"]["default" if is_refused else "200"]),
            ):
                schema = described["content"]["application/json"]["schema"]
                jsonschema.validate(value, {**schema, "components": components})


async def test_forget_counts_the_members_of_a_group_on_all_shards(fleet):
    for shard in (0, 1):
        await fleet.brokers[shard].offline_session(id_on(shard), b"$share/g/t")
        await (await fleet.brokers[shard].connect(clean=True)).deliver(b"t", b"1", b"2")
    request = {"client_id": id_on(0).decode(), "dry_run": True}
    assert (await fleet.ask("forget", **request))["groups"] == [
        {"name": "$share/g/t", "backlog": 4, "durable_members": 2, "forgotten_members": 1}
    ]
    await fleet.take_down(1)
    assert (await fleet.ask("forget", **request))["missing_shards"] == [1]


async def test_a_gap_is_dismissed_on_the_shard_of_the_handlers(fleet):
    fleet.brokers[0].core.losses.program_gaps.add_other(b"$inline/app", 409, "generation-changed")
    assert await fleet.ask("gap_dismiss", client_id="$inline/app") == {"dismissed": True}
    assert (await fleet.ask("problems"))["problems"] == []
