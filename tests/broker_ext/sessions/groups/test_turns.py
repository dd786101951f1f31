"""All subscriptions of a member advance, although they share one window and one socket."""

import socket

import pytest

from broker_ext.connections.connection import Connection
from broker_ext.sessions import sender
from broker_ext.wire import Puback
from tests.support.mqtt import Variant, publisher, running

READINGS, ALARMS = b"$share/g/readings", b"$share/g/alarms"
MANY = [b"%d" % number for number in range(60)]
FEW = MANY[:4]


def alarms_in(packets):
    return [one.payload for one in packets if one.topic == b"alarms" and one.qos]


# ------------------------------------------------------------------------------ the window


@pytest.mark.parametrize("waits_in", ["memory", "cache", "store"])
async def test_a_backlog_does_not_starve_another_group(waits_in):
    async with running(max_inflight=2) as broker:
        worker = await broker.subscriber(b"worker", READINGS, ALARMS, clean=waits_in == "memory")
        source = await publisher(broker)
        await source.deliver(b"readings", *MANY)
        await source.deliver(b"alarms", *FEW)
        if waits_in == "store":
            broker.core.groups.groups[ALARMS].cursor.reader.near = lambda _: None
        assert alarms_in(await worker.publishes(40)) == FEW


async def test_qos_0_does_not_cost_a_group_its_turn():
    async with running(max_inflight=1) as broker:
        worker = await broker.subscriber(b"worker", READINGS, ALARMS, clean=True)
        source = await publisher(broker)
        await source.deliver(b"readings", *MANY)
        await source.deliver(b"alarms", b"alarm")
        source.publish(b"alarms", qos=0)
        reading, _ = await worker.publishes(2, ack=False)
        worker.send(Puback(reading.packet_id))
        assert await worker.payloads(1) == [b"alarm"]


# ------------------------------------------------------------------------------ the socket


@pytest.fixture
def _tiny_socket(monkeypatch):
    """Let each PUBLISH fill the socket of the client ``worker``, until ``drain``."""
    publish = Connection.publish

    def publish_and_pause(connection, *arguments, **options):
        publish(connection, *arguments, **options)
        if connection.session.client_id == b"worker":
            connection.pause_writing()

    monkeypatch.setattr(Connection, "publish", publish_and_pause)
    monkeypatch.setattr(sender, "STALL_S", 3600)


async def flood(source, count):
    await source.deliver(b"readings", *MANY[:count], qos=0)
    await source.quiet()


async def drain(broker, worker, source, times, *, ack=True):
    """Return the worker's next messages, while QoS 0 arrives as fast as the socket drains."""
    got = []
    for _ in range(times):
        got += await worker.publishes(1, ack=ack)
        await flood(source, 1)
        await broker.settled()
        broker.session(b"worker").peer.resume_writing()
    return got


@pytest.mark.usefixtures("_tiny_socket")
@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize(
    "filters",
    [[b"$share/g/#"], [READINGS, ALARMS], [READINGS, b"alarms"], [b"readings", ALARMS]],
    ids=["one group", "two groups", "plain alarms", "plain readings"],
)
async def test_qos_0_that_keeps_the_socket_full_does_not_starve_qos_1(broker, filters, clean):
    worker = await broker.subscriber(b"worker", *filters, clean=clean)
    source = await publisher(broker)
    await flood(source, 5)
    await source.deliver(b"alarms", *FEW)
    assert alarms_in(await drain(broker, worker, source, 20)) == FEW


@pytest.mark.usefixtures("_tiny_socket")
async def test_a_member_with_a_busy_socket_takes_no_more_until_it_has_acknowledged(broker):
    """Otherwise the later alarms would wait at the slow member, although another member is idle."""
    worker = await broker.subscriber(b"worker", b"readings", ALARMS)
    source = await publisher(broker)
    await flood(source, 5)
    first, *later = FEW
    await source.deliver(b"alarms", first)
    assert alarms_in(await drain(broker, worker, source, 10, ack=False)) == [first]
    await source.deliver(b"alarms", *later)
    assert alarms_in(await drain(broker, worker, source, 20, ack=False)) == []
    other = await broker.subscriber(b"other", ALARMS)
    assert await other.payloads(len(later)) == later


@pytest.mark.usefixtures("_tiny_socket")
async def test_a_returning_member_gets_its_own_backlog_beside_the_qos_0_of_a_group():
    async with running(max_inflight=1) as broker:
        await broker.offline_session(b"worker", READINGS, b"alarms")
        source = await publisher(broker)
        for alarm in FEW:
            await source.deliver(b"alarms", alarm)
            await source.deliver(b"alarms", b"stored", qos=0)
        worker = await broker.connect(b"worker")
        await broker.turns(lambda: broker.session(b"worker").peer.congested)
        await flood(source, 5)
        assert alarms_in(await drain(broker, worker, source, 60)) == FEW


async def test_a_group_and_a_plain_subscription_take_turns_at_a_topic_plugin(monkeypatch):
    monkeypatch.setattr(Variant, "has_plugin", True)
    async with running() as broker:
        worker = await broker.subscriber(b"worker", READINGS, b"alarms")
        source, peer = await publisher(broker), broker.session(b"worker").peer
        peer.pause_writing()
        await flood(source, len(MANY))
        await source.deliver(b"alarms", *MANY)
        peer.resume_writing()
        assert alarms_in(await worker.publishes(20)) == MANY[:10]


@pytest.mark.usefixtures("_tiny_socket")
@pytest.mark.parametrize("is_overloaded", [False, True])
async def test_an_alarm_passes_the_qos_0_of_its_group_only_on_an_overloaded_link(
    broker, is_overloaded
):
    """Otherwise the alarm would wait at a slow member long after another member has become idle."""
    worker, source = await broker.subscriber(b"worker", b"$share/g/#"), await publisher(broker)
    await flood(source, 20)
    await source.deliver(b"alarms", b"alarm")
    its_sender = broker.session(b"worker").subscriber.sender
    for _ in range(sender.OVERLOAD_CHECKS if is_overloaded else 0):
        its_sender._stall_timer.cancel()
        its_sender._check_stall(0, 0, 0)
    payloads = [one.payload for one in await drain(broker, worker, source, 30)]
    assert (payloads.index(b"alarm") < payloads.index(b"19")) == is_overloaded


@pytest.mark.parametrize("is_downloading", [False, True])
async def test_a_member_takes_nothing_while_frozen_or_inside_a_large_payload(
    broker, is_downloading
):
    worker = await broker.subscriber(b"worker", b"firmware", ALARMS)
    source, peer = await publisher(broker), broker.session(b"worker").peer
    socket_of_broker = peer.transport.get_extra_info("socket")
    socket_of_broker.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
    await source.deliver(b"firmware", bytes(15 << 20), qos=0)
    await source.deliver(b"alarms", *FEW)
    if is_downloading:
        await worker._reader.readexactly(2 << 20)
    other = await broker.subscriber(b"other", ALARMS)
    assert await other.payloads(len(FEW)) == FEW
