"""``plugin.history``: a program reads stored messages, and resumes from a saved position.

Such a reader has no stored session. The option ``history_filters`` stores messages for the reader,
and ``retain_for`` says for how long. ``progress()`` returns the position to save. The future
``verified`` completes when all messages from before the subscription have been read without a gap.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest

from broker_ext.history.subscription import HistorySubscription
from storage.api import Position, Prune
from storage.api.errors import DatabaseGenerationChanged, ResumeHistoryUnavailable
from tests.broker_ext.history.steps import publish, take
from tests.support.mqtt import Broker, running
from tests.support.retention import run_retention

KEPT = ("kept/#",)


@pytest.fixture
async def history_broker() -> AsyncIterator[Broker]:
    """A broker that stores all messages of kept/#, even without subscribers."""
    async with running(history_filters=KEPT, retain_for_s=1_000_000.0) as broker:
        yield broker


async def test_a_reader_gets_what_is_published_from_now_on(broker: Broker) -> None:
    await publish(broker, b"any/topic", b"before")
    async with broker.core.history.subscribe(["any/+"]) as messages:
        await publish(broker, b"any/topic", b"1", b"2")
        got = await take(messages, 2)
    assert [(m.topic, m.payload, m.qos) for m in got] == [
        ("any/topic", b"1", 1),
        ("any/topic", b"2", 1),
    ]
    assert [m.position.offset for m in got] == [1, 2]
    assert got[0].position.generation == broker.core.history.generation


async def test_a_reader_resumes_from_its_position_after_a_restart(history_broker: Broker) -> None:
    async with history_broker.core.history.subscribe(["kept/a"]) as messages:
        await publish(history_broker, b"kept/a", b"1")
        await take(messages, 1)
        position = messages.progress()
    await publish(history_broker, b"kept/a", b"2", b"3")
    await history_broker.restart(history_filters=KEPT, retain_for_s=1_000_000.0)
    await publish(history_broker, b"kept/a", b"4")
    async with history_broker.core.history.subscribe(["kept/a"], resume=position) as messages:
        assert [m.payload for m in await take(messages, 3)] == [b"2", b"3", b"4"]
        reader = asyncio.ensure_future(anext(messages))
        head = await asyncio.wait_for(messages.verified, 30)
        assert head == messages.progress() == history_broker.core.history.position
        await publish(history_broker, b"kept/a", b"5")
        assert (await asyncio.wait_for(reader, 30)).payload == b"5"


async def test_progress_never_passes_an_unread_message(history_broker: Broker) -> None:
    async with history_broker.core.history.subscribe(["kept/#"]) as messages:
        await publish(history_broker, b"kept/a", b"1", b"2", b"3")
        assert [m.payload for m in await take(messages, 1)] == [b"1"]
        assert messages.progress().offset == 1


async def test_previous_returns_the_last_matching_messages(history_broker: Broker) -> None:
    await publish(history_broker, b"kept/a", b"1", b"2", b"3")
    await publish(history_broker, b"kept/b", b"x")
    async with history_broker.core.history.subscribe(["kept/a"], previous=2) as messages:
        assert [m.payload for m in await take(messages, 2)] == [b"2", b"3"]
    async with history_broker.core.history.subscribe(["kept/#"], previous=100) as messages:
        assert [m.payload for m in await take(messages, 4)] == [b"1", b"2", b"3", b"x"]


async def test_previous_leaves_out_what_is_deleted_while_it_counts(
    history_broker, monkeypatch
) -> None:
    count_back = HistorySubscription._back

    async def count_and_delete(self, count):
        start = await count_back(self, count)
        await history_broker.core.committer.apply(Prune(before_ms=0, blocks_max=100, through=1))
        return start

    await publish(history_broker, b"kept/a", b"old")
    await publish(history_broker, b"kept/a", b"new")
    await history_broker.restart(history_filters=KEPT, retain_for_s=1_000_000.0)  # no cache
    monkeypatch.setattr(HistorySubscription, "_back", count_and_delete)
    async with history_broker.core.history.subscribe(["kept/a"], previous=100) as messages:
        assert [m.payload for m in await take(messages, 1)] == [b"new"]


async def test_previous_counts_deleted_messages_that_the_cache_still_delivers(broker) -> None:
    await broker.offline_session(b"device", b"kept/a")
    await publish(broker, b"kept/a", b"uncached", b"uncached")
    await broker.restart()
    await publish(broker, b"kept/a", b"first")
    async with broker.core.history.subscribe(["kept/b"]):  # has the next message stored
        await publish(broker, b"kept/b", b"deleted")
    await publish(broker, b"kept/a", b"newest")
    broker.clock.advance(ms=60_000)
    await run_retention(broker.core)
    assert b"deleted" not in await broker.history()
    async with broker.core.history.subscribe(["kept/#"], previous=2) as messages:
        assert [one.payload for one in await take(messages, 2)] == [b"deleted", b"newest"]


