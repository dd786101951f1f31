"""Clients with the protocol levels 0x83 and 0x84, as Mosquitto's bridges use by default."""

import pytest

from broker_ext.wire import Connack, Connect, Decoder, Puback, encode
from tests.support.mqtt import running, will


async def bridge_of(broker, version):
    bridge = await broker.dial()
    bridge.send(Connect(version, b"bridge", clean_start=False, is_bridge=True))
    assert (await bridge.next(Connack)).reason == 0
    return bridge


@pytest.mark.parametrize(("version", "head"), [(3, b"MQIsdp\x83"), (4, b"MQTT\x84")])
def test_the_bridge_protocol_level_is_the_version_with_the_high_bit_set(version, head):
    connect = Connect(version, b"bridge", is_bridge=True)
    assert head in encode(connect)
    assert Decoder().feed(encode(connect)) == [connect]


@pytest.mark.parametrize("version", [3, 4])
async def test_a_bridge_gets_no_echo_and_retain_as_published_also_from_its_backlog(version):
    async with running() as broker:
        bridge = await bridge_of(broker, version)
        assert await bridge.subscribe(b"t/#", b"$share/g/s") == b"\1\1"
        local = await broker.connect(b"local", clean=True)
        local.publish(b"t/live", b"1", retain=True)
        await local.next(Puback)
        assert [one.retain for one in await bridge.publishes(1)] == [True]
        await bridge.deliver(b"t/own", b"echo")
        await bridge.quiet()
        await bridge.disconnect()
        local.publish(b"t/queued", b"2", retain=True)
        await local.next(Puback)
        await local.deliver(b"t/queued", b"3")
        await broker.restart()
        bridge = await bridge_of(broker, version)
        backlog = [(one.payload, one.retain) for one in await bridge.publishes(2)]
        assert backlog == [(b"2", True), (b"3", False)]


async def test_an_mqtt_5_bridge_is_not_refused_for_its_notification_will():
    async with running() as broker:
        bridge = await broker.dial()
        state = will(b"$SYS/broker/connection/edge/state", b"0")
        assert (await bridge.connect(b"edge", version=5, will=state)).reason == 0


def test_only_a_server_may_answer_a_publish_with_packet_too_large():
    answer = b"\x40\x03\x00\x07\x95"
    assert Decoder(server=False, version=5).feed(answer) == [Puback(7, 0x95)]
    assert Decoder(version=5).feed(answer) == []
