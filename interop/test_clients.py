"""Verifies the quirks of client libraries that ``broker_ext/docs/libraries.md`` describes.

All tests but the first use a scripted broker. A test is skipped if the installed version of its
library differs from the version that the page names.
"""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import aiomqtt
import gmqtt
import paho.mqtt.client as mqtt
import pytest
from paho.mqtt.enums import CallbackAPIVersion

import broker_ext
from broker_ext.wire import (
    Connack,
    Connect,
    Decoder,
    Packet,
    Properties,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    encode,
)
from broker_ext.wire.properties import Property
from tests.support.mqtt import running
from tests.support.waiting import REPLY_TIMEOUT_S, wait_until

pytestmark = pytest.mark.thorough

PAGE: Final = (Path(broker_ext.__file__).parent / "docs" / "libraries.md").read_text()
HOST: Final = "127.0.0.1"
AGAIN_S: Final = 0.05


def library(name: str) -> pytest.MarkDecorator:
    """Skip the test if the page does not name the installed release."""
    heading = next(line for line in PAGE.splitlines() if line.startswith(f"### {name} "))
    installed = version(name)
    return pytest.mark.skipif(installed not in heading, reason=f"{name} {installed} is not there")


class Accepted:
    """The scripted broker's side of one connection."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.seen: list[Packet] = []
        self._version = 4
        self._decoder = Decoder()
        self._packets: list[Packet] = []
        sock.settimeout(REPLY_TIMEOUT_S)

    def next[P](self, kind: type[P]) -> P:
        """The next packet of a kind."""
        while True:
            while self._packets:
                packet = self._packets.pop(0)
                self.seen.append(packet)
                if isinstance(packet, Connect):
                    self._version = packet.version
                if isinstance(packet, kind):
                    return packet
            data = self.sock.recv(65_536)
            if not data:
                raise EOFError
            self._packets += self._decoder.feed(data)
            if self._decoder.is_buffering:  # behind the CONNECT
                self._packets += self._decoder.accept()

    def send(self, packet: Packet) -> None:
        self.sock.sendall(encode(packet, self._version))

    def accept(self, *, present: bool = False, properties: Properties | None = None) -> None:
        self.next(Connect)
        self.send(Connack(present, 0, properties))


type Script = Callable[[Accepted], object]


class ScriptedBroker:
    """Plays one script for each connection, in order, and closes the connection after it."""

    def __init__(self, *scripts: Script) -> None:
        self._listener = socket.create_server((HOST, 0))
        self.port: int = self._listener.getsockname()[1]
        self.connections: list[Accepted] = []
        self._thread = threading.Thread(target=self._play, args=(scripts,), daemon=True)
        self._thread.start()

    def _play(self, scripts: tuple[Script, ...]) -> None:
        with self._listener:
            for script in scripts:
                connection = Accepted(self._listener.accept()[0])
                self.connections.append(connection)
                with connection.sock, contextlib.suppress(EOFError, OSError):
                    script(connection)

    def over(self, within_s: float = REPLY_TIMEOUT_S) -> bool:
        """Wait for all scripts to finish, and return whether they did."""
        self._thread.join(within_s)
        return not self._thread.is_alive()


def loses_pubcomp(connection: Accepted) -> None:
    connection.accept()
    connection.send(Pubrec(connection.next(Publish).packet_id))
    connection.next(Pubrel)


def finishes(connection: Accepted) -> None:
    connection.accept(present=True)
    packet = connection.next(object)
    if isinstance(packet, Publish):
        connection.send(Pubrec(packet.packet_id))
        connection.next(Pubrel)


def leaves_after_pubrec(connection: Accepted) -> None:
    connection.accept()
    connection.send(Publish(4, b"t", 7, b"once"))
    connection.next(Pubrec)


def releases(connection: Accepted) -> None:
    connection.accept(present=True)
    connection.send(Pubrel(7))
    connection.next(Pubcomp)


def sends_again(connection: Accepted) -> None:
    connection.accept(present=True)
    connection.send(Publish(12, b"t", 7, b"once"))
    connection.next(Pubrec)
    connection.send(Pubrel(7))
    connection.next(Pubcomp)


def expects_puback(connection: Accepted) -> None:
    connection.accept()
    connection.send(Publish(2, b"t", 7, b"m"))
    connection.next(Puback)


def paho(port: int, *, clean: bool = False) -> mqtt.Client:
    client = mqtt.Client(CallbackAPIVersion.VERSION2, "device", clean_session=clean)
    client.reconnect_delay_set(AGAIN_S, AGAIN_S)  # type: ignore[arg-type] # it takes a float
    client.connect(HOST, port)
    client.loop_start()
    return client


# ------------------------------------------------------------------------------------- all


async def test_a_restarted_publisher_may_reuse_a_packet_id_that_is_in_flight() -> None:
    async with running() as broker:
        listener = await broker.subscriber(b"listener", (b"t", 2))
        for clean, payload, arrive in (
            (False, b"first", [b"first"]),  # the broker cannot tell this from a retransmission
            (False, b"second", [b"first", b"second"]),
            (True, b"first", [b"first", b"first"]),
        ):
            before = await broker.connect(b"device")
            before.publish(b"t", b"first", 2, packet_id=1)
            await before.next(Pubrec)
            await before.cut()
            client = paho(broker.port, clean=clean)
            told = client.publish("t", payload, 2)
            await asyncio.to_thread(told.wait_for_publish, REPLY_TIMEOUT_S)
            assert told.is_published()
            client.disconnect()
            client.loop_stop()
            got = [packet for packet in await listener.until_ping() if isinstance(packet, Publish)]
            assert [packet.payload for packet in got] == arrive
            for packet in got:
                listener.send(Pubrec(packet.packet_id))
                await listener.next(Pubrel)
                listener.send(Pubcomp(packet.packet_id))


# ----------------------------------------------------------------------------------- paho


@library("paho-mqtt")
@pytest.mark.parametrize("attempts_fail", [False, True])
def test_paho_repeats_a_released_qos_2_publish_after_a_failed_reconnect(
    attempts_fail: bool,
) -> None:
    fails: tuple[Script, ...] = (lambda _: None,) if attempts_fail else ()
    broker = ScriptedBroker(loses_pubcomp, *fails, finishes)
    client = paho(broker.port)
    client.publish("t", b"m", 2)
    assert broker.over()
    client.disconnect()
    client.loop_stop()
    again = [packet for packet in broker.connections[-1].seen if isinstance(packet, Publish)]
    assert [(packet.packet_id, packet.dup) for packet in again] == [(1, False)] * attempts_fail


@library("paho-mqtt")
def test_paho_sends_more_than_the_receive_maximum() -> None:
    def counts(connection: Accepted) -> None:
        connection.accept(properties=Properties(((Property.RECEIVE_MAXIMUM, 5),)))
        for _ in range(20):
            connection.next(Publish)

    broker = ScriptedBroker(counts)
    client = mqtt.Client(CallbackAPIVersion.VERSION2, "device", protocol=mqtt.MQTTv5)
    client.on_connect = lambda *_: [client.publish("t", b"m", 1) for _ in range(30)]
    client.connect(HOST, broker.port)
    client.loop_start()
    assert broker.over()
    client.loop_stop()
    assert len(broker.connections[0].seen) == 1 + 20


@library("paho-mqtt")
def test_paho_acknowledges_after_on_message() -> None:
    broker = ScriptedBroker(expects_puback)
    client = mqtt.Client(CallbackAPIVersion.VERSION2, "device")
    handled = threading.Event()
    client.on_message = lambda *_: handled.wait(REPLY_TIMEOUT_S)
    client.connect(HOST, broker.port)
    client.loop_start()
    assert not broker.over(within_s=0.3)
    handled.set()
    assert broker.over()
    client.loop_stop()


# -------------------------------------------------------------------------------- aiomqtt


async def listen(
    port: int, got: list[bytes], *, anew: bool, handled: asyncio.Event, timeout_s: float
) -> None:
    """Reconnect forever, as aiomqtt's manual shows. ``anew`` creates a new Client each time."""
    client: aiomqtt.Client | None = None
    while True:
        if client is None or anew:
            client = aiomqtt.Client(
                HOST, port, identifier="device", clean_session=False, timeout=timeout_s
            )
        with contextlib.suppress(aiomqtt.MqttError):
            async with client:
                async for message in client.messages:
                    await handled.wait()
                    got.append(bytes(message.payload))
        await asyncio.sleep(AGAIN_S)


