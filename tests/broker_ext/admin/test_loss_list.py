"""Every deleted backlog of QoS 1 or 2 messages is in one list, at once and after a restart."""

import asyncio
import logging

import pytest

from broker_ext.admin.loss_list import RECENT_MAX, ROUTINE_MAX, LossCandidate, cause_text, listed
from broker_ext.admin.losses import losses
from broker_ext.admin.outbox import outbox_reissue
from broker_ext.history.loss_totals import IDLE_MS, OTHERS, PERIOD_MS, LossTotals
from broker_ext.metrics.problem_tables import RECENT_MS
from broker_ext.metrics.problems import ClientProblems
from broker_ext.retention.urgent_sessions import DAY_MS
from broker_ext.wire import Properties, Property, Puback, Reason, Unsubscribe
from storage.api import LOSSES_MAX, LossKind, LossReason, LostBacklog
from storage.api.outbox import SESSIONS
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.dashboard import opened
from tests.broker_ext.admin.steps import outcomes, traced
from tests.broker_ext.sessions.acl import Acl
from tests.broker_ext.sinks.steps import publish
from tests.support.mqtt import running

pytestmark = pytest.mark.thorough

ONE_AT_A_TIME = {"version": 5, "properties": Properties(((Property.RECEIVE_MAXIMUM, 1),))}
SMALL = {"version": 5, "properties": Properties(((Property.MAXIMUM_PACKET_SIZE, 200),))}
GROUP = b"$share/g/cmd"


async def rows(broker):
    await broker.settled()
    recent = (await losses(broker.core))["recent"]
    return [(one["client_id"], one["messages"], one["reason"]) for one in recent]


async def dropped(broker):
    return {reason: n for reason, n in (await losses(broker.core))["dropped"].items() if n}


async def assert_listed(broker, *expected):
    assert sorted(await rows(broker)) == sorted(expected)
    await broker.restart()
    assert sorted(await rows(broker)) == sorted(expected)


async def queue(broker, count, topic=b"cmd", size=1):
    await publish(broker, *[bytes(size)] * count, topic=topic)


async def behind(broker, *filters, count=50, **options):
    """Return a client that has one message in flight, and ``count`` more in its backlog."""
    client = await broker.subscriber(b"meter", *filters, **ONE_AT_A_TIME, **options)
    await queue(broker, 1)
    await client.publishes(1, ack=False)
    await queue(broker, count)
    return client


@pytest.mark.main_path
async def test_a_clean_start_with_a_borrowed_id_is_listed_and_logged(
    durable_broker, tmp_path, caplog
):
    broker = durable_broker
    await broker.offline_session(b"meter", b"cmd")
    await queue(broker, 50)
    await broker.connect(b"meter", clean=True)
    (warning,) = (one.getMessage() for one in caplog.records if one.levelno == logging.WARNING)
    assert "'meter' has deleted 50 queued" in warning
    await broker.crash_and_restart()
    async with controlled(broker, tmp_path):
        printed = (await command(tmp_path, "history")).output
    (line,) = (one for one in printed.splitlines() if one.startswith("meter"))
    assert " 50 " in line
    assert "clean start" in " ".join(printed.split())


async def test_the_dashboard_lists_a_clean_start(broker, tmp_path, chromium):
    await broker.offline_session(b"meter", b"cmd")
    await queue(broker, 50)
    await broker.connect(b"meter", clean=True)
    async with opened(broker, tmp_path, chromium) as (page, _):
        await asyncio.to_thread(page.click, "Delivery")
        await asyncio.to_thread(page.shows, "a clean start", "section:has(#losses)")


async def test_routine_clean_starts_push_out_neither_a_reset_nor_a_borrowed_id(broker, caplog):
    await broker.offline_session(b"meter", b"cmd")
    await queue(broker, 50)
    await broker.connect(b"meter", clean=True)
    broker.core.losses.group_record_lost(GROUP)
    for _ in range(3):
        broker.clock.advance(ms=1000)
        for number in range(2 * RECENT_MAX):
            await broker.offline_session(b"%d" % number, b"news")
        await queue(broker, 20, b"news")
        for number in range(2 * RECENT_MAX):
            await (await broker.connect(b"%d" % number, clean=True)).disconnect()
    found = await rows(broker)
    assert {("meter", 50, "clean-start"), (GROUP.decode(), 0, "record-missing")} <= set(found)
    assert len(found) == 2 * ROUTINE_MAX + 1
    assert (await losses(broker.core))["recent"][0]["times"] == 3
    assert sum("a clean start of" in one.getMessage() for one in caplog.records) == 41


