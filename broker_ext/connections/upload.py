"""A large incoming packet that continues outside the memory pool (``connections.spool``).

The packet consists of the bytes in its file, followed by the bytes in memory. If a write fails, the
rest of the packet therefore continues in the *reserve*, a second budget of memory, and nothing is
lost.

When a PUBLISH in a file is complete, a *placeholder* with its flags and packet id takes its place
in the *inbox*, the connection's queue of unhandled packets. The connection keeps reading, so pings
are answered while the file waits to be loaded.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from broker_ext.connections.spool import FREE_BYTES, Spool, SpoolPlace, SpoolRequest
from broker_ext.connections.spool_file import SpoolFile
from broker_ext.wire import Decoder, Packet
from storage.system.tasks import spawn


class Upload:
    """Takes over a decoder's incomplete packet. Call ``close`` when the packet has been handled.

    on_progress: is called when ``must_pause`` or ``pooled_bytes`` may have changed.
    on_wait: is called if the packet has to wait for room.

    size: the bytes of the whole packet.
    missing_bytes: how many of those bytes have not arrived yet.
    pooled_bytes: the bytes from the decoder that still count for the pool.
    """

    def __init__(
        self,
        spool: Spool,
        decoder: Decoder,
        on_progress: Callable[[], None],
        on_wait: Callable[[], None],
    ) -> None:
        self.missing_bytes = decoder.missing_bytes
        self.pooled_bytes = self._unwritten_bytes = decoder.pending_bytes
        self.size = self.pooled_bytes + self.missing_bytes
        self._spool = spool
        self._decoder = decoder
        self._on_progress = on_progress
        self._on_wait = on_wait
        self._placeholder = decoder.incomplete_publish()
        self._pieces = decoder.take_incomplete()
        self._has_grown = asyncio.Event()
        self._file: SpoolFile | None = None
        self._requests = [SpoolRequest(self.size, accepts_file=self._placeholder is not None)]
        """The last request is for the rest of the packet. A failed write adds a second request."""
        self._task = spawn(self._store())

    @property
    def has_file(self) -> bool:
        """Whether the complete packet has to be fetched with ``load``."""
        return self._file is not None

    @property
    def needs_ack(self) -> bool:
        """Whether the packet is a PUBLISH with QoS 1 or 2."""
        return self._placeholder is not None and self._placeholder.qos > 0

    @property
    def must_pause(self) -> bool:
        """Whether the socket has to wait for room, or for the disk."""
        place = self._requests[-1].place
        if not self.missing_bytes or place is SpoolPlace.RESERVE:
            return False
        return place is None or self._unwritten_bytes >= self._spool.write_bytes

    def feed(self, data: bytes) -> list[Packet]:
        """Return the packets that ``data`` completes. Call this instead of ``Decoder.feed``."""
        if not self.missing_bytes:
            return self._decoder.feed(data)
        piece, rest = data[: self.missing_bytes], data[self.missing_bytes :]
        if self._pieces and len(self._pieces[-1]) < FREE_BYTES:
            self._pieces[-1] += piece  # tiny reads must not cost an object each
        else:
            self._pieces.append(piece)
        self.missing_bytes -= len(piece)
        self._unwritten_bytes += len(piece)
        self._has_grown.set()
        if self.missing_bytes:
            return []
        if self._file is not None:
            assert self._placeholder is not None
            return [self._placeholder, *self._decoder.feed(rest)]
        self._task.cancel()  # a transport may deliver its last bytes although it is paused
        data, self._pieces = b"".join((*self._pieces, rest)), []
        self.pooled_bytes = 0
        return self._decoder.feed(data)

    async def _store(self) -> None:
        await self._spool.acquire(self._requests[-1], self._on_wait)
        if self._requests[-1].place is SpoolPlace.FILE:
            try:
                await self._write_file()
            except OSError as error:
                self._spool.note_failure(error)
                self._requests.append(SpoolRequest(self.size, accepts_file=False))
                await self._spool.acquire(self._requests[-1], self._on_wait)
        self.pooled_bytes = 0
        self._on_progress()

    async def _write_file(self) -> None:
        """Write the packet as it arrives, except for a short tail. Raises OSError."""
        file = self._file = SpoolFile(self._spool.folder)
        while self.missing_bytes or self._unwritten_bytes >= FREE_BYTES:
            if self._unwritten_bytes >= FREE_BYTES:
                await self._write_pieces(file)
                self.pooled_bytes = 0
                self._on_progress()
            else:
                self._has_grown.clear()
                await self._has_grown.wait()

    async def _write_pieces(self, file: SpoolFile) -> None:
        pieces, self._pieces = self._pieces, []
        try:
            await self._spool.in_thread(partial(file.append, pieces))
        except OSError:
            self._pieces[:0] = pieces
            raise
        self._unwritten_bytes -= sum(map(len, pieces))

    async def wait_until_stored(self) -> None:
        """Wait until the complete packet can be loaded, or the upload is closed."""
        await asyncio.wait([self._task])

    async def load(self) -> Packet | None:
        """Return the packet that the placeholder stands for, and close the upload.

        Returns None if the upload was closed first. Raises OSError and MalformedPacket.
        """
        pieces = await self._spool.in_thread(self._file.read) if self._file else []
        if self._file is None:
            return None
        data = b"".join((*pieces, *self._pieces))
        pieces.clear()  # before decoding makes another copy
        self.close()
        return self._decoder.read_whole(data)

    def close(self) -> None:
        """Delete the file, and release the packet's room. Idempotent."""
        self._task.cancel()
        self._pieces = []
        if self._file is not None:
            self._spool.in_thread(self._file.close)
            self._file = None
        for request in reversed(self._requests):
            self._spool.release(request)