async def aiomqtt_gets(
    *scripts: Script,
    anew: bool,
    is_handled: bool = True,
    timeout_s: float = REPLY_TIMEOUT_S,
    within_s: float = REPLY_TIMEOUT_S,
) -> list[bytes] | None:
    """Return the payloads that aiomqtt receives, or None if the scripts do not finish."""
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)  # of aiomqtt's callbacks
    broker = ScriptedBroker(*scripts)
    got: list[bytes] = []
    handled = asyncio.Event()
    if is_handled:
        handled.set()
    device = asyncio.ensure_future(
        listen(broker.port, got, anew=anew, handled=handled, timeout_s=timeout_s)
    )
    is_over = await asyncio.to_thread(broker.over, within_s)
    await asyncio.sleep(AGAIN_S)
    device.cancel()
    await asyncio.wait([device])
    return got if is_over else None


@library("aiomqtt")
async def test_aiomqtt_acknowledges_before_the_program_has_the_message() -> None:
    assert await aiomqtt_gets(expects_puback, anew=True, is_handled=False) == []


@library("aiomqtt")
async def test_a_new_client_of_aiomqtt_forgets_a_qos_2_message() -> None:
    got = await aiomqtt_gets(leaves_after_pubrec, releases, anew=True)
    assert not got, "or it waits for ever: see the test of a reused client"


