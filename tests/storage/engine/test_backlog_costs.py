"""Reading, counting and compacting a backlog does no work for unrelated messages or sessions.

The tests count database calls and decoded blocks instead of measuring time.

The fixture ``calls`` counts database calls by method and key space.
"""

import asyncio

import pytest

from storage.api import (
    LATEST,
    Acquire,
    Advance,
    BacklogOrder,
    Bind,
    Cause,
    Claim,
    Delivery,
    Detach,
    Discard,
    DropQos0,
    Prune,
    RetainedDue,
    Subscribe,
    Subscription,
    Unsubscribe,
)
from storage.disk import store
from storage.engine.consumers import operations as consumer_ops
from storage.engine.consumers.backlogs import BacklogCounter, _Queued
from storage.engine.consumers.journal import Journal
from storage.engine.deletion import removal
from storage.engine.deletion.compaction import _Pruning
from storage.engine.indexing.filter_state import FilterState
from storage.engine.reads.block_ranges import BlockFinder
from storage.rows.blocks import Block
from storage.rows.index import IndexRow
from storage.rows.kv import Space
from tests.storage.engine.damage import flip
from tests.storage.engine.fleet import calls, compact, db, devices  # noqa: F401
from tests.storage.harness import NOW_MS, A, matching, message

pytestmark = pytest.mark.campaign

# ruff: noqa: F811 - the fixtures are imported


def count_calls(monkeypatch, calls, kind, name):
    original = getattr(kind, name)
    monkeypatch.setattr(kind, name, lambda *given: calls.update([name]) or original(*given))


async def read(db, *filters):
    how = {"filters": filters, "subscribed": True, "entries_max": 512, "bytes_max": 1 << 20}
    return [entry for entry, _ in (await db.store.read(0, matching(*filters), **how)).entries]


async def queue_round_robin(db, count, rounds):
    """Create ``count`` offline devices, and queue one message for each device in each round."""
    ids = await devices(db, count, b"f/%d/#", offline=True)
    sent = []
    for _ in range(rounds):
        sent += await db.append(*(message(b"f/%d/x" % n, b"%d" % n) for n in ids))
    await compact(db)
    return sent


async def test_a_resume_decodes_no_messages_of_other_devices(db, calls, monkeypatch):
    sent = await queue_round_robin(db, 100, 40)
    count_calls(monkeypatch, calls, Block, "_decoded")
    calls.clear()
    assert await read(db, b"f/77/#") == sent[76::100]
    assert not calls["_decoded"]
    assert calls.total() <= 40 + 3


async def test_successive_resumes_do_not_each_rewrite_all_shared_blocks(db, calls):
    await queue_round_robin(db, 200, 40)
    calls.clear()
    for n in range(1, 6):
        await db.do(Detach(n, A, NOW_MS, cursor=8000))
        await compact(db, topics_max=2048)
    assert calls["put", Space.HISTORY] <= 5 * 8
    for _ in range(8):  # as many runs as a broker makes in a few seconds
        await compact(db, topics_max=2048)
    assert (await db.store.log()).messages == 195 * 40


@pytest.mark.parametrize(
    "change",
    [
        Advance(7, A, 500),
        Bind(7, A, 500),
        Detach(7, A, NOW_MS, cursor=500),
        Subscribe(7, A, (Subscription(b"f/7/#", 1, 500),), exact=True),
        Unsubscribe(7, A, (b"f/7/#",)),
        Discard(7, A),
    ],
    ids=lambda op: type(op).__name__,
)
async def test_online_devices_cost_compaction_nothing_until_they_change(
    db, calls, monkeypatch, change
):
    await queue_round_robin(db, 100, 5)
    await db.write(*(Acquire(b"%d" % n, A, b"", NOW_MS) for n in range(1, 101)))
    calls.clear()
    await compact(db)
    assert calls.total() - calls["delete", Space.CHORE] <= 20
    count_calls(monkeypatch, calls, _Pruning, "_release_filter")
    await compact(db)
    assert not calls["_release_filter"]
    await db.do(change)
    await compact(db)
    assert (await db.store.log()).messages == 99 * 5


