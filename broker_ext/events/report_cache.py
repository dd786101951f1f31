"""Caches unpublished reports, so that publishing their receipts needs no read of the store.

Reports are published one after another. While many devices catch up, each read of the store waits
for a scan of the history. Without the cache, receipts would fall behind by one scan per report.
"""

from typing import Final

from storage.api.reports import REPORTS, MessagesDeleted, SessionDeleted
from storage.api.states import StateReads

BYTES_MAX: Final = 8 << 20
"""The size of the cache. Further reports have to be read from the store."""
ITEM_BYTES: Final = 200
"""The estimated memory of a cached report, in addition to its packed value."""


class ReportCache:
    """Copies of stored reports. The store itself never changes a report."""

    def __init__(self, store: StateReads) -> None:
        self._store = store
        self._packed: dict[bytes, bytes] = {}
        self._bytes = 0

    def keep(self, key: bytes, report: MessagesDeleted) -> None:
        """Cache a report that is stored or being stored, if the cache has room."""
        self.forget(key)
        packed = REPORTS.put(report, key).packed
        if self._bytes + len(packed) + ITEM_BYTES <= BYTES_MAX:
            self._packed[key] = packed
            self._bytes += len(packed) + ITEM_BYTES

    def forget(self, key: bytes) -> None:
        """Free the copy of a report, if there is one."""
        if (packed := self._packed.pop(key, None)) is not None:
            self._bytes -= len(packed) + ITEM_BYTES

    async def take(self, key: bytes) -> SessionDeleted | MessagesDeleted | None:
        """Return a report and free its copy. Raises StoreError.

        Returns None if the report is missing or damaged.
        """
        packed = self._packed.get(key)
        self.forget(key)
        return await REPORTS.read(self._store, key) if packed is None else REPORTS.decode(packed)