def test_the_lists_of_shards_merge_by_the_same_rules():
    def row(name, at_ms, kind="forgotten", messages=1):
        return {
            "client_id": name,
            "at_ms": at_ms,
            "kind": kind,
            "reason": kind,
            "messages": messages,
        }

    old = [row("reset", 1, "reset"), row("stale", 2, messages=99), row("big", DAY_MS, messages=50)]
    busy = [[row(f"{shard}-{n}", DAY_MS + 10 + n) for n in range(50)] for shard in range(3)]
    rows = [one for shard in (old, *busy) for one in listed(map(LossCandidate.of_row, shard))]
    merged = listed(map(LossCandidate.of_row, rows))
    assert [one["client_id"] for one in merged[-2:]] == ["big", "reset"]
    assert len(merged) == 2 * ROUTINE_MAX + 1


@pytest.mark.main_path
async def test_an_unsubscribe_is_listed_with_its_size_and_traced(durable_broker):
    broker = durable_broker
    await (await behind(broker, b"cmd")).unsubscribe(b"cmd")
    assert await dropped(broker) == {"session_ended": 50}
    assert outcomes(await traced(broker, "cmd", offset=2)) == {"meter": "lost"}
    assert "lost" not in (await traced(broker, "cmd", offset=1))["counts"]
    await assert_listed(broker, ("meter", 50, "unsubscribed"))


async def test_an_unsubscribe_is_listed_if_its_client_closes_at_once(durable_broker):
    client = await behind(durable_broker, b"cmd")
    client.send(Unsubscribe(9, (b"cmd",)))
    await client.close()
    await client.gone()
    await assert_listed(durable_broker, ("meter", 50, "unsubscribed"))


async def test_an_unsubscribe_loses_only_what_no_other_filter_has(broker):
    client = await behind(broker, b"#", b"cmd")
    await queue(broker, 3, b"news")
    await client.unsubscribe(b"#")
    assert await rows(broker) == [("meter", 3, "unsubscribed")]
    assert outcomes(await traced(broker, "cmd", offset=2)) == {"meter": "waits"}


async def test_an_ended_group_is_listed_under_its_name(durable_broker):
    await durable_broker.offline_session(b"worker", GROUP)
    await queue(durable_broker, 50)
    await durable_broker.connect(b"worker", clean=True)
    await assert_listed(durable_broker, (GROUP.decode(), 50, "last-member-left"))


async def test_a_group_that_ends_with_a_message_in_flight_is_counted(durable_broker):
    client = await behind(durable_broker, GROUP, count=500)
    await client.unsubscribe(GROUP)
    found = await rows(durable_broker)
    assert {name for name, _, _ in found} == {GROUP.decode()}
    assert sum(messages for _, messages, _ in found) == 500
    assert await dropped(durable_broker) == {"session_ended": 500}


async def test_a_full_queue_in_memory_is_one_row(disk):
    async with running(disk, max_queued_messages=10) as broker:
        await behind(broker, b"cmd", clean=True)
        assert len(broker.core.losses.recent) == 1
        await assert_listed(broker, ("meter", 40, "queue_full"))


async def test_the_end_of_a_clean_session_is_no_lost_backlog(broker):
    await (await behind(broker, b"cmd", clean=True)).disconnect()
    assert await rows(broker) == []


async def test_a_rejected_message_is_listed(durable_broker):
    client = await durable_broker.subscriber(b"meter", b"cmd", version=5)
    await queue(durable_broker, 2)
    for one in await client.publishes(2, ack=False):
        client.send(Puback(one.packet_id, Reason.UNSPECIFIED_ERROR))
    await client.quiet()
    await assert_listed(durable_broker, ("meter", 2, "rejected"))


async def test_a_large_message_for_a_clean_session_is_listed_unless_it_has_qos_0(durable_broker):
    await durable_broker.subscriber(b"meter", b"cmd", clean=True, **SMALL)
    await queue(durable_broker, 2, size=300)
    await publish(durable_broker, bytes(300), topic=b"cmd", qos=0)
    await assert_listed(durable_broker, ("meter", 2, "too_large"))