async def test_unchanged_deliveries_cost_compaction_nothing(db, calls, monkeypatch):
    await queue_round_robin(db, 10, 300)
    for n in range(1, 11):
        deliveries = tuple(Delivery(n + 10 * turn, turn + 1, 1) for turn in range(250))
        await db.write(
            Acquire(b"%d" % n, A, b"", NOW_MS), Advance(n, A, 2500, [Claim(1, deliveries)])
        )
    for _ in range(8):  # rewrites that free little are spread over runs
        await compact(db)
    count_calls(monkeypatch, calls, Journal, "in_flight")
    calls.clear()
    assert not (await db.do(Prune(0, NOW_MS + 1, 100))).more
    assert not calls["in_flight"]
    await db.do(Advance(7, A, settled=[1]))
    for _ in range(8):
        await compact(db)
    assert (await db.store.log()).messages == 3000 - 250


async def test_a_session_with_many_filters_opens_no_index_while_its_backlog_is_dense(db, calls):
    filters = [b"f/%d" % n for n in range(200)]
    await db.subscriber(b"backend", *filters)
    sent = []
    for _ in range(4):
        sent += await db.append(*map(message, filters))
    await compact(db)
    calls.clear()
    assert await read(db, *filters) == sent[:512]
    assert calls.total() <= 5


async def test_a_session_with_many_filters_uses_the_index_where_its_backlog_is_sparse(db, calls):
    filters = [b"f/%d" % n for n in range(64)]
    await db.subscriber(b"backend", *filters)
    await db.subscriber(b"other", b"other")
    await db.append_each(*[message(b"other")] * 100)
    sent = await db.append(message(b"f/3"), message(b"f/1"))
    await compact(db)
    calls.clear()
    assert await read(db, *filters) == sent
    assert calls["scan", Space.HISTORY] + calls["get", Space.HISTORY] <= 6


async def test_subscribing_again_does_not_look_at_the_other_subscribers(db, calls, monkeypatch):
    for n in range(1, 4):
        await db.write(
            Acquire(b"%d" % n, A, b"", NOW_MS), Subscribe(n, A, (Subscription(b"all", 1, 0),))
        )
    await db.append(message(b"other"))
    await compact(db)
    count_calls(monkeypatch, calls, FilterState, "slowest")
    again = Subscription(b"all", 1, 1, retained=RetainedDue(1, 1))
    await db.write(Subscribe(2, A, (again,)), Advance(2, A, 1))
    assert not calls["slowest"]


async def test_counting_a_backlog_reads_no_block(db, calls):
    await queue_round_robin(db, 10, 300)
    calls.clear()
    assert (await db.store.backlog(b"7", NOW_MS)).messages == 300
    assert calls.total() <= 10
    assert not calls["scan", Space.HISTORY] + calls["get", Space.HISTORY]


async def fleet_with_one_backlog(db, count, messages, *filters):
    for n in range(1, count + 1):
        await db.subscriber(b"%d" % n, *filters)
        await db.do(Detach(n, A, NOW_MS))
    await db.append(*messages)
    await compact(db)


@pytest.mark.parametrize("every", [1, 2])
async def test_queued_qos0_is_not_counted_message_by_message(db, calls, monkeypatch, every):
    sent = [message(b"t")._replace(qos=n % every) for n in range(2000)]
    await fleet_with_one_backlog(db, 1, sent, b"t")
    count_calls(monkeypatch, calls, BacklogCounter, "_consider")
    assert (await db.store.backlog(b"1")).qos0_messages == 2000 // every
    assert calls["_consider"] < 50


@pytest.mark.parametrize("filters", [(b"t/#", b"t/+", b"t/1"), (b"t/#", b"u/+/x", b"u/1/#")])
async def test_nested_or_empty_overlapping_filters_are_not_counted_message_by_message(
    db, calls, monkeypatch, filters
):
    await fleet_with_one_backlog(db, 1, [message(b"t/1")] * 2000, *filters)
    count_calls(monkeypatch, calls, BacklogCounter, "_consider")
    assert (await db.store.backlog(b"1")).messages == 2000
    assert calls["_consider"] < 50


async def test_a_fleet_with_filters_that_overlap_in_part_is_counted_by_rows(db, calls, monkeypatch):
    for n in range(1, 21):
        await db.subscriber(b"%d" % n, b"t/%d/#" % n, b"t/+/x", b"+/a/+")
        await db.do(Detach(n, A, NOW_MS))
    topics = [b"t/a/x", b"t/b/x", b"u/a/y"] * 700 + [b"t/1/x", b"t/1/y"] * 50
    await db.append(*(message(topic)._replace(qos=0) for topic in topics))
    await compact(db)
    count_calls(monkeypatch, calls, _Queued, "__contains__")
    counted = await db.store.backlogs(range(1, 21), NOW_MS)
    assert [one.owed.qos0_messages for one in counted] == [2200] + [2150] * 19
    assert calls["__contains__"] < len(topics) + 20 * 33


