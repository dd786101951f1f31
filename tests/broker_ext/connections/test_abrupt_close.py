"""What a client sent is handled, even if it closes its socket without waiting for anything."""

import asyncio

import pytest

from broker_ext.connections import unauthenticated
from broker_ext.connections.state import ConnectionState
from broker_ext.connections.timeouts import DRAIN_S
from broker_ext.wire import Connack, Disconnect, Publish, Subscribe, SubscribeFilter, Unsubscribe
from tests.support.mqtt import running, will

VALUE = Publish(0, b"t/value", 0, b"21.5")
WILL = will(b"t/will", qos=0)
SLOW_SUBSCRIBE = Subscribe(1, (SubscribeFilter(b"slow", 1),))


@pytest.fixture
async def broker():
    async with running() as broker:
        broker.reader = await broker.subscriber(b"reader", (b"t/#", 0), clean=True)
        broker.answer = broker.slow_filters[b"slow"] = asyncio.Event()
        yield broker
        broker.answer.set()


async def received(broker):
    await broker.core.wills.settle()
    return [packet.payload for packet in await broker.reader.until_ping()]


async def hang_up(broker, *packets, client_id=b"sensor", **options):
    """Send packets and close the socket at once. The first packet must block in the broker."""
    sensor = await broker.connect(client_id, will=WILL, **options)
    connection = broker.session(client_id).peer
    sensor.send(*packets)
    await sensor.close()
    await broker.turns(lambda: connection.state is not ConnectionState.CONNECTED)
    return sensor


@pytest.mark.parametrize("version", [4, 5])
async def test_a_message_behind_a_slow_plugin_arrives_and_the_will_does_not(broker, version):
    sensor = await hang_up(broker, SLOW_SUBSCRIBE, VALUE, Disconnect(), version=version)
    broker.answer.set()
    await sensor.gone()
    assert await received(broker) == [b"21.5"]
    assert [one.filter for one in (await broker.snapshot(b"sensor")).subscriptions] == [b"slow"]


@pytest.mark.parametrize(
    "change", [Subscribe(2, (SubscribeFilter(b"new", 1),)), Unsubscribe(2, (b"old",))]
)
async def test_a_message_behind_a_slow_commit_arrives(broker, change):
    sensor = await broker.subscriber(b"sensor", b"old", will=WILL)
    connection = broker.session(b"sensor").peer
    disk = broker.store.hang_submit()
    sensor.send(change, VALUE, Disconnect())
    await sensor.close()
    await broker.turns(lambda: connection.state is not ConnectionState.CONNECTED)
    disk.release()
    await sensor.gone()
    assert await received(broker) == [b"21.5"]


async def test_without_disconnect_the_will_follows_the_message(broker):
    sensor = await hang_up(broker, SLOW_SUBSCRIBE, VALUE)
    broker.answer.set()
    await sensor.gone()
    assert await received(broker) == [b"21.5", b"gone"]


async def test_nothing_behind_a_disconnect_is_handled(broker):
    sensor = await hang_up(broker, SLOW_SUBSCRIBE, Disconnect(), VALUE)
    broker.answer.set()
    await sensor.gone()
    assert await received(broker) == []
    assert broker.core.metrics.dropped_qos0 == 0


@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize(("user", "expected"), [(b"alice", [b"21.5"]), (b"nobody", [])])
async def test_a_client_need_not_wait_for_its_connack(broker, clean, user, expected):
    broker.authenticating = asyncio.Event()
    sensor = await broker.dial()
    connect = sensor.connect_packet(b"sensor", will=WILL, clean=clean, user=user)
    sensor.send(connect, VALUE, Disconnect())
    await sensor.close()
    connections = broker.core.connection_set.connections
    await broker.turns(lambda: any(one.state is ConnectionState.DRAINING for one in connections))
    broker.authenticating.set()
    await sensor.gone()
    assert await received(broker) == expected


