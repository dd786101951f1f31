"""Messages wait in memory for a client whose socket is busy, within limits."""

import os

import pytest

from broker_ext.sessions import sender
from broker_ext.wire import Puback
from tests.support.mqtt import running


def problems_of(broker, client_id):
    found = broker.core.events.problems.of(client_id, broker.core.clock.now_ms(), is_online=True)
    return [(problem.kind, problem.times) for problem in found]


@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize("name", [b"t", b"$share/g/t"])
async def test_qos_0_waits_up_to_the_limit_and_further_drops_are_a_problem(name, clean):
    async with running(max_queued_bytes=3000) as broker:
        panel = await broker.subscriber(b"panel", (name, 0), clean=clean)
        publisher = await broker.connect(clean=True)
        peer = broker.session(b"panel").peer
        peer.pause_writing()
        states = [b"%d" % n * 1000 for n in range(5)]
        await publisher.deliver(b"t", *states, qos=0)
        await publisher.quiet()
        peer.resume_writing()
        assert await panel.payloads(3) == states[:3]
        await panel.quiet()
        assert broker.core.metrics.dropped_qos0 == 2
        assert problems_of(broker, "panel") == [("queue_full", 2)]


async def test_qos_0_does_not_overtake_at_a_busy_socket(monkeypatch):
    monkeypatch.setattr(sender, "STALL_S", 0)
    monkeypatch.setattr(sender, "STALL_TURNS", 0)
    async with running(max_queued_bytes=100) as broker:
        panel = await broker.subscriber(b"panel", b"t")
        publisher = await broker.connect(clean=True)
        peer = broker.session(b"panel").peer
        peer.pause_writing()
        await publisher.deliver(b"t", b"first")
        await publisher.deliver(b"t", b"second", qos=0)
        await publisher.quiet()
        await publisher.quiet()
        peer.resume_writing()
        assert await panel.payloads(2) == [b"first", b"second"]


async def busy_subscribers(broker, filters, qos):
    clients = []
    for number, name in enumerate(filters):
        clients.append(await broker.subscriber(b"c%d" % number, (name, qos), clean=True))
        broker.session(b"c%d" % number).peer.pause_writing()
    return clients


@pytest.mark.promise("P12")
@pytest.mark.parametrize("qos", [0, 1])
async def test_the_total_queue_limit_drops_from_the_largest_queue(qos):
    async with running(max_total_queued_bytes=55_000) as broker:
        large, small = await busy_subscribers(broker, [b"large", b"small"], qos)
        publisher = await broker.connect(clean=True)
        pictures = [b"%d" % n * 10_000 for n in range(5)]
        await publisher.deliver(b"large", *pictures, qos=qos)
        await publisher.deliver(b"small", *pictures[:2], qos=qos)
        await publisher.quiet()
        for name in (b"c0", b"c1"):
            broker.session(name).peer.resume_writing()
        assert await small.payloads(2) == pictures[:2]
        assert await large.payloads(3) == pictures[:3]
        await large.quiet()
        assert problems_of(broker, "c0") == [("queue_full", 2)]
        window = broker.session(b"c0").subscriber.window
        assert (window.unsent_bytes, window.qos0_bytes) == (0, 0)


@pytest.mark.parametrize("qos", [0, 1])
async def test_a_message_for_many_clients_counts_once(qos):
    async with running(max_total_queued_bytes=25_000) as broker:
        devices = await busy_subscribers(broker, [b"firmware"] * 5, qos)
        publisher = await broker.connect(clean=True)
        parts = [b"%d" % n * 10_000 for n in range(3)]
        await publisher.deliver(b"firmware", *parts, qos=qos)
        await publisher.quiet()
        for number, device in enumerate(devices):
            broker.session(b"c%d" % number).peer.resume_writing()
            assert await device.payloads(2) == parts[:2]


@pytest.mark.thorough
@pytest.mark.promise("P12")
@pytest.mark.parametrize("way", ["live", "queued", "unacknowledged", "retained"])
async def test_slow_devices_share_one_payload(durable_broker, way):
    broker, names, firmware = durable_broker, [b"a", b"b"], os.urandom(7 << 20)
    publisher = await broker.connect(clean=True)
    if way == "retained":
        publisher.publish(b"firmware", firmware, 1, retain=True)
        await publisher.next(Puback)
    subscribe = broker.offline_session if way == "queued" else broker.subscriber
    devices = [await subscribe(name, b"firmware") for name in names]
    if way != "retained":
        await publisher.deliver(b"firmware", firmware)

    def large_writes():
        return [broker.session(name).peer.channel._large for name in names]

    if way != "queued":
        await broker.turns(lambda: all(large_writes()))
    if way != "live":
        await broker.restart()
        devices = [await broker.connect(name, version=5) for name in names]
        await broker.turns(lambda: all(large_writes()))
    first, second = large_writes()
    assert first.rest.obj is second.rest.obj
    for device in devices:
        (publish,) = await device.until_ping()  # the PINGRESP waits behind the last slice
        assert publish.payload == firmware


@pytest.mark.promise("P12")
@pytest.mark.parametrize("name", [b"t", b"$share/g/t"])
async def test_unacknowledged_messages_are_read_again_a_few_at_a_time(
    durable_broker, monkeypatch, name
):
    broker, counts = durable_broker, []
    backend = await broker.subscriber(b"backend", name)
    pictures = [b"%d" % n * 200_000 for n in range(5)]
    await (await broker.connect(clean=True)).deliver(b"t", *pictures)
    await backend.publishes(5, ack=False)
    await broker.restart()
    fetch = broker.store.fetch

    async def counting_fetch(*arguments):
        entries = await fetch(*arguments)
        counts.append(len(entries))
        return entries

    monkeypatch.setattr(broker.store, "fetch", counting_fetch)
    assert await (await broker.connect(b"backend")).payloads(5) == pictures
    assert max(counts) == 2
