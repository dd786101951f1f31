"""A renamed sink keeps its backlog and its dead letters, and no other account gets them."""

from dataclasses import replace
from functools import partial
from itertools import count

import pytest

from broker_ext.admin.outbox import outbox_reissue
from broker_ext.admin.parked import outbox_discard, outbox_parked
from broker_ext.config.sinks import BridgeSettings, WebhookSettings
from broker_ext.history.renames import PROFILES_MAX
from broker_ext.metrics.problem_kinds import ProblemKind
from broker_ext.sinks.renaming import IDENTITIES
from storage.api import SINK_PREFIX, DropState
from tests.broker_ext.interrupted_start import crash_at_commit
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers  # noqa: F401
from tests.broker_ext.sinks.receiver import Answer, Receiver
from tests.broker_ext.sinks.steps import backlog, dead_letters, done, drained, publish, record
from tests.broker_ext.sinks.webhooks import bodies
from tests.support.mqtt import running
from tests.support.ports import free_port
from tests.support.retention import run_retention
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.fixture
async def endpoint():
    """An endpoint that is down until the test starts it."""
    receiver = Receiver()
    yield receiver
    await receiver.stop()


def hook(endpoint, name, *filters, path="", **more):
    options = {"body": "raw", "workers": 1, "outstanding": 2} | more
    return WebhookSettings(
        name=name, filters=filters or ("t/#",), url=endpoint.url + path, **options
    )


async def queue(broker, *payloads, topic=b"t/1"):
    await publish(broker, *payloads, topic=topic)
    await drained(broker)


async def queued(broker, *names):
    """Return the size of each sink's backlog, in the history and in the outbox."""
    await drained(broker)
    counts = []
    for name in names:
        outbox = await backlog(broker, name)
        history = await broker.store.backlog(SINK_PREFIX + name.encode())
        counts.append(outbox.waiting + outbox.claimed + history.messages)
    return counts


async def parked(broker):
    await drained(broker)
    return {row["name"]: row["messages"] for row in await outbox_parked(broker.core)}


def by_path(endpoint):
    found = {}
    for request in endpoint.requests:
        found.setdefault(request.target[-1], []).append(request.body)
    return found


@pytest.mark.main_path
@pytest.mark.parametrize("names", [["crm"], ["crm", "erp"], ["crm", "erp", "crm"]], ids=str)
async def test_a_renamed_webhook_delivers_its_backlog_once_and_in_order(endpoint, backend, names):
    async with running(backend, sinks=(hook(endpoint, "erp"),)) as broker:
        sent = [b"1", b"2", b"3", b"4"]
        await queue(broker, *sent)
        for name in names:
            await broker.restart(sinks=(hook(endpoint, name, "t/#", "more/#", timeout=5),))
            await queue(broker, name.encode())
            sent.append(name.encode())
        await endpoint.start()
        await broker.restart()
        await done(broker, len(sent), name)
        assert bodies(endpoint) == sent
        assert [one.queue for one in await broker.store.outbox.backlog()] == [name.encode()]
        assert await record(broker, "erp" if name == "crm" else "crm") is None
        assert await broker.store.losses() == []


async def test_dead_letters_follow_a_rename_with_their_ids(endpoint, backend):
    endpoint.answers.append(Answer(422))
    await endpoint.start()
    async with running(backend, sinks=(hook(endpoint, "erp"),)) as broker:
        await queue(broker, b"rejected")
        (letter,) = await until(lambda: dead_letters(broker, "erp"))
        await broker.restart(sinks=(hook(endpoint, "crm"),))
        assert (await outbox_reissue(broker.core, message_id=letter.id, actor="a"))[
            "queue"
        ] == "crm"
        first, again = await endpoint.count(2)
        assert (again.body, again.event_id) == (first.body, first.event_id)


