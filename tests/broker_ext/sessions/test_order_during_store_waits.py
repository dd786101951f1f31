"""QoS 2 messages and retransmissions stay in order while they wait for a commit or a read."""

import pytest

from broker_ext.wire import Properties
from broker_ext.wire.properties import Property
from tests.support.mqtt import running

FOLLOW = Properties(((Property.USER_PROPERTY, (b"previous-count", b"0")),))
READERS = {
    "clean, QoS 0": (True, b"t", 0, None),
    "clean, QoS 1": (True, b"t", 1, None),
    "clean, QoS 2": (True, b"t", 2, None),
    "persistent, QoS 0": (False, b"t", 0, None),
    "member, QoS 0": (True, b"$share/g/t", 0, None),
    "member, QoS 2": (True, b"$share/g/t", 2, None),
    "persistent member, QoS 0": (False, b"$share/g/t", 0, None),
    "feed, QoS 0": (True, b"t", 0, FOLLOW),
}


async def reader_of(broker, kind):
    clean, topic_filter, qos, properties = READERS[kind]
    reader = await broker.connect(b"reader", clean=clean, version=5 if properties else 4)
    await reader.subscribe((topic_filter, qos), properties=properties)
    return reader


@pytest.mark.promise("P5")
@pytest.mark.parametrize("kind", READERS)
async def test_qos2_is_forwarded_in_order_after_its_packet_id_is_committed(kind):
    async with running(history_filters=("t",) if "feed" in kind else ()) as broker:
        reader = await reader_of(broker, kind)
        publisher = await broker.connect(b"publisher")
        await publisher.quiet()
        await broker.core.committer.drain()
        gate = broker.store.hang_submit()
        later = [] if "feed" in kind else [1, 0]  # a follower has no order across QoS
        for qos in [2, *later]:
            publisher.publish(b"t", b"%d" % qos, qos)
        await gate.reached.wait()
        await reader.quiet()
        gate.release()
        assert await reader.payloads(1 + len(later)) == [b"%d" % qos for qos in [2, *later]]


@pytest.mark.promise("P18")
@pytest.mark.parametrize("kind", ["persistent, QoS 0", "clean, QoS 2", "member, QoS 0"])
async def test_qos2_comes_once_across_a_crash(broker, kind):
    reader = await reader_of(broker, kind)
    publisher = await broker.connect(b"publisher")
    await publisher.quiet()
    await broker.core.committer.drain()
    gate = broker.store.hang_submit()
    publisher.publish(b"t", b"once", 2, packet_id=7)
    await gate.reached.wait()
    before = await reader.until_ping()
    await broker.crash_and_restart()
    reader = await reader_of(broker, kind)
    publisher = await broker.connect(b"publisher")
    publisher.publish(b"t", b"once", 2, packet_id=7, dup=True)
    await publisher.any()
    assert [packet.payload for packet in before + await reader.until_ping()] == [b"once"]


@pytest.mark.promise("P11")
async def test_qos0_passes_a_qos2_message_that_cannot_be_committed(broker):
    reader = await reader_of(broker, "clean, QoS 0")
    publisher = await broker.connect(b"publisher")
    await publisher.quiet()
    await broker.core.committer.drain()
    gate = broker.store.hang_submit()
    publisher.publish(b"t", b"2", 2)
    await gate.reached.wait()
    (await broker.connect(clean=True)).publish(b"t", b"0", 0)
    assert await reader.payloads(1) == [b"0"]
    await reader.quiet()
    gate.release()
    assert await reader.payloads(1) == [b"2"]


async def test_messages_that_await_a_commit_do_not_count_against_the_queue_limit():
    async with running(max_queued_messages=1) as broker:
        reader = await reader_of(broker, "clean, QoS 1")
        publisher = await broker.connect(b"publisher")
        for number in range(5):
            publisher.publish(b"t", b"%d" % number, 2)
        assert await reader.payloads(5) == [b"0", b"1", b"2", b"3", b"4"]


@pytest.mark.promise("P6")
@pytest.mark.parametrize(("old", "new"), [(b"own", b"job"), (b"job", b"own")])
@pytest.mark.parametrize("qos", [0, 1])
async def test_retransmissions_come_before_new_messages(broker, monkeypatch, old, new, qos):
    worker = await broker.subscriber(b"worker", (b"own", 2), (b"$share/g/job", 2))
    publisher = await broker.connect(clean=True)
    await publisher.deliver(old, b"old", qos=2)
    await worker.publishes(1, ack=False)
    await broker.restart()
    fetch, gates = broker.store.fetch, []

    def slow_fetch(*arguments):
        if not gates:
            gates.append(broker.store.hang_read())
        return fetch(*arguments)

    monkeypatch.setattr(broker.store, "fetch", slow_fetch)
    worker = await broker.connect(b"worker")
    await broker.turns(lambda: gates)
    publisher = await broker.connect(clean=True)
    await publisher.deliver(new, b"new", qos=qos)
    await publisher.quiet()
    await broker.core.committer.drain()
    await worker.quiet()
    gates[0].release()
    got = await worker.publishes(2)
    assert [(packet.payload, packet.dup) for packet in got] == [(b"old", True), (b"new", False)]
