"""A subscriber gets messages in the order of their publication, whatever their QoS."""

import asyncio
import random

import pytest

from broker_ext.sessions import sender, subscriber
from broker_ext.wire import Puback
from storage.disk import readers
from tests.support.mqtt import running, will


@pytest.fixture(autouse=True)
def no_stalls(monkeypatch):
    """A busy machine must not look like a stalled subscriber."""
    monkeypatch.setattr(sender, "STALL_S", 3600)


async def publish_mixed(broker, count, first=0):
    """Publish to one topic with QoS 0 and 1 at random. Returns the payloads."""
    publisher = await broker.connect(clean=True)
    levels = [1, *random.Random(first).choices((0, 1), k=count - 2), 0]  # noqa: S311
    payloads = [b"%d" % n for n in range(first, first + count)]
    for payload, qos in zip(payloads, levels, strict=True):
        publisher.publish(b"t", payload, qos)
    for _ in range(sum(levels)):
        await publisher.next(Puback)
    await publisher.quiet()
    return payloads


@pytest.mark.parametrize("is_online", [True, False])
async def test_the_will_offline_arrives_before_the_online_of_the_new_connection(broker, is_online):
    backend = await broker.subscriber(b"backend", b"tele/+/LWT")
    if not is_online:
        await backend.disconnect()
    await broker.connect(b"plug", clean=True, will=will(b"tele/plug/LWT", b"Offline"))
    plug = await broker.dial()
    plug.send(plug.connect_packet(b"plug", clean=True))
    plug.publish(b"tele/plug/LWT", b"Online", 0)
    await plug.until_ping()
    if not is_online:
        backend = await broker.connect(b"backend")
    assert await backend.payloads(2) == [b"Offline", b"Online"]


@pytest.mark.parametrize("checks_acl", [False, True])
@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize("window", [2, 100])
async def test_live_messages_keep_their_order(monkeypatch, window, clean, checks_acl):
    monkeypatch.setattr(subscriber, "AHEAD_MIN", 4)  # makes the session lag with the small window
    async with running(max_inflight=window) as broker:
        broker.core.router.checks_acl = checks_acl
        client = await broker.subscriber(b"c", b"t", clean=clean)
        sent = await publish_mixed(broker, 120)
        assert await client.payloads(120) == sent
        session_window = broker.session(b"c").subscriber.window
        assert (session_window.qos0_bytes, session_window.unsent_bytes) == (0, 0)


@pytest.mark.parametrize("granted", [0, 1])
async def test_a_group_member_with_send_quota_gets_mixed_qos_in_order(broker, granted):
    await broker.offline_session(b"offline", b"$share/g/t")
    member = await broker.subscriber(b"c", (b"$share/g/t", granted))
    sent = await publish_mixed(broker, 80)
    assert await member.payloads(80) == sent


async def test_a_backlog_keeps_its_order_and_live_messages_follow_it(disk, monkeypatch):
    monkeypatch.setattr(subscriber, "AHEAD_MIN", 8)
    async with running(disk, max_inflight=3) as broker:
        await broker.offline_session(b"c", b"t")
        sent = await publish_mixed(broker, 100)
        await broker.restart()
        client = await broker.connect(b"c")
        sent += await publish_mixed(broker, 40, first=100)
        assert await client.payloads(140) == sent


async def test_returning_sessions_read_recent_messages_from_the_cache(broker):
    names = [b"%d" % n for n in range(8)]
    for name in names:
        await broker.offline_session(name, b"t")
    sent = await publish_mixed(broker, 300)
    for client in await asyncio.gather(*map(broker.connect, names)):
        assert await client.payloads(300) == sent
    assert broker.core.router.committer.reads == 0


async def test_only_the_first_history_read_of_a_connection_is_marked_as_first(disk, monkeypatch):
    monkeypatch.setattr(readers, "CROWD_MIN", 0)
    firsts, read = [], readers.WaitingReaders.read

    def noting(self, query, *, is_first):
        firsts.append(is_first)
        return read(self, query, is_first=is_first)

    async with running(disk) as broker:
        await broker.offline_session(b"c", b"t")
        sent = await publish_mixed(broker, 30)
        await broker.restart()
        monkeypatch.setattr(readers.WaitingReaders, "read", noting)
        assert await (await broker.connect(b"c")).payloads(30) == sent
        assert firsts[:2] == [True, False]
        assert sum(firsts) == 1


async def test_unsent_queued_qos_0_keeps_its_order_after_a_reconnect():
    async with running(max_inflight=1) as broker:
        await broker.offline_session(b"c", b"t")
        publisher = await broker.connect(clean=True)
        for n, qos in enumerate((0, 1, 1, 0, 1)):
            await publisher.deliver(b"t", b"%d" % n, qos=qos)
        client = await broker.connect(b"c")
        assert [p.payload for p in await client.publishes(2, ack=False)] == [b"0", b"1"]
        await client.cut()
        client = await broker.connect(b"c")
        assert await client.payloads(4) == [b"1", b"2", b"3", b"4"]
        await client.quiet()


