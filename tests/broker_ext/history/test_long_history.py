"""Searches in a history that is much longer than one read: replays, followers and `trace`."""

import shlex

import pytest

from broker_ext.admin import trace_search
from broker_ext.admin.errors import OperationRefused, continuation_of
from broker_ext.cli.times import utc_moment
from broker_ext.history.period import HistoryPeriod
from broker_ext.wire import Puback, Publish
from storage.api import Erase
from storage.engine.reads import reading
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.steps import outcomes, traced
from tests.broker_ext.history.steps import publish, take
from tests.storage.harness import OnDisk
from tests.support.mqtt import running
from tests.support.retention import run_retention

READINGS = 80


@pytest.fixture
async def broker(tmp_path, monkeypatch):
    """A read covers two blocks."""
    monkeypatch.setattr(reading, "SLICE_BYTES_MAX", 2 * reading.ROW_BYTES)
    monkeypatch.setattr(reading, "NEWEST_BYTES_MAX", 8 * reading.ROW_BYTES)
    monkeypatch.setattr(trace_search, "RECENT_OFFSETS", 4)
    options = {"retain_for_s": 3600, "history_filters": ["s/#"]}
    async with running(OnDisk("sqlite", tmp_path), **options) as broker:
        yield broker


@pytest.fixture
def searched(monkeypatch):
    """The first offset of each block that a read has searched without an index."""
    offsets, matching = [], reading.matching

    def noting(block, *arguments):
        offsets.append(block.first)
        return matching(block, *arguments)

    monkeypatch.setattr(reading, "matching", noting)
    return offsets


async def grow(broker, interval_ms=1000):
    """Store readings in a block each, and restart, so that no message is cached."""
    for _ in range(READINGS):
        broker.clock.advance(ms=interval_ms)
        broker.core.router.publish(b"s/other", b"1", 1)
        await broker.core.committer.drain()
    await broker.restart()
    broker.clock.advance(ms=10_000)
    await run_retention(broker.core)


async def test_a_recent_period_without_a_match_reads_little(broker, searched):
    await grow(broker)
    now_ms = broker.clock.now_ms()
    period = HistoryPeriod(broker.core.committer, [b"s/alarm"], now_ms - 15_000, now_ms)
    await period.locate(None)
    while not period.is_read:
        assert await period.next_page() == []
    assert 0 < len(searched) < READINGS / 4


async def test_a_follower_finds_rare_messages(broker):
    start = broker.core.history.position
    for payload in (b"1", b"2"):
        await publish(broker, b"s/alarm", payload)
        await grow(broker)
    for where in ({"resume": start}, {"previous": 2}, {"previous": 3}):
        async with broker.core.history.subscribe(["s/alarm"], **where) as messages:
            assert [one.payload for one in await take(messages, 2)] == [b"1", b"2"]
            assert await messages.verified == broker.core.history.position


@pytest.mark.parametrize("wanted", [b"cmd/1", b"cmd/#"])
async def test_trace_finds_a_queued_command_by_the_index(broker, searched, wanted):
    await broker.offline_session(b"device", wanted)
    await broker.offline_session(b"archive", b"#")
    for topic in (b"cmd/1", b"cmd/1", b"cmd/2"):
        await publish(broker, topic, b"on")
    await grow(broker)
    found = await traced(broker, "cmd/1")
    assert (found["message"]["offset"], outcomes(found)["device"]) == (2, "waits")
    assert len(searched) < READINGS / 4


async def test_trace_finds_a_command_that_was_sent_to_a_dead_connection(broker, searched):
    device = await broker.subscriber(b"device", b"cmd/#")
    for topic in (b"cmd/1", b"cmd/2"):
        await publish(broker, topic, b"on")
        await device.next(Publish)
    await broker.restart()  # a connected device could still acknowledge newer commands
    await grow(broker)
    found = await traced(broker, "cmd/1")
    assert (found["message"]["offset"], outcomes(found)) == (1, {"device": "under way"})
    assert len(searched) < READINGS / 4


async def acknowledge_only_the_second(broker):
    """Send two messages of one topic to a device, with many other messages between them."""
    device = await broker.subscriber(b"device", b"s/alarm")
    await publish(broker, b"s/alarm", b"on")
    await device.next(Publish)
    for _ in range(10):
        await publish(broker, b"s/other", b"1")
    await publish(broker, b"s/alarm", b"off")
    device.send(Puback((await device.next(Publish)).packet_id))
    await device.quiet()


