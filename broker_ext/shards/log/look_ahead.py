"""What a stalled shard takes from the end of the log, while its position stays behind.

A shard whose disk is nearly full stores no messages, so it cannot read on. But only its sessions
can free the space, and they need it to write: wills, events, memberships, and the record of its
start.

Rule 1. The shard fetches its own records, in their order, and applies what only their writer does.
        That acknowledges them. Their messages are routed when the reader comes to them.
Rule 2. Pushed messages with QoS 0 are delivered at once (P11), and the reader then passes over all
        with QoS 0 up to there (P18).
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from broker_ext.shards.log.reader import SharedLogReader
from broker_ext.shards.log.records import CONTENTS, FIRST, LAST, read_header
from broker_ext.shards.log.stream import SharedStream
from broker_ext.shards.messages.effects import RecordEffects
from storage.api.errors import StoreError, StoreUnavailable


class LookAhead:
    """One shard's view past its position."""

    def __init__(
        self, stream: SharedStream, reader: SharedLogReader, effects: RecordEffects
    ) -> None:
        self._stream = stream
        self._reader = reader
        self._effects = effects
        self._codec = effects.codec
        self._fetched = 0
        """The last own record that was fetched."""
        self._fragments: list[bytes] = []
        """The records of the unfinished contents up to there."""
        self._has_news = asyncio.Event()

    def pushed(self, number: int, record: bytes) -> None:
        """Take a record that the reader has left. A large message with QoS 0 is not delivered."""
        with suppress(ValueError, StoreError):  # the reader reports it when it comes to it
            header = read_header(record)
            if header.shard == self._codec.shard:
                self._has_news.set()
            if header.flags & FIRST and header.flags & LAST:
                self._effects.delivery.route_ahead(number, self._codec.unpack([record], CONTENTS))

    def look_again(self) -> None:
        """Fetch a record in flight, whose push may be lost (periodic)."""
        if self._effects.writer.in_flight is not None:
            self._has_news.set()

    async def run(self) -> None:
        """Acknowledge this shard's records while it is stalled, until this is cancelled."""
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
