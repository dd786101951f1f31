"""Batches a shard's messages into records, and appends the records to the shared log.

Each shard has one record in flight, and meanwhile fills the next record. A write is complete when
the shard *reads the record back* from the log. So no acknowledgement from NATS can be lost, and a
lagging shard slows its own publishers. A *stalled* shard, which cannot store messages and has
stopped reading the log, reads back through ``look_ahead``.
"""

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
"""The interval between records while a running shard lags far behind."""
SEND_AGAIN_S: Final = 0.5
STUCK_S: Final = 3.0
"""If a record is in flight for this long, the log counts as unavailable."""
STUCK_AGAIN_S: Final = 0.25
MESSAGE_BYTES: Final = 256
"""The approximate memory of a queued message, without its topic and payload."""


class PendingRecord:
    """Record contents that are being filled or are in flight, and the callers that await them.

    answers: (function, argument) pairs, which are called in order when the record is read back.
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
        """Return a future that completes when the record is read back. Awaiting is optional."""
        if self._read_back is None:
            self._read_back = asyncio.get_running_loop().create_future()
            if self.is_read_back:
                self._read_back.set_result(None)
        return asyncio.shield(self._read_back)

    def finish(self) -> None:
        """Mark the record as read back, run the callbacks and wake the waiters."""
        self.is_read_back = True
        for answer, data in self.answers:
            answer(data)
        if self._read_back is not None:
            self._read_back.set_result(None)
        # A publisher keeps a reference to its last record, so release the messages.
        self.contents, self.answers, self.publishers = _NOTHING, [], set()


_NOTHING: Final = RecordContents()


class SharedLogWriter:
    """Queues and sends one shard's records. Nothing is sent before ``start``.

    Every shard reads every record, so the total cost would grow with the square of the number of
    shards. To prevent that, records are sent ``SPACING_S * count`` apart. The first record after an
    idle period is sent immediately.

    count: the number of shards.
    by_topic: ``shared_order`` is ``topic``.
    last: the number of this shard's last record.
    is_slowed: a running shard lags far behind.
    on_stored: is called with the record's number when NATS confirms a record.
    on_sending: may add to contents just before they are sent.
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
        """The fragments of ``_in_flight`` that are not read back. Only the first is in flight."""
        self._has_room = False
        """Whether the log's disk had space for these fragments.

        The space is checked once for all fragments, because incomplete contents prevent trimming.
        """
        self._timer: asyncio.Handle | None = None
        self._begun_s = 0.0
        """When the record in flight was first sent."""
        self._sent_s = 0.0
        self._refusal = ""

    def start(self, stream: SharedStream, last: int) -> PendingRecord:
        """Start sending. Returns an empty record that will be sent before all queued records.

        last: the number of this shard's last record in the log.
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
        """Return the last queued record, or a new record if ``size`` more bytes do not fit.

        The bytes are reserved at the committer, so the same limit pauses publishers whether the log
        or the store is slow (P12).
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
        """Return the record that is sent next, for items that may overtake queued messages.

        If no record is queued, this queues an empty record.
        """
        return self._queue[0] if self._queue else self.newest(0)

    def last_of(self, client_id: bytes) -> PendingRecord | None:
        """Return the last pending record that contains a message from a client."""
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
        """The record that was sent and is not read back yet."""
        return self._in_flight

    @property
    def tail(self) -> PendingRecord | None:
        """The last record that is queued or in flight."""
        return self._queue[-1] if self._queue else self._in_flight

    # ---------------------------------------------------------------------------- sending

    def _send_soon(self) -> None:
        if self._in_flight or self._timer or not self._queue or self._stream is None:
            return
        spacing_s = SLOWED_SPACING_S if self.is_slowed else self._spacing_s
        # Waiting cannot add more messages to a full record.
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
        self._send(wants_answer=False)  # the record is normally pushed back, so skip the reply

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
        """Resend an overdue record, which the log stores only once. Called periodically."""
        if self._records and self._loop.time() - self._sent_s > SEND_AGAIN_S:
            self._send()

    async def answered(self, answer: Msg) -> None:
        """Handle the stream's reply, which is only a hint: ``read_back`` completes a write."""
        with suppress(StoreUnavailable):  # the stream has no leader: the record is sent again
            try:
                self.on_stored(read_answer(answer.data).get("seq", 0))
            except NatsRefusal as refusal:
                if refusal.number not in WRONG_LAST_SEQUENCE:  # else the log has a later record
                    self._refusal = refusal.description

    def superseded(self, number: int) -> None:
        """Continue after a late record from this shard's previous process.

        The record in flight names an outdated predecessor, and is therefore sent again.
        """
        if number > self.last:
            self.last = number
            if self._records:
                self._send()

    def read_back(self, number: int) -> None:
        """Complete the record in flight, which the shard has read from the log and applied."""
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
        """Wait until a record is read back. Returns False if the writer gets stuck first."""
        read_back = unwritten.read_back()
        while not (unwritten.is_read_back or self.is_stuck):
            await asyncio.wait([read_back], timeout=STUCK_AGAIN_S)
        read_back.cancel()
        return unwritten.is_read_back

    @property
    def refusal(self) -> str:
        """Why the record in flight was refused, or "" if no refusal is known."""
        return self._refusal