@pytest.mark.parametrize(
    "change", ["path", "header", "header_file", "secret_file", "no digest", "later", "start"]
)
async def test_the_backlog_stays_under_the_former_name(endpoint, tmp_path, change):
    token, secret = tmp_path / "token", tmp_path / "secret"
    for file in token, secret:
        file.write_text("of the first tenant")
    files = {"header_files": {"Authorization": str(token)}, "secret_file": str(secret)}
    async with running(sinks=(hook(endpoint, "erp", **files),)) as broker:
        await queue(broker, b"1", b"2", b"3")
        more = {}
        match change:
            case "path":
                more = {"path": "b"}
            case "header":
                more = {"headers": {"X-Tenant": "b"}}
            case "header_file" | "secret_file":
                (token if change == "header_file" else secret).write_text("of the second tenant")
            case "no digest":
                await forget_digests(broker)
            case "later":
                await broker.restart(sinks=())
            case "start":
                more = {"start": broker.core.committer.last}
        await broker.restart(sinks=(hook(endpoint, "crm", **files, **more),))
        assert (await parked(broker), await queued(broker, "crm")) == ({"erp": 3}, [0])


async def test_a_reloaded_token_counts_and_is_not_stored(endpoint, tmp_path):
    (token := tmp_path / "token").write_text("old-token")
    files = {"header_files": {"Authorization": str(token)}}
    async with running(sinks=(hook(endpoint, "erp", **files),)) as broker:
        await queue(broker, b"1")
        token.write_text("new-token")
        assert broker.core.sinks.reload() == {}
        await broker.restart(sinks=(hook(endpoint, "crm", **files),))
        assert (await parked(broker), await queued(broker, "crm")) == ({}, [1])
        stored = await broker.store.state(IDENTITIES.prefix)
        assert b"crm" in stored
        assert b"token" not in stored


@pytest.mark.parametrize(
    ("change", "follows"),
    [
        ({"client_id": "other"}, True),
        ({"topic_prefix": "a/"}, False),
        ({"username": "b"}, False),
        ({"port": free_port()}, False),
    ],
)
async def test_a_bridge_sink_follows_its_address_and_account(change, follows):
    hub = BridgeSettings(
        name="a", filters=("t/#",), host="127.0.0.1", port=free_port(), username="a"
    )
    async with running(sinks=(hub,)) as broker:
        await queue(broker, b"1")
        await broker.restart(sinks=(replace(hub, name="b", **change),))
        assert await queued(broker, "a", "b") == ([0, 1] if follows else [1, 0])


# Each sink is written as its name, the path of its URL, and the first levels of its filters.
@pytest.mark.parametrize(
    ("before", "after", "backlogs"),
    [
        pytest.param("ax1 bx2", "dx2 cx13", {"c": 1, "d": 2}, id="filters choose"),
        pytest.param("ax1", "bx1 cx1", {"a": 1}, id="two heirs"),
        pytest.param("ax1", "bx1 cx12", {"b": 1}, id="the same filters choose"),
        pytest.param("ax1 bx1", "cx1", {"a": 1, "b": 1}, id="two formers"),
        pytest.param("ax1 bx1", "ax1 cx1", {"a": 1, "c": 1}, id="one twin renamed"),
        pytest.param("ax1", "ax12 bx3", {"a": 1}, id="a second sink"),
        pytest.param("ax1 by2", "bx1 ay2", {"b": 1, "a": 2}, id="swap"),
        pytest.param("ax1 by2", "bx13 ay23", {"b": 1, "a": 2}, id="swap and edits"),
        pytest.param("ax1 by2 cz3", "bx1 cy2 az3", {"b": 1, "c": 2, "a": 3}, id="ring"),
        pytest.param("ax1 by2", "ay1 bx2", {"a": 1, "b": 2}, id="corrected URLs"),
        pytest.param("ax1 by2", "ay1", {"a": 1, "b": 2}, id="corrected URL and a removal"),
        pytest.param("ax1 by2", "ay2", {"a.former": 1, "a": 2}, id="a name is taken"),
        pytest.param("ax1", "ay1 bx1 cx1", {"a.former": 1}, id="a name is taken, two heirs"),
        pytest.param("ax1", "bx12 ay1", {"b": 1}, id="a name is passed on"),
        pytest.param("ax1", "ay1 bx2", {"a": 1}, id="a corrected URL, and the wrong one is reused"),
    ],
)
async def test_each_backlog_stays_with_its_account(endpoint, before, after, backlogs):
    def sinks(text):
        return tuple(
            hook(endpoint, name, *(f"{level}/#" for level in levels), path=path)
            for name, path, *levels in text.split()
        )

    async with running(sinks=sinks(before)) as broker:
        for level in (1, 2, 3):
            await queue(broker, *[b"x"] * level, topic=b"%d/t" % level)
        configured = {one.name for one in sinks(after)}
        names = sorted({"a.former", *"abcd"})
        for _ in range(2):
            await broker.restart(sinks=sinks(after))
            assert await queued(broker, *names) == [backlogs.get(name, 0) for name in names]
            assert (await parked(broker)).keys() == backlogs.keys() - configured