@pytest.mark.main_path
async def test_a_dead_letter_is_dropped_only_when_a_limit_deletes_it(disk):
    async with running(disk, max_dead_letters=3) as broker:
        core = broker.core
        await broker.subscriber(b"meter", b"cmd", **SMALL)
        await queue(broker, 3, size=300)
        await broker.settled()
        letter, *_ = await core.store.outbox.dead_letters(SESSIONS)
        await outbox_reissue(core, message_id=letter.id, actor="me")
        await core.reissued.look()
        await broker.turns(lambda: core.metrics.session_dead == 4)
        assert (await rows(broker), await dropped(broker)) == ([], {})
        await queue(broker, 2, size=300)
        await broker.settled()
        await core.look_at_outbox()
        assert await dropped(broker) == {"sink_failed": 2}
        await assert_listed(broker, ("$sessions", 2, "max_dead_letters"))


def test_a_day_of_drops_needs_few_records_and_loses_no_count():
    stored = []
    totals = LossTotals(stored.append)
    for now_ms in range(0, DAY_MS, 5000):
        totals.add(b"meter", now_ms, "dropped", "queue_full", 1)
        totals.store_due(now_ms)
    assert len(stored) < 40
    assert sum(one.messages for one in stored + totals.unstored()) == DAY_MS // 5000
    for hours in (1, 2):
        totals.store_due(DAY_MS + hours * PERIOD_MS)
    totals.add(b"meter", 2 * DAY_MS, "dropped", "queue_full", 1)
    assert (stored[-1].at_ms, totals.unstored()) == (2 * DAY_MS, [])


async def test_the_acl_drops_a_queued_backlog_as_a_loss_but_not_live_messages(
    durable_broker, monkeypatch
):
    broker, acl = durable_broker, Acl(durable_broker, monkeypatch)
    await broker.offline_session(b"meter", b"#")
    await acl.publish(b"cmd", b"cmd", b"cmd", b"news")
    acl.denied = (b"cmd",)
    client = await broker.connect(b"meter")
    await client.publishes(1)
    await acl.publish(b"cmd", b"news")
    await client.publishes(1)
    assert await dropped(broker) == {"forbidden": 4}
    await assert_listed(broker, ("meter", 3, "forbidden"))


async def test_only_the_listed_losses_are_described(durable_broker, monkeypatch):
    core, described = durable_broker.core, []
    monkeypatch.setattr("broker_ext.admin.losses.cause_text", lambda *why: described.append(why))
    for n in range(500):
        kind = (LossKind.RESET, LossKind.FORGOTTEN)[n % 2]
        core.losses.record(LostBacklog(b"%d" % n, core.clock.now_ms(), kind, 0, "test", 0, 0, 1))
    listed_rows = (await losses(core))["recent"]
    assert len(described) == len(listed_rows) == RECENT_MAX + 2 * ROUTINE_MAX


def test_more_subscribers_than_totals_need_no_record_for_each_drop():
    stored = []
    totals = LossTotals(stored.append)
    names = [b"%d" % n for n in range(LOSSES_MAX + 200)]
    for now_ms in range(3):
        for name in names:
            totals.add(name, now_ms, LossKind.DROPPED, "queue_full", 1)
    assert [one.client_id for one in stored] == [*names[:LOSSES_MAX], OTHERS]
    totals.add(b"hook", 3, LossKind.SKIPPED, "max_dead_letters", 1)
    totals.add(b"later", 2 + IDLE_MS, LossKind.DROPPED, "queue_full", 1)
    assert {b"hook", b"later"} < {one.client_id for one in stored}
    assert sum(one.messages for one in stored + totals.unstored()) == 3 * len(names) + 2


def test_more_stuck_subscribers_than_the_table_holds_log_no_line_for_each_drop(caplog, monkeypatch):
    monkeypatch.setattr("broker_ext.metrics.problem_tables.CLIENTS_MAX", 10)
    problems = ClientProblems(100)
    for now_ms in range(3):
        for n in range(12):
            problems.queue_full(b"%d" % n, now_ms)
    assert len(caplog.messages) == 10
    problems.queue_full(b"later", 2 + RECENT_MS)
    assert "later" in caplog.messages[-1]


@pytest.mark.parametrize(
    "reason",
    [*LossReason, "max_age", "max_bytes", "max_held_bytes"],
    ids=str,
)
def test_each_reason_has_plain_words(reason):
    assert "the reason was" not in cause_text(LossKind.RESET, reason)
