"""TCP, TLS, WebSocket and the streams of another server behave alike."""

import asyncio
import base64
import logging
import socket
import struct
import uuid

import paho.mqtt.client as mqtt
import pytest
from websockets.frames import Opcode

from broker_ext.connections.channel import Pause
from broker_ext.listeners import websocket
from broker_ext.wire import Disconnect, Puback, Publish, encode
from tests.broker_ext.listeners.transports import KINDS, connection_of
from tests.support.mqtt import will
from tests.support.waiting import REPLY_TIMEOUT_S, until

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("sizes", [[400_000, 5], [30_000] * 30], ids=["behind", "burst"])
async def test_a_client_that_reads_gets_a_burst_of_qos_0(serving, kind, sizes):
    async with serving(kind, clean=True) as (broker, device):
        await device.subscribe((b"a", 0))
        for size in sizes:  # all in one turn of the loop
            await broker.context.broadcast_message("a", bytes(size), 0)
        assert broker.core.metrics.dropped_qos0 == 0
        assert list(map(len, await device.payloads(len(sizes)))) == sizes


@pytest.mark.main_path
@pytest.mark.promise("P12")
@pytest.mark.parametrize("kind", KINDS)
async def test_qos_0_dropped_for_a_slow_reader_is_counted_exactly(serving, kind):
    async with serving(kind, {"max_queued_bytes": 1 << 20}, clean=True) as (broker, device):
        await device.subscribe((b"a", 0))
        for _ in range(100):
            await broker.context.broadcast_message("a", bytes(300_000), 0)
        dropped = broker.core.metrics.dropped_qos0
        assert dropped > 50
        await device.publishes(100 - dropped)
        await device.quiet()


@pytest.mark.parametrize("kind", KINDS)
async def test_the_announced_packet_size_is_the_limit(serving, kind):
    async with serving(kind, {"max_packet_bytes": 2 << 20}, version=5) as (_, device):
        await device.deliver(b"a", bytes((2 << 20) - 20))
        device.publish(b"a", bytes(2 << 20))
        assert (await device.next(Disconnect)).reason == 0x95


@pytest.mark.parametrize("kind", KINDS)
async def test_a_publish_and_disconnect_right_before_the_close_are_handled(serving, kind):
    async with serving(kind, will=will(b"a")) as (broker, device):
        reader = await broker.subscriber(b"reader", (b"a", 0), clean=True)
        device.send_subscribe(b"commands")
        device.send(Publish(0, b"a", 0, b"value"), Disconnect())
        await device.close()
        await broker.left(b"device")
        await broker.core.wills.settle()
        assert [one.payload for one in await reader.until_ping()] == [b"value"]


@pytest.mark.parametrize("kind", ["tcp", "tls", "ws", "wss"])
async def test_a_tcp_reset_during_a_write_does_not_discard_received_packets(serving, kind):
    """A client that closes with unread deliveries resets the connection."""
    async with serving(kind, will=will(b"a"), clean=True) as (broker, device):
        reader = await broker.subscriber(b"reader", (b"a", 0), clean=True)
        await device.subscribe((b"commands", 0))
        connection_of(broker).channel.pause(Pause.STORE)  # so that the write comes first
        device.send(Publish(0, b"a", 0, b"value"), Disconnect())
        await reader.quiet()
        no_linger = socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
        device._writer.get_extra_info("socket").setsockopt(*no_linger)
        device.abort()
        await asyncio.sleep(0.01)
        await broker.context.broadcast_message("commands", b"x", 0)
        await broker.left(b"device")
        await broker.core.wills.settle()
        assert [one.payload for one in await reader.until_ping()] == [b"value"]


@pytest.mark.parametrize("kind", KINDS)
async def test_reading_resumes_when_the_last_pause_reason_ends(serving, kind):
    async with serving(kind) as (broker, device):
        connection = connection_of(broker)
        connection.channel.pause(Pause.STORE)
        connection.channel.pause(Pause.COMMIT)
        number = device.publish(b"a")
        connection.channel.resume(Pause.COMMIT)
        await (await broker.connect(b"other")).quiet()
        assert connection.published == 0
        connection.channel.resume(Pause.STORE)
        assert await device.next(Puback) == Puback(number)


@pytest.mark.parametrize("kind", ["tcp", "tls", "ws", "wss"])
async def test_a_half_close_publishes_the_will_despite_unsent_data(serving, kind):
    async with serving(kind, will=will(b"w"), clean=True) as (broker, device):
        reader = await broker.subscriber(b"reader", (b"w", 0), clean=True)
        await device.subscribe((b"a", 0))
        device._writer.transport.pause_reading()
        await broker.context.broadcast_message("a", bytes(15 << 20), 0)
        with device._writer.get_extra_info("socket").dup() as same:
            same.shutdown(socket.SHUT_WR)
        assert await reader.payloads(1) == [b"gone"]


async def test_a_damaged_tls_record_closes_the_connection_after_the_valid_records(serving):
    async with serving("tls", will=will(b"a", qos=0)) as (broker, device):
        reader = await broker.subscriber(b"reader", (b"a", 0), clean=True)
        device.publish(b"a", b"value", 0)
        with device._writer.get_extra_info("socket").dup() as same:
            same.send(b"\x17\x03\x03\x00\x20" + bytes(32))
        assert await reader.payloads(2) == [b"value", b"gone"]