@pytest.mark.parametrize("filters", [["t/#", "u/#"], ["t/+"]], ids=["added", "narrowed"])
@pytest.mark.parametrize("heir_exists", [False, True])
async def test_a_name_that_is_passed_on_takes_no_backlog_along(endpoint, filters, heir_exists):
    others = (hook(endpoint, "legacy", "v/#", path="C"),) if heir_exists else ()
    async with running(sinks=(hook(endpoint, "erp", path="A"), *others)) as broker:
        await queue(broker, b"for A")
        await broker.stop()
        await endpoint.start()
        legacy, erp = hook(endpoint, "legacy", *filters, path="A"), hook(endpoint, "erp", path="B")
        await broker.start(sinks=(legacy, erp))
        await endpoint.count(1)
        assert by_path(endpoint) == {"A": [b"for A"]}


@pytest.mark.parametrize("filters", [["B/#", "u/#"], ["B/+"], ["u/#"]], ids=str)
async def test_an_undo_spares_a_sink_whose_name_and_account_are_unchanged(endpoint, filters):
    first = hook(endpoint, "a", "A/#", path="A")
    async with running(sinks=(first,)) as broker:
        for name in "ab":
            await broker.restart(sinks=(hook(endpoint, name, "B/#", path="B"),))
        await queue(broker, b"for B", topic=b"B/1")
        await broker.stop()
        await endpoint.start()
        await broker.start(sinks=(first, hook(endpoint, "b", *filters, path="B")))
        await endpoint.count(1)
        assert by_path(endpoint) == {"B": [b"for B"]}


async def test_the_printed_cure_names_the_backlog_s_own_spare_name(endpoint):
    async with running(sinks=(hook(endpoint, "erp", "A/#", path="A"),)) as broker:
        await queue(broker, b"for A", topic=b"A/1")
        await broker.restart(sinks=())
        await broker.restart(sinks=(hook(endpoint, "erp", "B/#", path="1B"),))
        await queue(broker, b"for B", topic=b"B/1")
        await broker.restart(sinks=())
        advice = {row["name"]: row["advice"] for row in await outbox_parked(broker.core)}
        assert "to the name 'erp.former-2'" in advice["erp"]
        await broker.restart(sinks=(hook(endpoint, "erp", "B/#", path="2B"),))  # a new token
        await endpoint.start()
        await broker.restart(sinks=(hook(endpoint, "erp.former-2", "B/#", path="2B"),))
        await endpoint.count(1)
        assert by_path(endpoint) == {"B": [b"for B"]}


async def test_rotated_tokens_leave_a_limited_number_of_profiles(endpoint, tmp_path):
    (token := tmp_path / "token").write_text("first")
    erp = hook(endpoint, "erp", header_files={"Authorization": str(token)})
    async with running(sinks=(erp,)) as broker:
        await queue(broker, b"1")
        for number in range(2 * PROFILES_MAX):
            token.write_text(str(number))
            assert broker.core.sinks.reload() == {}
        await broker.restart(sinks=(replace(erp, name="crm"),))
        assert await queued(broker, "crm") == [1]
        assert len((await IDENTITIES.read(broker.store))["crm"].earlier) == PROFILES_MAX