async def test_live_qos_0_follows_the_retained_message(broker):
    client = await broker.connect(b"c")
    client.publish(b"t", b"old", retain=True)
    await client.next(Puback)
    client.send_subscribe(b"t")
    client.publish(b"t", b"new", 0)
    await client.any()
    assert await client.payloads(2) == [b"old", b"new"]


@pytest.mark.promise("P11")
async def test_qos_0_overtakes_while_the_store_hangs(broker, monkeypatch):
    monkeypatch.setattr(sender, "STALL_S", 0.01)
    client = await broker.subscriber(b"c", b"t")
    publisher = await broker.connect(clean=True)
    gate = broker.store.hang_submit()
    publisher.publish(b"t", b"stored", 1)
    await publisher.deliver(b"t", b"a", b"b", qos=0)
    assert await client.payloads(2) == [b"a", b"b"]
    gate.release()
    assert await client.payloads(1) == [b"stored"]


def fire_stall_timer(broker, client_id):
    """Fire the session's stall timer. During a stall, live QoS 0 may overtake other messages."""
    timer = broker.session(client_id).subscriber.sender._stall_timer
    callback, arguments = timer._callback, timer._args
    timer.cancel()
    callback(*arguments)


async def test_a_slow_event_loop_iteration_is_not_a_stall():
    async with running(max_inflight=1) as broker:
        client = await broker.subscriber(b"c", b"t", clean=True)
        publisher = await broker.connect(clean=True)
        await publisher.deliver(b"t", b"in flight", b"queued")
        (first,) = await client.publishes(1, ack=False)
        publisher.publish(b"t", b"live", 0)
        await publisher.quiet()
        client.send(Puback(first.packet_id))
        fire_stall_timer(broker, b"c")  # before the broker has read that PUBACK
        assert await client.payloads(2) == [b"queued", b"live"]


@pytest.mark.parametrize("others_are_served", [True, False])
async def test_a_pending_read_is_a_stall_only_if_no_other_read_completes(disk, others_are_served):
    async with running(disk, queue_qos0=False) as broker:
        for name in (b"c", b"other"):
            await broker.offline_session(name, b"t")
        await (await broker.connect(clean=True)).deliver(b"t", b"queued")
        await broker.restart()
        read, turn = broker.store.read, asyncio.Event()

        async def in_its_turn(*arguments, **options):
            broker.store.read = read
            await turn.wait()
            return await read(*arguments, **options)

        broker.store.read = in_its_turn
        client = await broker.connect(b"c")
        publisher = await broker.connect(clean=True)
        publisher.publish(b"t", b"live", 0)
        await publisher.quiet()
        if others_are_served:
            await (await broker.connect(b"other")).payloads(1)
        fire_stall_timer(broker, b"c")
        for _ in range(2 * sender.STALL_TURNS):
            await asyncio.sleep(0)
        turn.set()
        expected = [b"queued", b"live"] if others_are_served else [b"live", b"queued"]
        assert await client.payloads(2) == expected


async def test_queued_qos_0_keeps_its_place_when_claims_are_given_back(monkeypatch):
    async with running(max_inflight=1) as broker:
        await broker.offline_session(b"c", b"t")
        publisher = await broker.connect(clean=True)
        for n, qos in enumerate((1, 1, 0)):
            await publisher.deliver(b"t", b"%d" % n, qos=qos)
        client = await broker.connect(b"c")
        await client.publishes(1, ack=False)
        session = broker.session(b"c").subscriber
        session.window.ahead = 8
        session.send_more()
        await broker.core.router.committer.barrier()
        assert session.window.qos0_bytes
        monkeypatch.setattr(sender, "STALL_S", 0)
        session.give_back()
        await client.quiet()
        await client.quiet()


@pytest.mark.promise("P12")
async def test_qos_0_overtakes_when_too_much_of_it_waits():
    async with running(max_inflight=1, max_queued_bytes=3000) as broker:
        client = await broker.subscriber(b"c", b"t")
        publisher = await broker.connect(clean=True)
        await publisher.deliver(b"t", b"in flight", b"queued")
        await client.publishes(1, ack=False)
        large = [b"%d" % n * 1000 for n in range(4)]
        await publisher.deliver(b"t", *large, qos=0)
        assert await client.payloads(3) == large[:3]
        await publisher.quiet()
        await client.quiet()
        await client.cut()
        assert broker.core.metrics.dropped_qos0 == 1