@pytest.mark.parametrize("stays_online", [False, True])
async def test_trace_prefers_a_newer_acknowledged_message(broker, searched, stays_online):
    await acknowledge_only_the_second(broker)
    if not stays_online:
        await broker.restart()
    await grow(broker)
    assert (await traced(broker, "s/alarm"))["message"]["offset"] == 12
    assert stays_online or len(searched) < READINGS / 4


async def test_an_unfinished_trace_names_the_message_in_flight(broker, monkeypatch):
    monkeypatch.setattr(trace_search, "SEARCH_S", -1)
    await acknowledge_only_the_second(broker)
    await grow(broker)
    with pytest.raises(OperationRefused, match="unacknowledged message at offset 1;"):
        await traced(broker, "s/alarm")


async def test_trace_prefers_a_message_deep_in_a_queue_to_a_message_in_flight(broker, monkeypatch):
    monkeypatch.setattr(trace_search, "PAGE", 4)
    backend = await broker.subscriber(b"backend", b"s/#")
    await publish(broker, b"s/alarm", b"on")
    await backend.next(Publish)
    await broker.restart()
    await publish(broker, b"s/alarm", b"off")
    await grow(broker)
    assert (await traced(broker, "s/alarm"))["message"]["offset"] == 2


async def test_trace_prefers_a_newer_deleted_command_to_a_queued_command(broker):
    await broker.offline_session(b"device", b"cmd/1")
    await publish(broker, b"cmd/1", b"on", b"off")
    await broker.core.committer.apply(Erase([2], is_marked=True))
    await grow(broker)
    assert (await traced(broker, "cmd/1"))["message"] == {"offset": 2, "topic": "cmd/1"}


async def test_the_printed_command_continues_an_unfinished_trace(broker, tmp_path, monkeypatch):
    monkeypatch.setattr(trace_search, "SEARCH_S", -1)
    monkeypatch.setattr(trace_search, "RECENT_OFFSETS", 30)
    await publish(broker, b"s/it's silent", b"1")
    await grow(broker)
    async with controlled(broker, tmp_path):
        result = await command(tmp_path, "trace", "s/it's silent")
        for _ in range(2):
            assert result.exit_code == 1
            _, *words = shlex.split(result.stderr.partition("To continue: ")[2])
            assert str(tmp_path) in words
            result = await command(tmp_path, *words)
    assert result.stdout.startswith("message 1 of ")
    assert result.stderr.startswith("At ")


async def test_trace_does_not_stop_among_the_messages_of_one_moment(broker, monkeypatch):
    """A search that continued at that moment would begin at the same message again."""
    monkeypatch.setattr(trace_search, "SEARCH_S", -1)
    await publish(broker, b"s/silent", b"1")
    await grow(broker, interval_ms=0)
    assert (await traced(broker, "s/silent"))["message"]["offset"] == 1


async def test_a_step_of_trace_that_is_too_long_is_shortened(broker, monkeypatch):
    monkeypatch.setattr(trace_search, "SEARCH_S", -1)
    monkeypatch.setattr(trace_search, "RECENT_OFFSETS", 10**9)
    await publish(broker, b"s/silent", b"1")
    began_ms = broker.clock.wall_ms()
    await grow(broker)
    assert (await traced(broker, "s/other"))["message"]["offset"] == READINGS + 1
    with pytest.raises(OperationRefused) as refusal:
        await traced(broker, "s/silent")
    assert utc_moment(continuation_of(refusal.value)) > began_ms + READINGS * 1000 / 2


async def test_trace_stops_within_a_step_on_a_slow_machine(broker, monkeypatch):
    await grow(broker)
    read, began_s = broker.store.read, broker.clock.monotonic()

    async def slow_read(*arguments, **options):
        broker.clock.advance(ms=4000)
        return await read(*arguments, **options)

    monkeypatch.setattr(broker.store, "read", slow_read)
    with pytest.raises(OperationRefused, match="can continue"):
        await traced(broker, "s/typo")
    assert broker.clock.monotonic() - began_s < trace_search.SEARCH_S + 4