async def test_the_next_connection_waits_for_the_last_packets_of_the_one_before(broker):
    await hang_up(broker, SLOW_SUBSCRIBE, VALUE, Disconnect())
    again = await broker.dial()
    again.send(again.connect_packet(b"sensor"), VALUE._replace(payload=b"22.0"))
    for _ in range(5):  # time for a takeover
        await broker.reader.quiet()
    broker.answer.set()
    await again.next(Connack)
    await again.quiet()
    assert await received(broker) == [b"21.5", b"22.0"]


async def test_the_next_connection_waits_for_a_socket_that_the_store_has_paused(broker):
    await broker.offline_session(b"archive", b"stored")
    sensor = await broker.connect(b"sensor", will=WILL)
    channel = broker.session(b"sensor").peer.channel
    broker.core.committer.bytes_max = 100
    disk = broker.store.hang_submit()
    sensor.send(Publish(2, b"stored", 1, bytes(200)))
    await broker.turns(lambda: channel.paused)
    sensor.send(VALUE, Disconnect())
    await sensor.close()
    again = await broker.dial()
    again.send(again.connect_packet(b"sensor"))
    for _ in range(5):  # time for a takeover
        await broker.reader.quiet()
    disk.release()
    await again.next(Connack)
    assert await received(broker) == [b"21.5"]


async def test_messages_behind_a_connect_that_was_overtaken_are_counted(broker):
    slow_login = broker.authenticating = asyncio.Event()
    sensor = await broker.dial()
    unacknowledged = VALUE._replace(flags=2, packet_id=1)
    sensor.send(sensor.connect_packet(b"sensor"), VALUE, unacknowledged, VALUE, Disconnect())
    await sensor.close()
    connections = broker.core.connection_set.connections
    await broker.turns(lambda: any(one.state is ConnectionState.DRAINING for one in connections))
    broker.authenticating = None
    again = await broker.connect(b"sensor")
    slow_login.set()
    await sensor.gone()
    await again.quiet()
    assert broker.core.metrics.dropped_qos0 == 2


async def test_a_stop_waits_for_messages_that_were_read(broker):
    await hang_up(broker, SLOW_SUBSCRIBE, VALUE._replace(flags=1), Disconnect())
    asyncio.get_running_loop().call_later(0.05, broker.answer.set)
    await broker.restart()
    reader = await broker.subscriber(b"reader", (b"t/#", 0), clean=True)
    assert await reader.payloads(1) == [b"21.5"]


async def test_a_plugin_that_never_answers_is_a_counted_loss_and_no_will(broker):
    sensor = await hang_up(broker, SLOW_SUBSCRIBE, VALUE, VALUE, Disconnect())
    broker.clock.advance(ms=int(DRAIN_S * 1000))
    broker.core.connection_set.check_deadlines(broker.clock.monotonic())
    await sensor.gone()
    assert await received(broker) == []
    assert broker.core.metrics.dropped_qos0 == 2


@pytest.mark.promise("P12")
async def test_clients_that_have_hung_up_are_bounded_together(broker, monkeypatch):
    monkeypatch.setattr(unauthenticated, "BYTES_MAX", 30_000)
    for n in range(10):
        await hang_up(broker, SLOW_SUBSCRIBE, VALUE, Disconnect(), client_id=b"%d" % n)
    assert set(broker.core.registry.owners) == {b"reader", b"7", b"8", b"9"}
    assert broker.core.metrics.dropped_qos0 == 7


async def test_nothing_is_sent_to_a_client_that_has_hung_up(broker):
    await broker.offline_session(b"sensor", b"command")
    sensor = await hang_up(broker, SLOW_SUBSCRIBE, Disconnect())
    await broker.reader.deliver(b"command", b"on")
    broker.answer.set()
    await sensor.gone()
    (command,) = await (await broker.connect(b"sensor")).publishes(1)
    assert (command.payload, command.dup) == (b"on", False)
