"""Reads the shared log, and applies every record once and in order.

NATS pushes each new record to all shards, but a push can be lost or arrive while the store is busy.
The reader applies a pushed record only if it is the next record and the store has capacity. All
other records are fetched by number later, so a slow shard buffers nothing.

A record that cannot be decoded or decrypted is never skipped. The shard stalls at that record.

Contents that are too large for one record span several records, the *fragments*, and take effect at
the last fragment (``records``).
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final, Protocol

from nats.aio.msg import Msg

from broker_ext.shards.log.pacing import CatchUpPace
from broker_ext.shards.log.records import (
    CONTENTS,
    FIRST,
    HEADER_BYTES,
    LAST,
    RecordCodec,
    RecordContents,
    RecordHeader,
    read_header,
)
from broker_ext.shards.log.stream import SharedStream
from storage.api.errors import StoreError, StoreUnavailable
from storage.commit.committer import Committer
from storage.log.requests import number_of

TURN_BYTES: Final = 16 << 10
"""After this many bytes of records, the reader yields to the event loop."""
CAPACITY_AGAIN_S: Final = 0.005
NO_SPACE_AGAIN_S: Final = 0.25
RETRY_S: Final = 0.25

log = logging.getLogger("amqtt_durable.shards")


class LogGap(Exception):
    """The log lacks the record that a shard must read next. The message gives the details."""


class RecordHandler(Protocol):
    """Applies the records that a reader has decoded."""

    async def prepare(self, header: RecordHeader, contents: RecordContents) -> None:
        """Read from the store what ``take`` needs for the next record."""
        ...

    def take(self, number: int, header: RecordHeader, contents: RecordContents | None) -> None:
        """Apply the next record. The reader's position already includes the record.

        contents: is None for every fragment except the last.
        """
        ...


class SharedLogReader:
    """Reads the shared log for one shard.

    at: the number of the last record that was applied.
    digest: the header of that record.
    known: the highest record number that is known to exist.
    problem: why the next record cannot be read, or "" if there is no problem.
    may_use_reserve: keep reading even if the disk is nearly full.
    is_disk_late: the store is not responding (``coordination.disk_watch``).
    is_halted: the reader has stopped for good.
    on_left: receives the number and bytes of each record that is pushed during a stall.
    """

    def __init__(
        self,
        stream: SharedStream,
        codec: RecordCodec,
        committer: Committer,
        handler: RecordHandler,
        pace: CatchUpPace,
    ) -> None:
        self.at = self.known = 0
        self.digest = b""
        self.problem = ""
        self.may_use_reserve = False
        self.is_disk_late = False
        self.is_halted = False
        self.on_left: Callable[[int, bytes], None] = lambda *_: None
        self._stream = stream
        self._codec = codec
        self._committer = committer
        self._handler = handler
        self._pace = pace
        self._read = 0
        """The last record read. It is below ``at`` while fragments are reread after ``seek``."""
        self._fragments: dict[int, dict[int, bytes]] = {}
        """For each shard, the fragments of its incomplete contents, by record number."""
        self._is_running = False
        self._is_paced = False
        """The next record is decoded, and waits for its subscribers."""
        self._read_at_last_look = 0
        self._has_news = asyncio.Event()
        self._bytes_in_turn = 0

    def seek(self, at: int, digest: bytes, read_from: int) -> None:
        """Continue from a stored position (``states.LogPosition``)."""
        self.at, self.digest, self._read = at, digest, read_from - 1
        self._fragments.clear()

    @property
    def read_from(self) -> int:
        """The first record that a start from this position has to read."""
        return min([self._read + 1, *map(min, self._fragments.values())])

    @property
    def is_stalled(self) -> bool:
        """Whether an unreadable record, or a full or failing disk, has stopped the reader."""
        committer = self._committer
        is_failing = committer.failing_since is not None and not committer.takes_reserved
        return bool(self.problem) or self.lacks_space or is_failing or self.is_disk_late

    @property
    def lacks_space(self) -> bool:
        """Whether the shard is stalled because its disk is nearly full."""
        return self._committer.is_nearly_full and not self.may_use_reserve

    def last_fragment(self, shard: int) -> int:
        """Return the number of a shard's last record if more fragments must follow, or 0."""
        return max(self._fragments.get(shard, ()), default=0)

    def halt(self) -> None:
        """Apply no more records."""
        self.is_halted = True

    def note_stored(self, number: int) -> None:
        """Note that the log has a record. If it is not pushed, it is fetched later."""
        self.known = max(self.known, number)

    def look_again_if_idle(self) -> None:
        """Fetch known records if none was read since the last call. Called periodically."""
        if self.known > self._read == self._read_at_last_look:
            self._has_news.set()
        self._read_at_last_look = self._read

    async def pushed(self, message: Msg) -> None:
        """Apply a record that NATS has pushed, or arrange to fetch the record later."""
        number = number_of(message)
        self.note_stored(number)
        if number == self._read + 1 and self._is_running and self._has_capacity:
            await self._take(message.data)
        elif number > self._read:
            self._has_news.set()
            if self._is_running and self.is_stalled and not self.is_halted:
                self.on_left(number, message.data)

    async def run(self) -> None:
        """Apply pushed records and fetch missed records, until cancelled. Raises LogGap."""
        self._is_running = True
        try:
            while True:
                await self.read_until(lambda: self.known)
                self._has_news.clear()
                await self._has_news.wait()
        finally:
            self._is_running = False

    async def read_until(self, last: Callable[[], int]) -> None:
        """Fetch and apply the records up to a number, however long that takes. Raises LogGap."""
        while self._read < last() and not self.is_halted:
            if not await self._wait_for_capacity():
                await asyncio.sleep(NO_SPACE_AGAIN_S)
                continue
            try:
                await self._fetch()
            except StoreUnavailable:
                await asyncio.sleep(RETRY_S)
            if self.problem:
                await asyncio.sleep(RETRY_S)

    async def _fetch(self) -> None:
        after = self._read
        records = await self._stream.read_on(after)
        if not records and self._read == after:
            records = await self._from_leader(after + 1)
        for number, record in enumerate(records, start=after + 1):
            if not await self._wait_for_capacity():
                return
            if number == self._read + 1:  # else a push was faster, or the previous record failed
                await self._take(record)

    async def _from_leader(self, number: int) -> list[bytes]:
        # Only the stream's leader can confirm a deletion. Ask for the end of the log first: a
        # record up to that end that is missing afterwards must have been deleted.
        last = (await self._stream.state()).last
        record = await self._stream.record(number)
        if record is not None:
            return [record]
        if self._read < number <= last:
            raise LogGap(f"its record {number} is deleted")
        await asyncio.sleep(RETRY_S)  # a new leader has not applied the record yet
        return []

    @property
    def _has_capacity(self) -> bool:
        return self._committer.takes_reserved and not (self.lacks_space or self._is_paced)

    async def _wait_for_capacity(self) -> bool:
        """Wait while the store is merely busy. Returns whether a record may be applied."""
        while not (self._has_capacity or self.is_stalled):  # noqa: ASYNC110 - publishers' limit differs
            await asyncio.sleep(CAPACITY_AGAIN_S)
        return self._has_capacity

    async def _take(self, record: bytes) -> None:
        if self.is_halted:
            return
        number = self._read + 1
        try:
            header = read_header(record)
            contents = self._assemble(number, header, record)
        except (ValueError, StoreError) as error:
            problem = f"record {number} of the shared log cannot be read: {error}"
            if problem != self.problem:
                log.error("%s; this shard waits", problem)  # noqa: TRY400 - it says it all
            self.problem = problem
            return
        if contents is not None:
            self._is_paced = True
            try:
                await self._pace.wait(contents)
                await self._handler.prepare(header, contents)
            finally:
                self._is_paced = False
            if self.is_halted:
                return
        # Forget the fragments only now. A position that is committed during the waits above must
        # still point to the first fragment.
        if header.flags & LAST:
            self._fragments.pop(header.shard, None)
        self._read, self.problem = number, ""
        if number > self.at:
            self.at, self.digest = number, record[:HEADER_BYTES]
            self._handler.take(number, header, contents)
        self._bytes_in_turn += len(record)
        if self._bytes_in_turn > TURN_BYTES:
            self._bytes_in_turn = 0
            await asyncio.sleep(0)

    def _assemble(self, number: int, header: RecordHeader, record: bytes) -> RecordContents | None:
        """Return the contents that a record completes, unless they were applied before."""
        records = {number: record}
        if not header.flags & FIRST:
            if header.shard not in self._fragments:  # the contents were applied earlier
                return None
            records = self._fragments[header.shard] | records
        if not header.flags & LAST:
            self._fragments[header.shard] = records
            return None
        return self._codec.unpack([*records.values()], CONTENTS) if number > self.at else None