async def test_paho_stays_connected_through_the_heartbeats_of_a_websocket(serving, monkeypatch):
    monkeypatch.setattr(websocket, "HEARTBEAT_S", 0.005)

    def idle_and_publish(port):
        client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "idle", transport="websockets")
        client.connect("127.0.0.1", port)
        for _ in range(20):  # each turn reads one frame
            assert client.loop(REPLY_TIMEOUT_S) == mqtt.MQTT_ERR_SUCCESS
        sent = client.publish("a", "still there", qos=1)
        while not sent.is_published():
            assert client.loop(REPLY_TIMEOUT_S) == mqtt.MQTT_ERR_SUCCESS
        client.disconnect()

    async with serving("ws") as (_, device):
        await asyncio.to_thread(
            idle_and_publish, device._writer.writer.get_extra_info("peername")[1]
        )


async def test_a_websocket_gets_a_pong_only_after_a_whole_period_of_silence(serving, monkeypatch):
    period_s = 0.2
    monkeypatch.setattr(websocket, "HEARTBEAT_S", period_s)
    async with serving("ws") as (_, device):
        framed, now = device._writer, asyncio.get_running_loop().time

        async def read_until(opcode):
            while not any(one.opcode is opcode for one in framed.protocol.events_received()):
                framed.protocol.receive_data(await framed.reader.read(100))

        await read_until(Opcode.PONG)
        await asyncio.sleep(period_s / 2)
        published_s = now()
        device.publish(b"a")
        await read_until(Opcode.BINARY)
        await read_until(Opcode.PONG)
        assert now() - published_s > 0.9 * period_s


@pytest.mark.main_path
@pytest.mark.parametrize(
    ("key", "opcode"),
    [(str(uuid.UUID(int=7, version=4))[:16], Opcode.BINARY), ("0123456789abcdef", Opcode.PONG)],
    ids=["Paho for Java", "other"],
)
async def test_paho_for_java_gets_an_empty_frame_instead_of_a_pong(
    serving, monkeypatch, key, opcode
):
    monkeypatch.setattr(websocket, "HEARTBEAT_S", 0.05)
    encoded = base64.b64encode(key.encode()).decode()
    monkeypatch.setattr("websockets.client.generate_key", lambda: encoded)
    async with serving("ws") as (_, device):
        framed = device._writer
        while not (frames := framed.protocol.events_received()):
            framed.protocol.receive_data(await framed.reader.read(100))
        assert (frames[0].opcode, frames[0].data) == (opcode, b"")


async def test_a_websocket_message_may_come_in_fragments(serving):
    async with serving("ws") as (_, device):
        device._writer.write(b"\x32\x05\x00", fin=False)
        device._writer.write(b"", Opcode.PING)
        device._writer.write(b"\x01a\x00\x07", Opcode.CONT)
        assert await device.next(Puback) == Puback(7)


@pytest.mark.promise("P13")
async def test_websocket_frames_are_not_logged(serving, caplog):
    caplog.set_level(logging.INFO, "websockets.client")
    caplog.set_level(logging.DEBUG)
    async with serving("ws") as (_, device):
        await device.deliver(b"a", b"secret")
    assert b"secret".hex(" ") not in caplog.text


@pytest.mark.promise("P12")
@pytest.mark.parametrize("kind", KINDS)
async def test_a_large_payload_is_written_as_the_socket_drains(serving, kind):
    async with serving(kind, clean=True) as (broker, device):
        await device.subscribe((b"a", 0))
        firmware = bytes(range(251)) * 30_000
        await broker.context.broadcast_message("a", firmware, 0)
        assert len(connection_of(broker).channel._large.rest) > 1_000_000
        await broker.context.broadcast_message("a", b"behind", 0)
        assert await device.payloads(2) == [firmware, b"behind"]


async def test_an_idle_websocket_keeps_no_frame(serving):
    async with serving("ws", clean=True) as (broker, device):
        await device.deliver(b"a", bytes(100_000))
        parser = connection_of(broker).transport._protocol.parser
        while parser.gi_code.co_name != "parse" or "frame" not in parser.gi_frame.f_locals:
            parser = parser.gi_yieldfrom
        assert not parser.gi_frame.f_locals["frame"].data


@pytest.mark.promise("P12")
@pytest.mark.parametrize("kind", KINDS)
async def test_a_large_packet_does_not_wait_for_a_slow_upload(serving, kind):
    async with serving(kind, {"commit_bytes_max": 200_000}) as (broker, device):
        other = await broker.connect(b"other")
        data = encode(Publish(2, b"a", 1, bytes(2_000_000), None))
        for client in other, device:
            client.send_bytes(data[:-1])
        await until(lambda: broker.core.connection_set.spool.files == 2)
        for client in device, other:
            client.send_bytes(data[-1:])
            assert await client.next(Puback) == Puback(1)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_spooled_qos0_upload_survives_the_close_of_its_socket(serving, kind):
    async with serving(kind, {"commit_bytes_max": 65_536}) as (broker, device):
        connection, spool = connection_of(broker), broker.core.connection_set.spool
        backend = await broker.connect(b"backend")
        await backend.subscribe((b"picture", 0))
        picture = bytes(range(251)) * 4000
        async with spool.load_slot(len(picture)):
            device.send(Publish(0, b"picture", 0, picture, None), Disconnect())
            await until(lambda: connection.inbound.inbox)
            device.abort()
            await until(lambda: connection.has_hung_up)
        assert await backend.payloads(1) == [picture]
