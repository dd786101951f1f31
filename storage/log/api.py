"""What a log must offer: a few calls, so that another engine can take the place of JetStream.

Rule 1. Records have numbers without gaps: 1, 2, 3, ... The oldest ones may be deleted.
Rule 2. ``append`` states the number of the record before. Of two who state the same one wins.
Rule 3. What was appended is with a majority of the engine's members, on their disks.
Rule 4. Heartbeats are for speed and never for safety: they may be lost, late, repeated, or lie.
Rule 5. ``append`` and ``look`` are called in the thread that commits, and return when the log has
        answered, or after a few seconds. All other methods are called in the event loop.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol


class LogEnds(NamedTuple):
    """The oldest record that is there and the last one. Of an empty log: last + 1, and last."""

    first: int
    last: int


class Log(Protocol):
    """One log, as one node sees it."""

    record_bytes_max: int

    def append(self, before: int, record: bytes) -> bool:
        """Append behind record number ``before``. False = it was refused, or nobody knows: look at
        what is there before anything else is done."""
        ...

    def look(self, number: int) -> bytes | None:
        """``entry``, for the thread that commits."""
        ...

    async def ends(self) -> LogEnds:
        """As whoever decides on appends has them. Raises StoreUnavailable."""
        ...

    async def entry(self, number: int) -> bytes | None:
        """One record, as whoever decides on appends has it; None = it has none of this number (yet,
        or any more). Raises StoreUnavailable."""
        ...

    async def read_on(self, after: int) -> list[bytes]:
        """The next records, of any member; [] = it has no more. Raises StoreUnavailable."""
        ...

    async def heartbeat(self, heartbeat: bytes) -> None:
        """Say something to all nodes that listen now."""
        ...

    async def listen(self, heard: Callable[[bytes], None]) -> None:
        """Have ``heard`` called with each heartbeat, those of this node too."""
        ...

    async def close(self) -> None:
        """Disconnect from the engine. Idempotent."""
        ...
