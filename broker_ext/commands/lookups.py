"""Finds the record of an id, which is in memory or only on disk.

A command can finish, and leave memory, while another call with its id reads the disk or waits for
the store. So all callers of an id share one ``Lookup``, which also learns of a new command.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from weakref import WeakValueDictionary

from broker_ext.commands.record import CommandRecord
from broker_ext.commands.table import CommandTable
from storage.api.errors import StoreError, StoreUnavailable
from storage.system.tasks import spawn


class Lookup:
    """What is known of an id. It stays true for as long as a caller holds it.

    record: the id's record, or None if it has none or was not read yet.
    """

    __slots__ = ("__weakref__", "id", "is_read", "record")

    def __init__(self, command_id: str, record: CommandRecord | None) -> None:
        self.id, self.record, self.is_read = command_id, record, record is not None


class Lookups:
    """The lookups of one broker.

    reading: is there while calls wait in ``read``.
    """

    def __init__(self, table: CommandTable) -> None:
        self.reading: asyncio.Task[None] | None = None
        self._table = table
        self._held = WeakValueDictionary[str, Lookup]()
        self._line: tuple[list[Lookup], asyncio.Event] | None = None
        """What the next read is for, and the event that ends the wait for that read."""

    async def read(self, ids: Iterable[str] = ()) -> list[Lookup]:
        """Return the lookup of each id. Calls return in their order. Raises StoreUnavailable.

        So while ``reading`` is there, a call without ids only avoids overtaking the others.
        """
        lookups = [self._lookup(one) for one in ids]
        if self.reading is None:
            if all(one.is_read for one in lookups):
                return lookups
            self.reading = spawn(self._read_line())
        wanted, is_over = self._line = self._line or ([], asyncio.Event())
        wanted += lookups
        await is_over.wait()
        if not all(one.is_read for one in lookups):
            raise StoreUnavailable("the store cannot read the command's id; nothing was changed")
        return lookups

    def added(self, record: CommandRecord) -> None:
        """Tell the callers of an id of its new command."""
        if (lookup := self._held.get(record.id)) is not None:
            lookup.record, lookup.is_read = record, True

    def _lookup(self, command_id: str) -> Lookup:
        if (lookup := self._held.get(command_id)) is None:
            lookup = Lookup(command_id, self._table.records.get(command_id))
            self._held[command_id] = lookup
        return lookup

    async def _read_line(self) -> None:
        try:
            while self._line is not None:
                (wanted, is_over), self._line = self._line, None
                try:
                    with suppress(StoreError):  # the callers find their lookups unread
                        unread = dict.fromkeys(one for one in wanted if not one.is_read)
                        await self._read_finished(list(unread))  # each large reply only once
                finally:
                    is_over.set()
                await asyncio.sleep(0)  # the callers go first
        finally:
            self.reading = None

    async def _read_finished(self, lookups: list[Lookup]) -> None:
        records = await self._table.finished.read([one.id for one in lookups])
        for one, record in zip(lookups, records, strict=True):
            if not one.is_read:
                one.record, one.is_read = record, True
