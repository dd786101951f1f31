"""Lets a stalled shard keep writing to the shared log.

A shard whose disk is nearly full cannot store messages, so its reader stops. Only the shard's
sessions can free space. To serve them, the shard must write wills, events, group memberships and
its start record, and a write completes only when the shard reads the record back.

So the shard fetches its own records ahead of its position, in order, and applies only the effects
that concern a record's writer, such as deleting a will that is now published. The messages are
routed later, when the reader reaches them.
"""

import asyncio
from contextlib import suppress

from broker_ext.shards.log.reader import SharedLogReader
from broker_ext.shards.log.records import CONTENTS, FIRST, LAST, read_header
from broker_ext.shards.log.stream import SharedStream
from broker_ext.shards.messages.effects import RecordEffects
from storage.api.errors import StoreError, StoreUnavailable


class LookAhead:
    """Reads records beyond the position of a stalled shard."""

    def __init__(
        self, stream: SharedStream, reader: SharedLogReader, effects: RecordEffects
    ) -> None:
        self._stream = stream
        self._reader = reader
        self._effects = effects
        self._codec = effects.codec
        self._fetched = 0
        """The number of this shard's last record that was fetched."""
        self._fragments: list[bytes] = []
        """The fetched fragments of contents that are not complete yet."""
        self._has_news = asyncio.Event()

    def pushed(self, number: int, record: bytes) -> None:
        """Handle a record that NATS has pushed while the reader is stalled.

        QoS 0 messages are delivered immediately (P11), unless the record is a fragment. The reader
        later skips all QoS 0 messages up to this record, so none arrives twice (P18).
        """
        with suppress(ValueError, StoreError):  # the reader will report the error
            header = read_header(record)
            if header.shard == self._codec.shard:
                self._has_news.set()
            if header.flags & FIRST and header.flags & LAST:
                self._effects.delivery.route_ahead(number, self._codec.unpack([record], CONTENTS))

    def look_again(self) -> None:
        """Fetch the record in flight, in case its push was lost. Called periodically."""
        if self._effects.writer.in_flight is not None:
            self._has_news.set()

    async def run(self) -> None:
        """Read back this shard's records whenever the reader is stalled. Runs until cancelled."""
        while await self._has_news.wait():
            self._has_news.clear()
            with suppress(StoreUnavailable):  # the record stays in flight, so the writer is stuck
                while self._reader.is_stalled and await self.take_own():
                    if self._effects.writer.in_flight is None:
                        break

    async def take_own(self) -> bool:
        """Apply this shard's next record. Returns whether there was one.

        Raises StoreUnavailable.
        """
        applied = max(self._effects.own_through, self._reader.read_from - 1)
        if applied > self._fetched:
            self._fetched, self._fragments = applied, []
        found = await self._stream.next_own(self._fetched)
        if found is None or self._reader.is_halted:
            return False
        number, record = found
        try:
            header = read_header(record)
            records = [record] if header.flags & FIRST else [*self._fragments, record]
            is_whole = header.flags & LAST and read_header(records[0]).flags & FIRST
            contents = self._codec.unpack(records, CONTENTS) if is_whole else None
        except (ValueError, StoreError) as error:
            raise StoreUnavailable(f"record {number} cannot be read: {error}") from error
        self._fetched, self._fragments = number, [] if header.flags & LAST else records
        self._effects.take_ahead(number, header, contents)
        return True