async def test_the_next_start_completes_an_interrupted_swap(endpoint, backend):
    def named(first, second):
        return hook(endpoint, first, "1/#", path="x"), hook(endpoint, second, "2/#", path="y")

    names = "ab"
    async with running(backend, sinks=named(*names)) as broker:
        await queue(broker, b"x", b"x", b"x", topic=b"1/t")
        await queue(broker, b"y", topic=b"2/t")
        for nth in count(1):
            names = names[::-1]
            await broker.stop()
            is_interrupted = await crash_at_commit(broker, nth, sinks=named(*names))
            await broker.start()
            assert (await queued(broker, *names), await parked(broker)) == ([3, 1], {})
            if not is_interrupted:
                break
        assert nth > 8
        await endpoint.start()
        await broker.restart()
        await endpoint.count(4)
        assert by_path(endpoint) == {"x": [b"x"] * 3, "y": [b"y"]}


async def forget_digests(broker):
    """Make the store look like that of a release without digests."""
    await broker.core.committer.apply(DropState(IDENTITIES.prefix))


@pytest.mark.parametrize("has_digest", [True, False])
@pytest.mark.parametrize("own_filter", ["u/#", "t/#"])
async def test_a_rename_to_a_parked_name_gets_nothing_of_another_account(
    endpoint, caplog, has_digest, own_filter
):
    kept = hook(endpoint, "wa", own_filter, path="x")
    own_letters = int(own_filter == "t/#")
    endpoint.answers.extend([Answer(422)] * (1 + own_letters))
    await endpoint.start()
    async with running(sinks=(kept, hook(endpoint, "gone", path="y"))) as broker:
        await queue(broker, b"dead")
        for name in ["gone", "wa"][: 1 + own_letters]:
            await until(partial(dead_letters, broker, name))
        await broker.restart(sinks=(kept,))
        await queue(broker, b"1", b"2")
        if not has_digest:
            await forget_digests(broker)
            await broker.restart()
        for _ in range(2):
            await broker.restart(sinks=(replace(kept, name="gone"),))
            assert await parked(broker) == {"gone.former": 2}
        assert len(await dead_letters(broker, "gone.former")) == 1
        assert len(await dead_letters(broker, "gone")) == own_letters
    warnings = [one.getMessage() for one in caplog.records if one.levelname == "WARNING"]
    assert "sink 'gone' takes over the backlog of 'wa'" in warnings
    assert sum("now kept as 'gone.former'" in one for one in warnings) == 1


@pytest.mark.parametrize(
    ("path", "has_digest", "owner"),
    [("x", True, "erp"), ("x", False, "erp"), ("y", True, "erp.former")],
)
async def test_a_parked_backlog_returns_only_to_its_account(endpoint, path, has_digest, owner):
    async with running(sinks=(hook(endpoint, "erp", path="x"),)) as broker:
        await queue(broker, b"1")
        await broker.restart(sinks=())
        if not has_digest:
            await forget_digests(broker)
        await broker.restart()
        await broker.restart(sinks=(hook(endpoint, "erp", path=path),))
        names = "erp", "erp.former"
        assert await queued(broker, *names) == [name == owner for name in names]


@pytest.mark.parametrize("name", ["erp.formerly", "erp.former.eu", "erp.former-eu"])
async def test_a_name_that_only_resembles_a_spare_name_keeps_its_account(endpoint, name):
    async with running(sinks=(hook(endpoint, name, path="x"),)) as broker:
        await queue(broker, b"1")
        await broker.restart(sinks=())
        await broker.restart(sinks=(hook(endpoint, name, path="y"),))
        assert await queued(broker, name, f"{name}.former") == [0, 1]


