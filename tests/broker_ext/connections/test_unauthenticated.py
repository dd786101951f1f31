"""Memory limits for clients that are not yet authenticated, or that never read their socket."""

import asyncio
import socket
from typing import Any

import pytest

from broker_ext.connections import channel, unauthenticated
from broker_ext.connections.channel import UNREAD_S
from broker_ext.connections.handshake import BUFFERED_BYTES_MAX
from broker_ext.wire import (
    Auth,
    Connack,
    Disconnect,
    Pingreq,
    Pingresp,
    Properties,
    Puback,
    Publish,
    Suback,
    encode,
)
from broker_ext.wire.properties import PROPERTIES_MAX, Property
from tests.support.mqtt import Broker, Client, running, will

CHUNK_BYTES = 256 << 10
"""The most that asyncio reads from a socket in one call."""


def user_properties(number: int) -> Properties:
    return Properties(((Property.USER_PROPERTY, (b"", b"")),) * number)


async def refused(broker: Broker, **options: Any) -> int:
    """Return the reason code for a CONNECT that is refused before authentication."""
    broker.authenticating = asyncio.Event()  # authentication would block forever
    client = await broker.dial()
    connack = await client.connect(b"c", version=5, **options)
    await client.closed()
    broker.authenticating = None
    return connack.reason


# ----------------------------------------------------------------------------- a CONNECT


async def test_0x95_a_connect_over_max_connect_bytes_is_refused() -> None:
    async with running(max_connect_bytes=4096) as broker:
        large = will(b"t", bytes(4096))
        assert await refused(broker, will=large) == 0x95
        older = await broker.dial()
        older.send(older.connect_packet(b"c", will=large))
        await older.closed()
        client = await broker.connect(b"c", will=will(b"t", bytes(4000)), version=5)
        await client.deliver(b"t", bytes(10_000))


async def test_the_largest_will_fits_the_default_connect_limit(broker: Broker) -> None:
    largest = will(b"t", bytes(65_535))
    await broker.connect(b"c", version=5, will=largest, password=bytes(10_000), user=b"u")


async def test_a_connect_with_too_many_properties_is_refused(broker: Broker) -> None:
    assert await refused(broker, properties=user_properties(PROPERTIES_MAX)) == 0x97
    broker.authenticating = None
    # the helper adds Session Expiry Interval
    await broker.connect(b"c", version=5, properties=user_properties(PROPERTIES_MAX - 1))


# -------------------------------------------------------------------- packets after a CONNECT


async def test_bytes_sent_before_authentication_are_buffered_only_up_to_a_limit(
    broker: Broker,
) -> None:
    broker.authenticating = asyncio.Event()
    client = await broker.dial()
    client.send(client.connect_packet(b"c"))
    ping = encode(Pingreq(), 4)
    client.send_bytes(ping * 5_000_000)
    (peer,) = await connections(broker, 1)
    await broker.turns(lambda: peer.channel.paused)
    assert peer.decoder.pending_bytes <= BUFFERED_BYTES_MAX + CHUNK_BYTES
    assert peer.inbound is None
    peer.transport.abort()
    await client.gone()
    broker.authenticating.set()


async def test_packets_sent_before_connack_are_handled_in_order(broker: Broker) -> None:
    broker.authenticating = asyncio.Event()
    client = await broker.dial()
    client.send(client.connect_packet(b"c", clean=True))
    client.send_subscribe((b"a", 0))
    for n in range(1000):
        client.publish(b"a", b"%03d" % n + bytes(1000), 0)
    (peer,) = await connections(broker, 1)
    await broker.turns(lambda: peer.channel.paused)
    broker.authenticating.set()
    await client.next(Connack)
    await client.next(Suback)
    got = await client.publishes(1000)
    assert [packet.payload[:3] for packet in got] == [b"%03d" % n for n in range(1000)]


async def connections(broker: Broker, number: int) -> list[Any]:
    await broker.turns(lambda: len(broker.core.connection_set.connections) == number)
    return list(broker.core.connection_set.connections)


async def test_unauthenticated_connections_share_one_memory_limit(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unauthenticated, "BYTES_MAX", 1 << 20)
    unfinished = encode((await broker.dial()).connect_packet(b"c", will=will(b"t", bytes(60_000))))
    flood = [await broker.dial() for _ in range(40)]
    for client in flood:
        client.send_bytes(unfinished[:-1])
        held = broker.core.connection_set.unauthenticated
        await broker.turns(lambda: client._name in broker.hooks_by_name)  # noqa: B023 - awaited here
        assert held._bytes <= 1 << 20
    honest = await broker.dial()
    packet = encode(honest.connect_packet(b"honest"))
    honest.send_bytes(packet[:5])
    for client in flood[:5]:
        await client.closed()  # they have waited longest
    honest.send_bytes(packet[5:])
    await honest.next(Connack)
    last = flood[-1]
    last.send_bytes(unfinished[-1:])
    assert (await last.next(Connack)).reason == 0
    for client in flood:
        client.abort()
    await broker.turns(lambda: len(broker.core.connection_set.connections) == 2)
    assert held._bytes == 0


