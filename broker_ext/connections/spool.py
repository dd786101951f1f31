"""The limits on what all clients have sent and the broker has not handled yet (P12).

Incomplete packets and *inboxes*, the connections' queues of unhandled packets, share a *pool* of
memory. If the broker stopped reading when the pool is full, a few slow links would delay all other
clients. So an incomplete packet then leaves the pool, and continues in a temporary file
(``connections.upload``).

A second part of memory, the *reserve*, keeps medium packets off the disk. The reserve also takes
the packets that cannot get a file, so uploads still complete while the disk is full. An upload
waits only if neither place has room. Room is always taken for a whole packet, so uploads cannot
deadlock.
"""

import asyncio
import logging
from collections.abc import Callable, Sized
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import Final

from broker_ext.connections.reading import LONG_READ_BYTES
from storage.disk.space import DiskSpace
from storage.system.platform import native
from storage.system.threads import LastingExecutor

log = logging.getLogger("amqtt_durable.connection")


FREE_BYTES: Final = 16 << 10
"""What each connection may buffer without being counted."""
POOL_COMMITS: Final = 2
"""The size of the pool, as a multiple of ``commit_bytes_max``."""
MEDIUM_PART: Final = 16
"""A packet is medium if it needs at most 1/MEDIUM_PART of the reserve."""
LOAD_PART: Final = 8
"""The loaded packets of one size class may use 1/LOAD_PART of ``commit_bytes_max``."""
DISK_PART: Final = 4
"""The files may take 1/DISK_PART of the disk space that the store could still use."""
FILES_MAX: Final = 4096
DESCRIPTORS_PART: Final = 4
"""The files may take 1/DESCRIPTORS_PART of the file descriptors that clients do not use."""


class SpoolPlace(Enum):
    """Where a packet continues outside the pool."""

    FILE = auto()
    RESERVE = auto()


@dataclass(slots=True, eq=False)
class SpoolRequest:
    """A request for room for one packet.

    size: the bytes of the whole packet.
    accepts_file: whether a file is acceptable. If not, the packet needs the reserve.
    place: where the packet has room. None while the request waits, and after its release.
    granted: is set together with ``place``.
    """

    size: int
    accepts_file: bool
    place: SpoolPlace | None = None
    granted: asyncio.Event = field(default_factory=asyncio.Event)


class Spool:
    """The pool, the reserve and the temporary files of one broker.

    bytes_max: ``commit_bytes_max``, which is also the size of the reserve.
    folder: the data directory. The system's temporary directory is often in memory.
    connections: the open connections, which also need file descriptors.
    free_bytes: what is left of the pool. Negative when the pool is full.
    files: the number of packets that have room in a file.
    used_bytes: the room that is taken in each place.
    """

    def __init__(self, bytes_max: int, folder: Path, connections: Sized) -> None:
        self.folder = folder.absolute()
        self.free_bytes = int(POOL_COMMITS * bytes_max)
        self.files = 0
        self.used_bytes = dict.fromkeys(SpoolPlace, 0)
        self._bytes_max = bytes_max
        self._connections = connections
        self._files_max = self._file_bytes_max = 0
        self._waiting: dict[SpoolRequest, None] = {}
        self._load_slots: dict[int, asyncio.Semaphore] = {}
        self._thread = LastingExecutor(1, "amqtt-durable-spool")
        self._has_warned = False

    @property
    def write_bytes(self) -> int:
        """How much one upload may read ahead of its file. All uploads share a fixed amount."""
        share = self._bytes_max // 2 // max(self.files, 1)
        return max(min(share, LONG_READ_BYTES), FREE_BYTES)

    def in_thread[T](self, call: Callable[[], T]) -> asyncio.Future[T]:
        """Run a file operation outside the event loop, after all earlier operations."""
        return asyncio.get_running_loop().run_in_executor(self._thread, call)

    async def acquire(self, request: SpoolRequest, on_wait: Callable[[], None]) -> None:
        """Wait until a request is granted. Call ``release`` later, even after a cancellation.

        on_wait: is called if there is no room at first.
        """
        if request.accepts_file and not self._prefers_reserve(request.size):
            await self._measure_limits()
        if not self._grant(request):
            self._waiting[request] = None
            on_wait()
            await request.granted.wait()

    def release(self, request: SpoolRequest) -> None:
        """Withdraw a request, and pass its room to the waiting requests. Idempotent."""
        self._waiting.pop(request, None)
        place, request.place = request.place, None
        if place is not None:
            self.used_bytes[place] -= request.size
            if place is SpoolPlace.FILE:
                self.files -= 1
            self._waiting = {one: None for one in self._waiting if not self._grant(one)}
        if not self.files:
            self._thread.shutdown(wait=False)  # the next file starts a new thread

    def load_slot(self, size: int) -> asyncio.Semaphore:
        """Return the semaphore to hold while a packet is loaded from its file and handled.

        Each power of two has its own semaphore, so a packet does not queue behind larger packets.
        """
        size_class = size.bit_length()
        if size_class not in self._load_slots:
            count = max((self._bytes_max // LOAD_PART) >> size_class, 1)
            self._load_slots[size_class] = asyncio.Semaphore(count)
        return self._load_slots[size_class]

    def note_failure(self, error: OSError) -> None:
        """Log the first failure to write a file."""
        if not self._has_warned:
            self._has_warned = True
            log.warning("cannot write a temporary file, so large uploads may wait: %s", error)

    async def _measure_limits(self) -> None:
        self._files_max = FILES_MAX
        if (limit := native.open_files_limit()) is not None:
            self._files_max = min((limit - len(self._connections)) // DESCRIPTORS_PART, FILES_MAX)
        try:
            space = await self.in_thread(lambda: DiskSpace.of(self.folder))
        except OSError as error:
            self.note_failure(error)
            self._file_bytes_max = 0
        else:
            self._file_bytes_max = space.usable_bytes // DISK_PART

    def _prefers_reserve(self, size: int) -> bool:
        is_medium = size <= self._bytes_max // MEDIUM_PART
        return is_medium and self.used_bytes[SpoolPlace.RESERVE] + size <= self._bytes_max // 2

    def _grant(self, request: SpoolRequest) -> bool:
        """Give a request its room. Returns False if there is no room."""
        size, reserved = request.size, self.used_bytes[SpoolPlace.RESERVE]
        if (
            request.accepts_file
            and self.files < self._files_max
            and self.used_bytes[SpoolPlace.FILE] + size <= self._file_bytes_max
            and not self._prefers_reserve(size)
        ):
            request.place = SpoolPlace.FILE
            self.files += 1
        elif not reserved or reserved + size <= self._bytes_max:
            request.place = SpoolPlace.RESERVE
        else:
            return False
        self.used_bytes[request.place] += size
        request.granted.set()
        return True