async def test_dead_letters_stay_with_their_account_after_a_discard(endpoint):
    kept = hook(endpoint, "wa", "u/#", path="x")
    endpoint.answers.append(Answer(422))
    await endpoint.start()
    async with running(sinks=(kept, hook(endpoint, "gone", path="y"))) as broker:
        await queue(broker, b"dead")
        await until(lambda: dead_letters(broker, "gone"))
        await broker.restart(sinks=(kept,))
        await outbox_discard(broker.core, sink="gone")
        assert await record(broker, "gone") is None
        await broker.restart(sinks=(replace(kept, name="gone"),))
        assert await dead_letters(broker, "gone") == []
        assert len(await dead_letters(broker, "gone.former")) == 1


@pytest.mark.parametrize("case", ["same account", "no digest", "new token"])
async def test_giving_the_former_name_to_its_replacement_ends_the_warning(endpoint, backend, case):
    other = {"headers": {"Authorization": "new"}} if case == "new token" else {}
    async with running(backend, sinks=(hook(endpoint, "erp"),)) as broker:
        await queue(broker, b"1", b"2", b"3")
        if case == "no digest":
            await forget_digests(broker)
        elif case == "same account":
            await broker.restart(sinks=())
        await broker.restart(sinks=(hook(endpoint, "crm", "t/#", "more/#", **other),))
        await queue(broker, b"4", b"5", b"6", topic=b"more/1")
        assert await parked(broker) == {"erp": 3}
        if case == "new token":
            await broker.restart(sinks=(hook(endpoint, "erp", "t/#", "more/#", **other),))
            assert await parked(broker) == {"erp.former": 3}
            await broker.restart(sinks=(hook(endpoint, "erp.former", "t/#", "more/#", **other),))
        await endpoint.start()
        await broker.restart(sinks=(hook(endpoint, "erp", "t/#", "more/#", **other),))
        await queue(broker, b"7")
        await done(broker, 7, "erp")
        assert b"".join(sorted(bodies(endpoint))) == b"1234567"
        assert (await parked(broker), await record(broker, "crm")) == ({}, None)
        await broker.restart(sinks=(hook(endpoint, "erp", "other/#", **other),))
        head = broker.core.committer.last
        await queue(broker, b"nobody needs this")
        assert broker.core.committer.last == head


async def test_a_filter_that_is_mistyped_in_a_rename_is_reported(endpoint):
    async with running(sinks=(hook(endpoint, "erp"),)) as broker:
        await broker.restart(sinks=(hook(endpoint, "crm", "tt/#"),))
        await queue(broker, b"missed")
        (problem,) = broker.core.events.problems.of(
            "$sink/crm", broker.clock.now_ms(), is_online=False
        )
        assert problem.kind is ProblemKind.FILTER_UNMATCHED


async def test_an_expired_message_is_no_loss_after_a_rename(endpoint, backend):
    async with running(backend, sinks=(hook(endpoint, "erp"),)) as broker:
        await queue(broker, b"1", b"2", b"3")
        await publish(broker, b"expired", topic=b"t/1", expires_ms=broker.clock.now_ms() + 1000)
        await queue(broker, b"last")
        for _ in range(3):
            broker.clock.advance(ms=100_000)
            await run_retention(broker.core)
        assert b"expired" not in await broker.history()
        await endpoint.start()
        await broker.restart(sinks=(hook(endpoint, "crm"),))
        await done(broker, 4, "crm")
        assert bodies(endpoint) == [b"1", b"2", b"3", b"last"]
        assert await broker.store.losses() == []
        assert broker.core.sinks.sinks[0].metrics.gaps == 0


async def test_a_renamed_webhook_keeps_the_backlog_of_all_shards(endpoint, tmp_path):
    async with sharded(tmp_path, sinks=(hook(endpoint, "erp"),)) as shards:
        device, first = await shards.connect(1), shards[0]
        await device.deliver(b"t/1", b"1", b"2", b"3")
        options = first.core.settings.shards
        await first.stop()
        await device.deliver(b"t/1", b"in the shared log")
        await endpoint.start()
        await first.start(shards=options, sinks=(hook(endpoint, "crm"),))
        await endpoint.count(4)
        assert bodies(endpoint) == [b"1", b"2", b"3", b"in the shared log"]
        assert await parked(first) == {}