@pytest.mark.parametrize("client_id", [b"", b"1"])
async def test_dropping_qos0_reads_and_rewrites_little_of_a_long_backlog(
    db, calls, monkeypatch, client_id
):
    await fleet_with_one_backlog(db, 1, [message(b"t")] * 3000, b"t")
    for _ in range(5):
        await db.append(message(b"t")._replace(qos=0), *[message(b"t")] * 20)
    await compact(db)
    monkeypatch.setattr(removal, "DROP_BLOCKS_MAX", 3)
    count_calls(monkeypatch, calls, IndexRow, "unpack")
    assert (await db.do(DropQos0(client_id, 100, 0))).messages == 3
    assert calls["unpack"] < 10
    assert (await db.do(DropQos0(client_id, 100, 0))).messages == 2


async def test_a_fleet_under_keep_latest_looks_up_each_topic_once(db, calls, monkeypatch):
    states = [message(b"t/%d" % (n % 500))._replace(flags=LATEST) for n in range(600)]
    await fleet_with_one_backlog(db, 10, states, b"t/#")
    count_calls(monkeypatch, calls, BlockFinder, "entry_at")
    for n in range(1, 11):
        assert (await db.store.backlog(b"%d" % n)).messages == 500
    assert calls["entry_at"] < 600 + 10 * 33


def half_expired(count):
    """A backlog that the summaries of the index cannot count, a moment after NOW_MS."""
    return [message(b"t/1")._replace(expires_ms=(NOW_MS + 1) * (n % 2)) for n in range(count)]


async def test_other_reads_take_turns_with_a_long_count(db, calls, monkeypatch):
    await fleet_with_one_backlog(db, 2, half_expired(2000), b"t/#")
    monkeypatch.setattr(store, "TURN_EFFORT", 500)
    count_calls(monkeypatch, calls, BacklogCounter, "_consider")
    counting = asyncio.ensure_future(db.store.backlogs([1, 2], NOW_MS + 1))
    await asyncio.sleep(0)
    assert 0 < await db.store._read(lambda _: calls["_consider"]) < 500
    assert [one.owed.messages for one in await counting] == [1000, 1000]


async def test_a_batch_that_deletes_many_long_backlogs_counts_only_some(db, calls, monkeypatch):
    await fleet_with_one_backlog(db, 10, half_expired(2000), b"t/#")
    monkeypatch.setattr(consumer_ops, "BATCH_EFFORT", 5000)
    count_calls(monkeypatch, calls, BacklogCounter, "_consider")
    why = Cause("reset", 410, "max_bytes", NOW_MS + 1)
    lost = await db.write(*(Discard(n, A, why=why) for n in range(1, 11)))
    assert [one.messages for one in lost] == [1000] * 2 + [2000] * 8  # counted, then estimated
    assert calls["_consider"] < 8000


@pytest.mark.parametrize("order", BacklogOrder)
async def test_a_search_for_the_top_backlogs_does_not_read_the_others(db, calls, order):
    await queue_round_robin(db, 300, 2)
    await db.append(*[message(b"f/7/x")] * 50)
    await compact(db)
    calls.clear()
    found = await db.store.first_candidates(order, 5)
    assert 7 in found or order in {BacklogOrder.AGE, BacklogOrder.EXPIRY}
    assert len(found) <= 5
    assert await db.store.candidates_above(10, 1 << 20) == [7]
    assert calls.total() <= 25


async def test_a_damaged_index_loses_nothing_and_is_built_again(db, files):
    sent = await queue_round_robin(db, 2, 3)
    await db.store.close()
    files.alter(flip(Space.FILTER_INDEX, 60))
    await db.open()
    assert await db.store.check() == ["the index of filter 1 is damaged"]
    assert await read(db, b"f/1/#") == sent[::2]
    assert (await db.store.backlog(b"1")).messages == 3
    await db.do(Detach(1, A, NOW_MS, cursor=1))
    while (await db.do(Prune(0, NOW_MS + 1, 100))).more:
        pass
    assert await db.store.check() == []
    assert await db.history() == sent[1:]