def closes_at_once(_connection: Accepted) -> None:
    pass


@library("aiomqtt")
@pytest.mark.campaign
async def test_a_reused_aiomqtt_client_can_hang_while_reconnecting(monkeypatch) -> None:
    """The hang needs the broker to close the connection before aiomqtt checks it."""
    connect = aiomqtt.Client._client_connect

    def connect_in_a_slow_thread(client: aiomqtt.Client) -> None:
        is_reconnecting = client._connected.done()
        connect(client)
        if is_reconnecting:
            wait_until(lambda: client._client.socket() is None)

    monkeypatch.setattr(aiomqtt.Client, "_client_connect", connect_in_a_slow_thread)
    scripts = (Accepted.accept, closes_at_once, Accepted.accept)
    assert await aiomqtt_gets(*scripts, anew=False, within_s=5) is None


@library("aiomqtt")
async def test_a_new_aiomqtt_client_reconnects_after_an_early_close() -> None:
    assert await aiomqtt_gets(closes_at_once, Accepted.accept, anew=True, timeout_s=1) == []


# ---------------------------------------------------------------------------------- gmqtt


async def gmqtt_client(port: int, on_message: Any, **options: Any) -> Any:
    client = gmqtt.Client("device", clean_session=False, **options)
    client.set_config({"reconnect_retries": -1, "reconnect_delay": AGAIN_S})
    client.on_message = on_message
    await client.connect(HOST, port)
    return client


@library("gmqtt")
async def test_gmqtt_hands_a_qos_2_message_over_twice() -> None:
    broker = ScriptedBroker(leaves_after_pubrec, sends_again)
    got: list[bytes] = []

    async def on_message(_client: Any, _topic: str, payload: bytes, *_: Any) -> int:
        got.append(payload)
        return 0

    client = await gmqtt_client(broker.port, on_message)
    assert await asyncio.to_thread(broker.over)
    await client.disconnect()
    assert got == [b"once", b"once"]


@library("gmqtt")
@pytest.mark.parametrize("optimistic", [False, True])
async def test_gmqtt_acknowledges_early_only_with_optimistic_acknowledgement(
    optimistic: bool,
) -> None:
    broker = ScriptedBroker(expects_puback)
    handled = asyncio.Event()

    async def on_message(*_: Any) -> int:
        await handled.wait()
        return 0

    client = await gmqtt_client(broker.port, on_message, optimistic_acknowledgement=optimistic)
    is_over = await asyncio.to_thread(broker.over, REPLY_TIMEOUT_S if optimistic else 0.3)
    assert is_over == optimistic
    handled.set()
    assert await asyncio.to_thread(broker.over)
    await client.disconnect()


@library("gmqtt")
async def test_gmqtt_raises_where_the_receive_maximum_is_reached() -> None:
    def counts(connection: Accepted) -> None:
        connection.accept(properties=Properties(((Property.RECEIVE_MAXIMUM, 5),)))
        connection.next(Connect)  # until the client leaves

    broker = ScriptedBroker(counts)
    client = await gmqtt_client(broker.port, lambda *_: 0)
    for _ in range(4):  # one less than the Receive Maximum
        client.publish("t", b"m", qos=1)
    with pytest.raises(OverflowError):
        client.publish("t", b"m", qos=1)
    await client.disconnect()
    assert await asyncio.to_thread(broker.over)
