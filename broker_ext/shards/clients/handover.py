"""Passes a client's socket from the shard that accepted it to the client's home shard.

Each shard of a host listens on a Unix socket. Other shards keep a connection to that socket, and
send one frame per client:

    u32  size of the description
    u32  size of the data
    ...  the description: ``HandedOverClient`` in MessagePack
    ...  the data that was already read from the client

The client's file descriptor travels with the frame's first byte (SCM_RIGHTS). There is no reply,
and after the handover the client does not depend on this connection.
"""

import asyncio
import errno
import logging
import socket
from collections import deque
from collections.abc import Callable
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

import msgspec

from broker_ext.listeners.acceptor import AT_ONCE, BACKLOG, Acceptor, has_capacity
from broker_ext.listeners.handed_over import HandedOverClient, PassedHandler
from storage.system.platform import native
from storage.system.tasks import Tasks
from storage.system.unix_sockets import address

START_S: Final = 5.0
RETRY_S: Final = 0.05
WAITING_BYTES_MAX: Final = 8 << 20
"""The memory limit for clients that wait for one shard.

Their number is also limited, to BACKLOG and to an eighth of the file descriptors.
"""
READ_BYTES: Final = 16 << 10
DESCRIPTORS_MAX: Final = 16
"""The most file descriptors to accept in one read. Linux returns only one."""

_SIZES: Final = Struct(">II")
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(HandedOverClient).decode

log = logging.getLogger("amqtt_durable.connection")


class _Handover(NamedTuple):
    sock: socket.socket
    client: HandedOverClient
    first: bytes
    frame: bytes
    due_s: float


