"""Writing to the shared log.

Rule 1. One record of a shard is in flight. Meanwhile the next contents fill.
Rule 2. Contents count when the shard reads them back. That is their acknowledgement: no answer can
        get lost, and a shard that lags slows its own publishers. One that is stalled reads them
        ahead of its position (``look_ahead``).
Rule 3. Every shard reads every record, so records are SPACING_S times the number of shards apart.
        Otherwise their cost would grow with the square of that number. After a pause, the first one
        leaves at once.
Rule 4. What waits for the log counts as waiting for the store, so that the same limit pauses
        publishers (P12).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from nats.aio.msg import Msg

from broker_ext.shards.log.dates import date_now_ms
from broker_ext.shards.log.log_disk import REFUSAL
from broker_ext.shards.log.records import RecordCodec, RecordContents
from broker_ext.shards.log.stream import SharedStream
from storage.api.errors import StoreUnavailable
from storage.commit.committer import Committer
from storage.log.requests import WRONG_LAST_SEQUENCE, NatsRefusal, read_answer

SPACING_S: Final = 0.00125
SLOWED_SPACING_S: Final = 0.2
"""While another shard lags far behind."""
SEND_AGAIN_S: Final = 0.5
STUCK_S: Final = 3.0
"""A log that has taken no record for so long counts as unavailable."""
STUCK_AGAIN_S: Final = 0.25
MESSAGE_BYTES: Final = 256
"""About the memory of a message that waits, beside its topic and payload."""


class PendingRecord:
    """Contents that are being filled or are in flight, and what waits for them.

    answers: (function, its argument) to call in their order when the contents are read back.
    publishers: the client ids that have a message in the contents.
    size: the bytes that are reserved at the committer.
    """

    __slots__ = ("_read_back", "answers", "contents", "is_read_back", "publishers", "size")

    def __init__(self, *, by_topic: bool) -> None:
        self.contents = RecordContents(by_topic=by_topic)
        self.answers: list[tuple[Callable[[bytes], None], bytes]] = []
        self.publishers: set[bytes] = set()
        self.size = 0
        self.is_read_back = False
        self._read_back: asyncio.Future[None] | None = None

    def read_back(self) -> asyncio.Future[None]:
        """Return a future that is done when the shard has read the contents. It may be ignored."""
        if self._read_back is None:
            self._read_back = asyncio.get_running_loop().create_future()
            if self.is_read_back:
                self._read_back.set_result(None)
        return asyncio.shield(self._read_back)

    def finish(self) -> None:
        """Answer all who wait."""
        self.is_read_back = True
        for answer, data in self.answers:
            answer(data)
        if self._read_back is not None:
            self._read_back.set_result(None)
        # a publisher keeps its last contents, and must not keep their messages
        self.contents, self.answers, self.publishers = _NOTHING, [], set()


_NOTHING: Final = RecordContents()


class SharedLogWriter:
    """The queue of one shard's contents. It sends nothing before ``start``.

    count: how many shards there are.
    by_topic: ``shared_order`` is ``topic``.
    last: the number of this shard's last record.
    is_slowed: another shard lags far behind.
    on_stored: is called with the number of a record that the log has.
    on_sending: may complete contents that are about to be sent.
    woke_s: returns when this process last resumed after a pause, on the event loop's clock.
    """

    def __init__(
        self, codec: RecordCodec, committer: Committer, count: int, *, by_topic: bool
    ) -> None:
        self.last = 0
        self.is_slowed = False
        self.on_stored: Callable[[int], None] = lambda _: None
        self.on_sending: Callable[[RecordContents], None] = lambda _: None
        self.woke_s: Callable[[], float] = lambda: 0.0
        self._codec = codec
        self._committer = committer
        self._spacing_s = SPACING_S * count
        self._by_topic = by_topic
        self._loop = asyncio.get_running_loop()
        self._stream: SharedStream | None = None
        self._bytes_max = 1 << 16
        self._queue: deque[PendingRecord] = deque()
        self._in_flight: PendingRecord | None = None
        self._records: deque[bytes] = deque()
        """The records of ``_in_flight`` that are not read back. The first one is in flight."""
        self._has_room = False
        """The disk of the log has taken them. All go then, because fragments pin the log."""
        self._timer: asyncio.Handle | None = None
        self._begun_s = 0.0
        """When the record in flight was first sent."""
        self._sent_s = 0.0
        self._refusal = ""

    def start(self, stream: SharedStream, last: int) -> PendingRecord:
        """Begin to send, with new contents ahead of all that wait. Returns those contents.

        last: the number of this shard's last record.
        """
        self._stream, self._bytes_max, self.last = stream, stream.record_bytes_max, last
        self._queue.appendleft(first := PendingRecord(by_topic=self._by_topic))
        self._send_soon()
        return first

    def stop(self) -> None:
        """Send nothing more."""
        self._stream = None
        if self._timer is not None:
            self._timer.cancel()

    # ---------------------------------------------------------------------------- filling

    def newest(self, size: int) -> PendingRecord:
        """Return the contents to add to, behind all that was added before.

        size: the bytes that the caller adds.
        """
        queue = self._queue
        size += MESSAGE_BYTES
        if not queue or (queue[-1].size and queue[-1].size + size > self._bytes_max):
            queue.append(PendingRecord(by_topic=self._by_topic))
            self._send_soon()
        unwritten = queue[-1]
        unwritten.size += size
        self._committer.reserve(size)
        return unwritten

    def next(self) -> PendingRecord:
        """Return the contents that leave next, for what need not wait behind messages."""
        return self._queue[0] if self._queue else self.newest(0)

    def last_of(self, client_id: bytes) -> PendingRecord | None:
        """Return the last contents that have a message of a client, and are not read back."""
        for unwritten in (*reversed(self._queue), self._in_flight):
            if unwritten is not None and client_id in unwritten.publishers:
                return unwritten
        return None

    def last_with_packet_id(self, client_id: bytes) -> PendingRecord | None:
        """Like ``last_of``, but only for QoS 2 messages of a persistent session."""
        for unwritten in (*reversed(self._queue), self._in_flight):
            if unwritten is None or client_id not in unwritten.publishers:
                continue
            if any(packet_id[0] == client_id for packet_id in unwritten.contents.packet_ids):
                return unwritten
        return None

    @property
    def in_flight(self) -> PendingRecord | None:
        """The contents that were sent, and are not read back."""
        return self._in_flight

    @property
    def tail(self) -> PendingRecord | None:
        """The last contents that are not read back."""
        return self._queue[-1] if self._queue else self._in_flight

    # ---------------------------------------------------------------------------- sending

    def _send_soon(self) -> None:
        if self._in_flight or self._timer or not self._queue or self._stream is None:
            return
        spacing_s = SLOWED_SPACING_S if self.is_slowed else self._spacing_s
        # contents that are full spare no record by waiting
        is_full = len(self._queue) > 1 and not self.is_slowed
        wait_s = 0 if is_full else self._begun_s + spacing_s - self._loop.time()
        if wait_s > 0:
            self._timer = self._loop.call_later(wait_s, self._send_next)
        else:
            self._timer = self._loop.call_soon(self._send_next)

    def _send_next(self) -> None:
        self._timer = None
        self._in_flight = self._queue.popleft()
        self._in_flight.contents.date_ms = date_now_ms(self._committer)
        self.on_sending(self._in_flight.contents)
        self._records.extend(self._codec.pack(self._in_flight.contents, self._bytes_max))
        self._has_room = False
        self._begin_record()

    def _begin_record(self) -> None:
        self._begun_s = self._loop.time()
        self._send(wants_answer=False)  # as a rule it comes back, and an answer only costs time

    def _send(self, *, wants_answer: bool = True) -> None:
        self._sent_s = self._loop.time()
        if (stream := self._stream) is None:
            return
        self._has_room = self._has_room or stream.disk.takes(sum(map(len, self._records)))
        if self._has_room:
            stream.append(self._records[0], self.last, wants_answer=wants_answer)
        else:
            self._refusal = REFUSAL

    def send_again_if_due(self) -> None:
        """Repeat a record that has not come back (periodic). The log takes it only once."""
        if self._records and self._loop.time() - self._sent_s > SEND_AGAIN_S:
            self._send()

    async def answered(self, answer: Msg) -> None:
        """Take the stream's answer to a record. It is only a hint (rule 2)."""
        with suppress(StoreUnavailable):  # the stream has no leader: the record is sent again
            try:
                self.on_stored(read_answer(answer.data).get("seq", 0))
            except NatsRefusal as refusal:
                if refusal.number not in WRONG_LAST_SEQUENCE:  # else the log has a later record
                    self._refusal = refusal.description

    def superseded(self, number: int) -> None:
        """Follow a record of this shard's last process, which the log took before our first one."""
        if number > self.last:
            self.last = number
            if self._records:
                self._send()

    def read_back(self, number: int) -> None:
        """Note that the record in flight was read from the log, and has had its effects."""
        self.last, self._refusal = number, ""
        self._records.popleft()
        if self._records:
            self._begin_record()
            return
        written, self._in_flight = self._in_flight, None
        assert written is not None
        self._send_soon()
        written.finish()
        self._committer.release(written.size)

    @property
    def is_stuck(self) -> bool:
        """Whether a record has been in flight for too long.

        The time counts again from the end of a pause of this process: the log may have answered
        long ago, and the answer is still unread in the socket.
        """
        overdue_s = self._loop.time() - STUCK_S
        if self._in_flight is None or self._begun_s >= overdue_s:
            return False
        return self._stream is None or self.woke_s() < overdue_s

    async def wait_for(self, unwritten: PendingRecord) -> bool:
        """Wait until contents are read back, or the writer is stuck. Returns whether they are."""
        read_back = unwritten.read_back()
        while not (unwritten.is_read_back or self.is_stuck):
            await asyncio.wait([read_back], timeout=STUCK_AGAIN_S)
        read_back.cancel()
        return unwritten.is_read_back

    @property
    def refusal(self) -> str:
        """Why the stream has refused the record in flight, "" = it has not said so."""
        return self._refusal
