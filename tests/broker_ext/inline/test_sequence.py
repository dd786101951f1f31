"""``sequence`` tells which message is newer, and a retry keeps all attributes of its message."""

import pytest

from broker_ext.inline.envelope import RetryEnvelope
from broker_ext.inline.sequence import sequence_at
from storage.api import Entry
from storage.api.outbox import Message, State
from tests.broker_ext.inline.programs import HOUR_MS, add, crash_and_restart, idle, subscribe, take


@pytest.mark.parametrize("levels", [(0,), (1,), (1, 0, 0, 2)])
async def test_messages_of_one_millisecond_keep_their_order_in_retries(broker, levels):
    seen = {}

    async def fail_odd(message):
        attributes = message.sequence, message.publisher, message.id, message.time
        seen.setdefault(int(message.payload), []).append(attributes)
        assert message.dup or int(message.payload) % 2

    await add(broker, fail_odd)
    for n in range(20):
        broker.core.router.publish(b"s/1", b"%d" % n, levels[n % len(levels)], origin=b"door 1")
    await idle(broker)
    await broker.restart()
    await add(broker, fail_odd)
    await idle(broker, after_ms=HOUR_MS)
    broker.core.router.publish(b"s/1", b"21", 0)
    await idle(broker)
    assert all(seen[n][0] == seen[n][1] for n in range(0, 20, 2))
    sequences = [seen[n][0][0] for n in sorted(seen)]
    assert sequences == sorted(set(sequences))
    assert sequences[-1] < 1 << 63
    assert (seen[0][1][1], seen[21][0][1]) == ("door 1", "")


@pytest.mark.parametrize("cache_bytes", [1, 1 << 20])
async def test_a_redelivery_keeps_its_sequence(durable_broker, monkeypatch, cache_bytes):
    monkeypatch.setattr("storage.commit.committer.RECENT_BYTES_MAX", cache_bytes)
    broker = durable_broker
    async with subscribe(broker) as messages:
        broker.core.router.publish(b"s/1", b"makes the session live", 1)
        await take(messages, 1)
        await broker.settled()
        for n in range(3):
            broker.core.router.publish(b"s/1", b"%d" % n, 1)
            broker.clock.advance(ms=3)
        first = await take(messages, 3, ack=False)
        first[1].ack()
        await broker.settled()
        await crash_and_restart(broker)
    async with subscribe(broker) as messages:
        again = await take(messages, 2)
    assert [one.sequence for one in again] == [first[0].sequence, first[2].sequence]


def stored(origin):
    body = Entry(0, b"s/1", b"", 1, origin=origin)
    return Message(1, b"$inline/app", State.WAITING, body, offset=7, created_ms=2000)


@pytest.mark.parametrize("publisher", ["", "a b", '"\\ ä\n'])
def test_an_envelope_keeps_its_id_where_release_070_reads_it(publisher):
    envelope = RetryEnvelope("abc-7", 1000, 1 << 62, publisher)
    assert RetryEnvelope.of(stored(envelope.encode())) == envelope
    assert envelope.encode().partition(b" ")[2] == b"abc-7"


def test_the_longest_client_id_fits_an_origin():
    assert len(RetryEnvelope("abc-7", 1000, 1, " " * 65_535).encode()) < 65_535


@pytest.mark.parametrize(("origin", "time_ms"), [(b"1000 abc-7", 1000), (b"\xff{ abc-7", 2000)])
def test_an_older_or_unknown_header_is_read(origin, time_ms):
    assert RetryEnvelope.of(stored(origin)) == ("abc-7", time_ms, sequence_at(time_ms, 7), "", 0)
