"""A wait for a turn costs a client neither its messages nor its connection."""

import asyncio
import os
import socket

import pytest

from broker_ext.connections.close_reasons import KEEP_ALIVE, TOKEN_EXPIRED
from broker_ext.connections.reading import FAIR_BYTES_FIRST
from broker_ext.connections.timeouts import DRAIN_S
from broker_ext.system.sockets import has_peer_closed
from broker_ext.wire import (
    DISCONNECT,
    PINGREQ,
    Connect,
    Disconnect,
    Pingresp,
    Puback,
    Publish,
    Pubrec,
    Reason,
    encode,
)
from tests.support.clock import pass_time
from tests.support.mqtt import running, will
from tests.support.turns import turns_withheld
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

READING = encode(Publish(0, b"a", 0, bytes(500)))
BURST_READINGS = 2 * FAIR_BYTES_FIRST // len(READING)
BURST = READING * BURST_READINGS


async def begin_burst(broker, name, data=BURST, **options):
    """Return a client that has had its first turn, and the broker's side of its connection."""
    client = await broker.connect(name, will=will(b"wills"), **options)
    connection = broker.session(name).peer
    client.send_bytes(data)
    await until(lambda: connection.published)
    return client, connection


@pytest.mark.linux("only Linux enlarges a receive buffer")
async def test_a_script_that_closes_during_its_wait_loses_nothing_to_a_command():
    async with running() as broker:
        await broker.offline_session(b"script", b"commands")
        backend = await broker.connect(b"backend")
        with turns_withheld(broker):
            script, connection = await begin_burst(broker, b"script", READING * 1200 + DISCONNECT)
            await script.close()
            await until(
                lambda: has_peer_closed(connection.socket.get_extra_info("socket").fileno())
            )
            await backend.deliver(b"commands", b"causes a reset")
        await script.gone()
        assert connection.published == 1200
        assert not connection.ended.publish_will


@pytest.mark.linux("only Linux enlarges a receive buffer")
async def test_a_takeover_can_enlarge_the_buffer_further_to_see_that_the_script_has_left():
    async with running() as broker:
        with turns_withheld(broker):
            _, connection = await begin_burst(broker, b"script")
            sock = connection.socket.get_extra_info("socket")
            size = sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
            await connection.finish_burst(connected_s=0, left_s=0)
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) > 2 * size


async def test_a_takeover_gives_a_burst_without_a_fin_most_of_its_timeout():
    async with running(takeover_timeout_s=1) as broker:
        with turns_withheld(broker):
            _, connection = await begin_burst(broker, b"script")
            is_late = asyncio.Event()
            asyncio.get_running_loop().call_later(0.8, is_late.set)
            await connection.drained()
            assert is_late.is_set()


async def test_only_a_limited_number_of_open_sockets_get_a_large_buffer(monkeypatch):
    enlarged = set()
    monkeypatch.setattr("broker_ext.connections.reading.ENLARGED_MAX", 2)
    monkeypatch.setattr(
        "broker_ext.connections.reading.enlarge_receive_buffer",
        lambda sock, _: enlarged.add("{}:{}".format(*sock.getpeername())),
    )
    async with running() as broker:
        with turns_withheld(broker):
            await begin_burst(broker, b"slow-read", READING * 10)
            clients = [(await begin_burst(broker, name))[0] for name in (b"1", b"2", b"3")]
        assert enlarged == {one._name for one in clients[:2]}
        await clients[0].disconnect()
        with turns_withheld(broker):
            later, _ = await begin_burst(broker, b"later")
        assert later._name in enlarged


@pytest.mark.main_path
async def test_keep_alive_expires_only_after_the_wait(monkeypatch):
    monkeypatch.setattr("broker_ext.connections.turns.BURST_GAP_S", 0)
    async with running() as broker:
        with turns_withheld(broker):
            _, connection = await begin_burst(broker, b"device", keep_alive=2)
            pass_time(broker, 20)
            assert connection.ended is None
        await until(lambda: connection.published == BURST_READINGS)
        pass_time(broker, 5)
        assert connection.ended is KEEP_ALIVE


async def test_keep_alive_does_not_expire_with_a_ping_that_a_long_iteration_leaves_unread():
    async with running() as broker:
        device = await broker.connect(b"device", keep_alive=2)
        connection = broker.session(b"device").peer
        os.write(device._writer.get_extra_info("socket").fileno(), PINGREQ)
        pass_time(broker, 20)
        await device.next(Pingresp)
        pass_time(broker, 5)
        assert connection.ended is KEEP_ALIVE


async def test_the_last_packets_of_a_client_that_has_left_outlast_the_wait(monkeypatch):
    monkeypatch.setattr("broker_ext.connections.turns.OVERRUN_S", 0)
    burst = encode(Publish(0, b"a", 0, b"")) * 100
    async with running() as broker:
        with turns_withheld(broker):
            device, connection = await begin_burst(broker, b"device", burst)
            await device.close()
            await until(lambda: connection.has_hung_up)
            pass_time(broker, 2 * int(DRAIN_S))
        await device.gone()
        assert connection.published == 100


async def test_the_wait_does_not_extend_a_token():
    async with running() as broker:
        with turns_withheld(broker):
            _, connection = await begin_burst(broker, b"device", keep_alive=2)
            connection.token_expires_ms = broker.clock.wall_ms() + 10_000
            pass_time(broker, 11)
            assert connection.ended is TOKEN_EXPIRED


async def test_the_wait_does_not_extend_the_time_for_a_login():
    async with running(connect_timeout_s=5) as broker:
        with turns_withheld(broker):
            stranger = await broker.dial()
            stranger.send_bytes(encode(Connect(4, b"x" * 30_000))[:-1])
            (connection,) = await until(lambda: broker.core.connection_set.connections)
            await until(lambda: connection.turn.is_held_back)
            pass_time(broker, 6)
            assert connection.ended is not None


async def burst_beyond_the_receive_maximum(broker, monkeypatch, qos):
    """Publish as MQTT.js does, in a read that takes too long."""
    monkeypatch.setattr("broker_ext.connections.turns.OVERRUN_S", 0)
    script = await broker.connect(b"script", version=5, clean=True)
    script.send(*(Publish(qos << 1, b"a", number, b"") for number in range(1, 101)))
    return script


async def test_postponed_messages_do_not_exceed_the_receive_maximum(monkeypatch):
    async with running(receive_maximum=20) as broker:
        script = await burst_beyond_the_receive_maximum(broker, monkeypatch, qos=1)
        for number in range(1, 101):
            assert (await script.next(Puback)).packet_id == number


async def test_postponed_qos2_messages_count_once_they_are_handled(monkeypatch):
    async with running(receive_maximum=20) as broker:
        script = await burst_beyond_the_receive_maximum(broker, monkeypatch, qos=2)
        for _ in range(20):
            await script.next(Pubrec)
        assert (await script.next(Disconnect)).reason == Reason.RECEIVE_MAXIMUM_EXCEEDED
