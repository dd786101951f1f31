"""Keeps the reports that wait for their turn in memory, too.

Reports are published one after the other, and while a fleet returns, each read of the store waits
for a pass over the history. So receipts would fall behind by a pass for each report.
"""

from __future__ import annotations

from typing import Final

from storage.api.reports import REPORTS, MessagesDeleted, SessionDeleted
from storage.api.states import StateReads

BYTES_MAX: Final = 8 << 20
"""Reports beyond this are only in the store."""
ITEM_BYTES: Final = 200
"""What a report takes in memory beside its packed value."""


class ReportCache:
    """Copies of stored reports. The store itself never changes a report."""

    def __init__(self, store: StateReads) -> None:
        self._store = store
        self._packed: dict[bytes, bytes] = {}
        self._bytes = 0

    def keep(self, key: bytes, report: MessagesDeleted) -> None:
        """Keep a report as the store has it, or is about to, if there is room."""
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
        """Return a report, and free its copy. None = it is gone or damaged. Raises StoreError."""
        packed = self._packed.get(key)
        self.forget(key)
        return await REPORTS.read(self._store, key) if packed is None else REPORTS.decode(packed)
