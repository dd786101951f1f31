"""Sessions that need the same messages at the same time share one read of the store.

After an outage, a whole fleet may need the same unacknowledged firmware again.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

from storage.api import Entry, Store


@dataclass(slots=True)
class _Fetch:
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    entries: Sequence[Entry] | None = None


class Fetches:
    """The calls of ``Store.fetch`` that are in progress."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._running: dict[tuple[int, ...], _Fetch] = {}

    async def fetch(self, offsets: Sequence[int], bytes_max: int) -> Sequence[Entry]:
        """Call ``Store.fetch``, or wait for the result of an identical call.

        If that call fails or is cancelled, each waiting caller reads for itself.
        """
        key = (bytes_max, *offsets)
        if (running := self._running.get(key)) is not None:
            await running.ended.wait()
            return running.entries or await self._store.fetch(offsets, bytes_max)
        running = self._running[key] = _Fetch()
        try:
            running.entries = await self._store.fetch(offsets, bytes_max)
            return running.entries
        finally:
            del self._running[key]
            running.ended.set()