@pytest.mark.parametrize("previous", [0, 3])
async def test_previous_cannot_be_combined_with_resume(
    history_broker: Broker, previous: int
) -> None:
    history = history_broker.core.history
    with pytest.raises(ValueError, match="cannot be combined"):
        history.subscribe(["kept/a"], resume=history.position, previous=previous)


async def test_a_position_of_another_generation_is_refused_and_both_are_named(
    history_broker: Broker,
) -> None:
    with pytest.raises(DatabaseGenerationChanged) as refusal:
        history_broker.core.history.subscribe(["kept/a"], resume=Position("0" * 32, 0))
    assert (refusal.value.held, refusal.value.current) == (
        "0" * 32,
        history_broker.core.history.generation,
    )


async def test_a_position_ahead_of_the_head_is_refused(history_broker: Broker) -> None:
    ahead = Position(history_broker.core.history.generation, 1)
    with pytest.raises(DatabaseGenerationChanged) as refusal:
        history_broker.core.history.subscribe(["kept/a"], resume=ahead)
    assert (refusal.value.position, refusal.value.head) == (1, 0)


async def test_a_filter_outside_history_filters_cannot_be_resumed(history_broker: Broker) -> None:
    """Matching messages may not have been stored while the reader was offline."""
    history = history_broker.core.history
    start = history.position
    await publish(history_broker, b"kept/a", b"1")
    with pytest.raises(ResumeHistoryUnavailable) as refusal:
        history.subscribe(["other/#"], resume=start)
    assert refusal.value.topic == b"other/#"


async def test_a_position_from_before_a_filter_was_configured_is_refused(broker: Broker) -> None:
    await broker.offline_session(b"somebody", b"kept/a")
    await publish(broker, b"kept/a", b"1")
    early = Position(broker.core.history.generation, 0)
    await broker.restart(history_filters=KEPT)
    history = broker.core.history
    with pytest.raises(ResumeHistoryUnavailable) as refusal:
        history.subscribe(["kept/a"], resume=early)
    assert (refusal.value.position, refusal.value.floor) == (0, 2)
    await history.subscribe(["kept/a"], resume=history.position).aclose()


async def test_iterating_raises_if_messages_after_the_position_were_pruned() -> None:
    async with running(history_filters=KEPT, max_messages=2) as broker:
        start = broker.core.history.position
        await publish(broker, b"kept/a", b"1", b"2", b"3", b"4")
        await run_retention(broker.core)
        await broker.restart()  # empties the cache of recent messages
        history = broker.core.history
        async with history.subscribe(["kept/a"], resume=start) as messages:
            with pytest.raises(ResumeHistoryUnavailable) as refusal:
                await take(messages, 1)
            assert (refusal.value.position, refusal.value.floor) == (0, 2)
            assert refusal.value.topic == b"kept/a"
            with pytest.raises(ResumeHistoryUnavailable):
                await messages.verified


async def test_only_committed_messages_are_handed_out(history_broker: Broker) -> None:
    async with history_broker.core.history.subscribe(["kept/a"]) as messages:
        client = await history_broker.connect()
        gate = history_broker.store.hang_submit()
        client.publish(b"kept/a", b"1", qos=1)
        await asyncio.wait_for(gate.reached.wait(), 30)
        reader = asyncio.ensure_future(anext(messages))
        await history_broker.turns(lambda: reader.done() or messages._waiting is not None)
        assert not reader.done()
        gate.release()
        assert (await asyncio.wait_for(reader, 30)).payload == b"1"


async def test_closing_ends_a_waiting_reader_and_stops_storing_its_topics(
    broker: Broker,
) -> None:
    messages = broker.core.history.subscribe(["a"])
    reader = asyncio.ensure_future(anext(messages))
    await broker.turns(lambda: messages._waiting is not None)
    await messages.aclose()
    with pytest.raises(StopAsyncIteration):
        await reader
    await publish(broker, b"a", b"1")
    assert await broker.history() == []


async def test_history_filters_without_retain_for_do_not_prevent_compaction() -> None:
    async with running(history_filters=KEPT) as broker:
        await publish(broker, b"kept/a", b"1", b"2")
        broker.clock.advance(ms=1)
        await run_retention(broker.core)
        assert await broker.history() == []


async def test_a_filter_removed_from_history_filters_is_no_longer_stored(
    history_broker: Broker,
) -> None:
    await publish(history_broker, b"kept/a", b"1")
    await history_broker.restart(history_filters=(), pinned_defaults=("history_filters",))
    await publish(history_broker, b"kept/a", b"2")
    assert await history_broker.history() in ([], [b"1"])
    assert await history_broker.core.store.snapshot(b"\x00history") is None


@pytest.mark.parametrize("filters", [[], [""], ["a/#/b"], ["a+"]])
async def test_invalid_filters_are_refused(broker: Broker, filters: list[str]) -> None:
    with pytest.raises(ValueError, match="filter"):
        broker.core.history.subscribe(filters)
