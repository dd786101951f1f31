"""Keeps the sources that were reported as silent, so that operators can list them."""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from storage.api import DropState, StateKind
from storage.commit.committer import Committer
from storage.commit.policy import Wait

KEPT_MS: Final = 30 * 86_400_000
EXPIRE_MAX: Final = 1000
"""The most sources that one call of ``expire`` deletes."""


class SilentSource(NamedTuple):
    """A source that has sent nothing since its ``silent`` event, as it is stored.

    quiet_ms: the source had sent nothing for at least this long before the event.
    silent_ms: the broker time of the event.
    row: rises with each event, and ends the key of the state.
    """

    name: bytes
    quiet_ms: int
    silent_ms: int
    row: int


SILENT: Final = StateKind[SilentSource](b"\x00silent\x00", SilentSource)


class SilentSources:
    """The silent sources of one broker. Each change is stored with the open batch."""

    def __init__(self, committer: Committer) -> None:
        self._committer = committer
        self._by_name: OrderedDict[bytes, SilentSource] = OrderedDict()
        """The oldest first."""
        self._last_row = 0

    def __len__(self) -> int:
        return len(self._by_name)

    async def load(self, is_watched: Callable[[bytes], object]) -> list[bytes]:
        """Read the sources. Returns the states of those that are not watched. Raises StoreError."""
        unwatched = []
        async for row, source in SILENT.read_numbered(self._committer.store):
            self._last_row = row
            if source is None:
                self._drop(row)
            elif is_watched(source.name):
                self._by_name[source.name] = source
            else:
                unwatched.append(SILENT.numbered(row))
        return unwatched

    def add(self, name: bytes, quiet_ms: int) -> None:
        """Add a source that has just become silent."""
        self._last_row = row = self._last_row + 1
        source = SilentSource(name, quiet_ms, self._committer.clock.now_ms(), row)
        self._by_name[name] = source
        self._committer.submit(SILENT.put(source, SILENT.numbered(row)), wait=Wait.INTERVAL)

    def discard(self, name: bytes) -> None:
        """Delete a source, if it is silent."""
        if (source := self._by_name.pop(name, None)) is not None:
            self._drop(source.row)

    def discard_oldest(self) -> None:
        """Delete the source that has been silent for the longest time."""
        self._drop(self._by_name.popitem(last=False)[1].row)

    def expire(self) -> None:
        """Delete sources that have been silent for KEPT_MS."""
        before_ms = self._committer.clock.now_ms() - KEPT_MS
        for _ in range(min(len(self), EXPIRE_MAX)):
            if next(iter(self._by_name.values())).silent_ms > before_ms:
                return
            self.discard_oldest()

    def newest_first(self, after: int | None = None) -> Iterator[SilentSource]:
        """Yield the sources. Await nothing meanwhile.

        after: the ``row`` of the last source of the previous page.
        """
        sources = reversed(self._by_name.values())
        return sources if after is None else (one for one in sources if one.row < after)

    def _drop(self, row: int) -> None:
        self._committer.submit(DropState(SILENT.numbered(row)), wait=Wait.INTERVAL)