async def test_0x89_the_oldest_pending_login_is_refused_at_the_memory_limit(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unauthenticated, "BYTES_MAX", 10_000)
    broker.authenticating = asyncio.Event()
    first, second = await broker.dial(), await broker.dial()
    for client in (first, second):
        client.reads(5)
        client.send(client.connect_packet(b"c", version=5))
        client.publish(b"t", bytes(6000), 0)
    assert (await first.next(Connack)).reason == 0x89
    broker.authenticating.set()
    assert (await second.next(Connack)).reason == 0


@pytest.mark.parametrize("method", [None, b"riddle"])
async def test_0x82_an_auth_sent_together_with_the_connect_is_refused(
    broker: Broker, method: bytes | None
) -> None:
    client = await broker.dial()
    client.reads(5)
    pairs = ((Property.AUTHENTICATION_METHOD, b"riddle"),)
    asked = Properties(pairs) if method else None
    packet = client.connect_packet(b"c", version=5, properties=asked)
    client.send(packet, Auth(0x18, Properties(pairs)))
    if method:
        assert (await client.next(Connack)).reason == 0x82
    else:
        await client.next(Connack)
        assert (await client.next(Disconnect)).reason == 0x82
    await client.closed()


# ------------------------------------------------------------------- clients that do not read


BUFFER_BYTES = 8192


@pytest.fixture
def _small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the limit on buffered answers, so that a test need not send millions of packets."""
    monkeypatch.setattr(channel, "ANSWERS_BYTES_MAX", BUFFER_BYTES)


async def ping_without_reading(broker: Broker, client: Client) -> tuple[Any, int]:
    """Send PINGREQs without reading, until the broker pauses the connection.

    Return the connection and the number of PINGREQs.
    """
    peer: Any = broker.session(b"c").peer
    peer.transport.set_write_buffer_limits(high=BUFFER_BYTES)
    for transport, option in (
        (client._writer.transport, socket.SO_RCVBUF),
        (peer.transport, socket.SO_SNDBUF),
    ):
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, option, 4096)
    client._writer.transport.pause_reading()  # type: ignore[attr-defined]
    sent = 0
    while not peer.channel.paused:
        if not client._writer.transport.get_write_buffer_size():
            client.send_bytes(encode(Pingreq(), 4) * 10_000)
            sent += 10_000
        await asyncio.sleep(0)
    return peer, sent


@pytest.mark.usefixtures("_small")
async def test_a_client_that_never_reads_is_paused_and_then_disconnected(
    broker: Broker,
) -> None:
    client = await broker.connect(b"c", clean=True)
    peer, _ = await ping_without_reading(broker, client)
    assert peer.transport.get_write_buffer_size() < 2 * BUFFER_BYTES + CHUNK_BYTES
    broker.core._look_for_silence()
    broker.clock.advance(ms=int(UNREAD_S * 1000) - 1)
    broker.core._look_for_silence()
    assert peer.ended is None
    broker.clock.advance(ms=1)
    broker.core._look_for_silence()
    await client.gone()
    assert broker.ends == [(b"c", "answers not read")]


@pytest.mark.thorough
@pytest.mark.usefixtures("_small")
async def test_a_client_that_reads_its_answers_late_gets_them_all(broker: Broker) -> None:
    client = await broker.connect(b"c", clean=True)
    peer, sent = await ping_without_reading(broker, client)
    client._writer.transport.resume_reading()  # type: ignore[attr-defined]
    for _ in range(sent):
        await client.next(Pingresp)
    assert not peer.channel.paused
    await client.quiet()


@pytest.mark.usefixtures("_small")
async def test_answers_that_wait_for_a_commit_are_bounded(broker: Broker) -> None:
    await broker.offline_session(b"s", b"stored")
    client = await broker.connect(b"c", clean=True)
    gate = broker.store.hang_submit()
    client.publish(b"stored", b"")
    await gate.reached.wait()
    peer: Any = broker.session(b"c").peer
    sent = 0
    answered = encode(Publish(2, b"nobody", 1, b""), 4) * 10_000
    while not peer.channel.paused:
        if not client._writer.transport.get_write_buffer_size():
            client.send_bytes(answered)
            sent += 10_000
        await asyncio.sleep(0)
    assert sum(len(data) for _, data in peer.channel.uncommitted) < 2 * BUFFER_BYTES + CHUNK_BYTES
    gate.release()
    for _ in range(sent + 1):
        await client.next(Puback)
