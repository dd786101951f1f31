"""The adapters for Windows' Proactor event loop, tested with a fake completion port.

``interop/portable.py`` runs the real loop.
"""

import asyncio
import socket
from asyncio.proactor_events import _ProactorSocketTransport
from types import SimpleNamespace

import pytest

from broker_ext.connections.reading import FairSocket, Sockets
from broker_ext.system.proactor import ProactorStream
from broker_ext.system.sockets import ListenerThread, wait_in_thread
from tests.support.clock import ManualClock
from tests.support.turns import end_turns_at_once, per_iteration
from tests.support.waiting import until


async def settle():
    for _ in range(5):
        await asyncio.sleep(0)


class Reader(asyncio.Protocol):
    """Plays both the protocol above asyncio's Proactor transport, and the completion port below."""

    def __init__(self):
        self.reads, self.received = [], []
        self.pauses = self.is_lost = False

    def recv_into(self, _sock, buffer):
        self.reads.append((done := asyncio.Future(), buffer))
        return done

    async def arrives(self, data):
        done, buffer = self.reads.pop()
        buffer[: len(data)] = data
        done.set_result(len(data))
        await settle()

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.received.append(data)
        if self.pauses:
            self.transport.pause_reading()

    def connection_lost(self, _exc):
        self.is_lost = True


@pytest.fixture
async def reader():
    reader, call_soon = Reader(), asyncio.get_running_loop().call_soon
    loop = SimpleNamespace(_proactor=reader, call_soon=call_soon, get_debug=bool)
    reader.clock = ManualClock()
    fair = FairSocket(Sockets(reader.clock), reader, drains=False)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        transport = _ProactorSocketTransport(loop, ours, ProactorStream(fair))
        await settle()
        yield reader
        transport.close()
        await settle()


async def test_the_protocol_gets_bytes(reader):
    await reader.arrives(b"topic")
    assert [type(data) for data in reader.received] == [bytes]


async def test_resuming_twice_in_one_turn_starts_one_read(reader):
    reader.transport.pause_reading()
    await reader.arrives(b"early")
    assert reader.received == []
    reader.transport.resume_reading()
    reader.transport.pause_reading()
    reader.transport.resume_reading()
    await settle()
    assert (reader.received, len(reader.reads)) == ([b"early"], 1)


@pytest.fixture
async def paused(reader):
    """The reader has paused after the first two of six bytes."""
    reader.pauses = True
    reader.transport.read_bytes = lambda: 2
    await reader.arrives(b"abcdef")
    return reader


async def test_the_rest_of_a_read_waits_for_a_paused_protocol(paused):
    await paused.arrives(b"gh")
    assert paused.received == [b"ab"]
    paused.pauses = False
    paused.transport.resume_reading()
    await settle()
    assert paused.received == [b"ab", b"cd", b"ef", b"gh"]


async def test_the_rest_of_a_read_survives_a_reset(paused):
    paused.reads.pop()[0].set_exception(ConnectionResetError())
    await settle()
    assert (b"".join(paused.received), paused.is_lost) == (b"abcdef", True)


async def test_a_thread_reports_each_waiting_client_until_it_is_stopped():
    accepted = asyncio.Queue()
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.setblocking(False)
        thread = ListenerThread(listening, lambda: accepted.put_nowait(listening.accept()[0]))
        for _ in range(3):
            socket.create_connection(listening.getsockname()).close()
        for _ in range(3):
            (await accepted.get()).close()
        socket.create_connection(listening.getsockname()).close()
        thread.stop()
        await settle()
    assert accepted.empty()


async def test_a_wait_in_a_thread_ends_at_data_or_at_its_timeout():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert not await wait_in_thread(ours.fileno(), 0.01, wants_write=False)
        assert await wait_in_thread(ours.fileno(), 0.01, wants_write=True)
        asyncio.get_running_loop().call_soon(theirs.send, b"x")
        assert await wait_in_thread(ours.fileno(), 10, wants_write=False)


async def test_a_long_read_is_delivered_in_turns(reader, monkeypatch):
    end_turns_at_once(monkeypatch)
    sizes = per_iteration(monkeypatch, Reader, "data_received")
    reader.transport.read_bytes = lambda: 5000
    await reader.arrives(bytes(30_000))
    await until(lambda: sum(sizes) == 30_000)
    await settle()
    assert (max(sizes), len(reader.reads)) == (5000, 1)