class HomeLink:
    """Sends clients to one other shard.

    If that shard is busy, a limited number of clients wait. If the shard is not listening, clients
    are refused immediately. But shards that start together are not ready together, so for the first
    START_S, clients also wait for a shard that was never reached.

    path: the other shard's Unix socket.
    wait_s: how long a client may wait for the shard.
    refuse: is called with the arguments of ``hand_over`` if a client cannot be handed over.
    """

    def __init__(
        self,
        path: Path,
        wait_s: float,
        refuse: Callable[[socket.socket, HandedOverClient, bytes], None],
    ) -> None:
        self._path = path
        self._wait_s = wait_s
        self._refuse = refuse
        self._loop = asyncio.get_running_loop()
        self._socket: socket.socket | None = None
        self._waiting: deque[_Handover] = deque()
        self._waiting_bytes = 0
        limit = native.open_files_limit()
        self._waiting_max = BACKLOG if limit is None else min(BACKLOG, limit // 8)
        self._sent = 0
        """How many bytes of the first waiting frame have been sent."""
        self._startup_grace_until_s = self._loop.time() + START_S
        self._retry: asyncio.TimerHandle | None = None
        self._is_down = False

    def hand_over(self, sock: socket.socket, client: HandedOverClient, first: bytes) -> None:
        """Take ownership of a socket, and send it to the other shard or refuse the client.

        first: the bytes that were already read from the socket.
        """
        if len(self._waiting) >= self._waiting_max or self._waiting_bytes >= WAITING_BYTES_MAX:
            self._refuse(sock, client, first)
            return
        described = _encode(client)
        frame = _SIZES.pack(len(described), len(first)) + described + first
        due_s = self._loop.time() + self._wait_s
        self._waiting.append(_Handover(sock, client, first, frame, due_s))
        self._waiting_bytes += len(frame) + len(first)
        if len(self._waiting) == 1:
            self._flush()

    def _flush(self) -> None:
        try:
            try:
                self._send_all()
            except BrokenPipeError, ConnectionResetError:  # the shard may have restarted
                self._disconnect()
                self._send_all()
        except BlockingIOError:
            if self._socket is not None:
                self._loop.add_writer(self._socket, self._writable)
        except OSError as error:
            if error.errno != errno.ETOOMANYREFS:  # too many descriptors in flight: retry later
                self._unreachable(error)
        if self._waiting and self._retry is None:
            self._retry = self._loop.call_later(RETRY_S, self._try_again)

    def _send_all(self) -> None:
        """Send the waiting clients in order. Raises OSError, also if the socket is full."""
        while self._waiting:
            link = self._socket or self._connect()
            head = self._waiting[0]
            if self._sent:
                self._sent += link.send(head.frame[self._sent :])
            else:
                self._sent = socket.send_fds(link, [head.frame], [head.sock.fileno()])
            if self._sent == len(head.frame):
                self._pop().sock.close()

    def _connect(self) -> socket.socket:
        """Connect to the other shard's Unix socket. Raises OSError."""
        link = socket.socket(socket.AF_UNIX)
        link.setblocking(False)
        try:
            with address(self._path) as where:
                link.connect(where)
        except OSError:
            link.close()
            raise
        if self._is_down:
            log.info("%s accepts its clients again", self._path.parent.name)
        self._socket, self._is_down, self._startup_grace_until_s = link, False, 0.0
        return link

    def _writable(self) -> None:
        assert self._socket is not None
        self._loop.remove_writer(self._socket)
        self._flush()

    def _try_again(self) -> None:
        self._retry = None
        while self._waiting and self._waiting[0].due_s <= self._loop.time():
            if self._sent:  # a partly sent frame would corrupt the next frame
                self._disconnect()
            self._refuse_first()
        self._flush()

    def _unreachable(self, error: OSError) -> None:
        self._disconnect()
        if self._loop.time() < self._startup_grace_until_s:
            return
        if not self._is_down:
            self._is_down = True
            log.warning(
                "the clients of %s are refused, because it cannot be reached: %s",
                self._path.parent.name,
                error.strerror or error,
            )
        while self._waiting:
            self._refuse_first()

    def _refuse_first(self) -> None:
        head = self._pop()
        self._refuse(head.sock, head.client, head.first)

    def _pop(self) -> _Handover:
        head = self._waiting.popleft()
        self._waiting_bytes -= len(head.frame) + len(head.first)
        self._sent = 0
        return head

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._loop.remove_writer(self._socket)
            self._socket.close()
        self._socket, self._sent = None, 0

    def close(self) -> None:
        """Disconnect the clients that still wait."""
        self._disconnect()
        if self._retry is not None:
            self._retry.cancel()
        while self._waiting:
            self._pop().sock.close()


class HandoverListener:
    """Receives the sockets that other shards hand over. The constructor raises OSError.

    path: where to listen. Only this system user may connect, because the sender is trusted to state
        the client's identity.
    handler: is called with each client.
    """

    def __init__(self, path: Path, handler: PassedHandler) -> None:
        self._path = path
        self._handler = handler
        self._tasks = Tasks()
        listening = socket.socket(socket.AF_UNIX)
        try:
            path.unlink(missing_ok=True)
            with address(path) as where:
                listening.bind(where)
            path.chmod(0o600)  # nobody can connect before `listen`
        except OSError as error:
            listening.close()
            raise OSError(error.errno, f"{path}: {error.strerror or error}") from None
        self._acceptor = Acceptor([listening], self._serve)

    async def _serve(self, link: socket.socket) -> None:
        """Read the frames of one shard. Raises OSError when they end."""
        loop = asyncio.get_running_loop()
        readable = asyncio.Event()
        frames = _Frames(link)
        loop.add_reader(link, readable.set)
        try:
            while await readable.wait():
                readable.clear()
                frames.read(self._take)
        except msgspec.DecodeError as error:
            log.warning("%s received an invalid connection handover", self._path)
            raise ConnectionError from error
        finally:
            loop.remove_reader(link)
            frames.close()

    def _take(self, sock: socket.socket, client: HandedOverClient, first: bytes) -> None:
        if has_capacity(sock):
            self._tasks.spawn(handle_passed(self._handler, sock, client, first))
        else:
            sock.close()

    def close(self) -> None:
        """Stop listening, and end the handlers that still run. Idempotent."""
        if self._acceptor.is_serving():
            self._path.unlink(missing_ok=True)
        self._acceptor.close()
        self._tasks.cancel_nowait()

    async def wait_closed(self) -> None:
        await self._acceptor.wait_closed()
        await self._tasks.wait()


async def handle_passed(
    handler: PassedHandler, sock: socket.socket, client: HandedOverClient, first: bytes
) -> None:
    """Call a handler, and close the socket if the handler raises OSError or is cancelled."""
    try:
        await handler(sock, client, first)
    except OSError, asyncio.CancelledError:  # the client left, or the shard stops
        sock.close()


class _Frames:
    """The receiving end of a ``HomeLink``."""

    def __init__(self, link: socket.socket) -> None:
        self._link = link
        self._data = bytearray()
        self._sockets: deque[socket.socket] = deque()

    def read(self, take: Callable[[socket.socket, HandedOverClient, bytes], None]) -> None:
        """Pass on the clients that have arrived. Raises OSError, msgspec.DecodeError."""
        for _ in range(AT_ONCE):
            try:
                data, descriptors, flags, _ = socket.recv_fds(
                    self._link, READ_BYTES, DESCRIPTORS_MAX
                )
            except BlockingIOError:
                return
            for descriptor in descriptors:
                sock = socket.socket(fileno=descriptor)
                sock.set_inheritable(False)
                sock.setblocking(False)
                self._sockets.append(sock)
            if not data or flags & socket.MSG_CTRUNC:
                # After a lost descriptor, frames would be paired with the wrong clients' sockets.
                raise ConnectionError("the shard has left, or no file descriptor is free")
            self._data += data
            self._split(take)

    def _split(self, take: Callable[[socket.socket, HandedOverClient, bytes], None]) -> None:
        data = self._data
        while len(data) >= _SIZES.size:
            client_bytes, first_bytes = _SIZES.unpack_from(data)
            middle = _SIZES.size + client_bytes
            end = middle + first_bytes
            if not self._sockets:
                raise ConnectionError("a frame has no socket")
            if len(data) < end:
                return
            client, first = _decode(data[_SIZES.size : middle]), bytes(data[middle:end])
            del data[:end]
            take(self._sockets.popleft(), client, first)

    def close(self) -> None:
        for sock in self._sockets:
            sock.close()
