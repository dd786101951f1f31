"""Limits bursts of receipts to what their subscribers on all shards can queue.

One deletion report can produce many receipts, so a broker publishes only a quota at a time
(``retention.report_pace``). With shards, the subscribers (*readers*) can be anywhere. So a shard
asks all shards, including itself, for their quota. It divides the smallest answer by the number of
shards, because all shards may publish at once. With two shards that answer 1,000 and 400, the
asking shard may publish 200 receipts.

Questions and answers are plain NATS messages.
"""

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
from nats.aio.msg import Msg

from broker_ext.broker import Broker
from broker_ext.events.reports import Quota
from broker_ext.retention.report_pace import READER_TIMEOUT_S
from broker_ext.shards.coordination.heartbeats import ShardWatch
from broker_ext.shards.log.reader import SharedLogReader
from broker_ext.shards.log.stream import SharedStream
from broker_ext.shards.messages.outgoing import OutgoingRows
from storage.api.errors import StoreError

ANSWER_S: Final = 2.0


class _QuotaAnswer(msgspec.Struct, frozen=True):
    """How many receipts the readers on one shard can accept.

    at: the last record that the shard had read when it measured the quota.
    quota: is None if the readers can accept nothing.
    has_reader: a reader is online on that shard.
    """

    shard: int
    at: int
    quota: Quota | None = msgspec.field(name="room")
    has_reader: bool


class _SilentShard(NamedTuple):
    """A shard that does not answer.

    until: the values of the event publisher's counters at which the assumed quota is used up.
    """

    since_s: float
    until: Quota


_decode_question: Final = msgspec.msgpack.Decoder(int).decode
_decode_answer: Final = msgspec.msgpack.Decoder(_QuotaAnswer).decode


class ReceiptQuota:
    """Replaces the quota of the local ``ReportPace``, and reports that quota to all shards."""

    def __init__(
        self,
        broker: Broker,
        stream: SharedStream,
        reader: SharedLogReader,
        outgoing: OutgoingRows,
        watch: ShardWatch,
    ) -> None:
        assert broker.shard is not None
        self._index, self._count = broker.shard.index, broker.shard.count
        self._committer = broker.committer
        self._pace = broker.retention.report_pace
        self._reports = broker.event_service.reports
        self._publisher = broker.event_service.publisher
        self._stream = stream
        self._reader = reader
        self._outgoing = outgoing
        self._watch = watch
        self._loop = asyncio.get_running_loop()
        self._row: int | None = None
        """The last outgoing row that the open question covers, or None without a question."""
        self._asked: tuple[int, float] | None = None
        """The position once that row was read back, and when the question was first sent."""
        self._answers: dict[int, _QuotaAnswer] = {}
        self._silences: dict[int, _SilentShard] = {}
        self._is_asked = asyncio.Event()
        self._reports.quota = self.quota
        stream.listen(stream.subjects.quota_question, self._heard_question)
        stream.listen(stream.subjects.quota_answer, self._heard_answer)

    # ------------------------------------------------------------------------------- asking

    async def quota(self) -> Quota | None:
        """Return how much may be published now, or None if the caller must ask again later.

        An answer counts only if the answering shard had already read this shard's earlier events.
        Raises StoreError.
        """
        if self._row is None:
            self._publisher.flush()
            self._row = self._outgoing.last
        if not self._outgoing.has_written(self._row):
            return None
        if self._asked is None:
            self._asked = self._reader.at, self._loop.time()
        rooms = [self._quota_of(shard, *self._asked) for shard in range(self._count)]
        known = [quota for quota in rooms if quota is not None]
        if len(known) < len(rooms):
            question = msgspec.msgpack.encode(self._asked[0])
            self._stream.tell(self._stream.subjects.quota_question, question)
            return None
        self._row = self._asked = None
        return Quota(min(quota.messages for quota in known), min(quota.bytes for quota in known))

    def _quota_of(self, shard: int, at: int, asked_s: float) -> Quota | None:
        answer = self._answers.get(shard)
        if self._watch.phase(shard) == "up":
            if answer is not None and answer.at >= at:
                self._silences.pop(shard, None)
                return answer.quota and self._part_of(answer.quota)
            if self._loop.time() - asked_s < ANSWER_S:
                return None
        return self._quota_of_silent(shard)

    def _quota_of_silent(self, shard: int) -> Quota | None:
        """Return the quota to assume for a shard that is not up, or does not answer.

        The shard is granted one quota. After that, receipts wait as they do for a reader with a
        full queue. The wait ends after READER_TIMEOUT_S if a reader is online on another shard, or
        when the silent shard is given up.
        """
        publisher, part, now_s = self._publisher, self._part_of(self._pace.half), self._loop.time()
        until = Quota(publisher.events + part.messages, publisher.bytes + part.bytes)
        since_s, until = self._silences.setdefault(shard, _SilentShard(now_s, until))
        is_abandoned = now_s - since_s >= READER_TIMEOUT_S and self._has_reader_beside(shard)
        if is_abandoned or self._watch.is_left_behind(shard):
            return part
        left = Quota(until.messages - publisher.events, until.bytes - publisher.bytes)
        return left if min(left) > 0 else None

    def _part_of(self, quota: Quota) -> Quota:
        return Quota(max(quota.messages // self._count, 1), max(quota.bytes // self._count, 1))

    def _has_reader_beside(self, shard: int) -> bool:
        others = (one for one in self._answers.values() if one.shard != shard)
        return any(one.has_reader and self._watch.phase(one.shard) == "up" for one in others)

    async def _heard_answer(self, message: Msg) -> None:
        with suppress(msgspec.DecodeError):
            answer = _decode_answer(message.data)
            if 0 <= answer.shard < self._count:
                self._answers[answer.shard] = answer

    # ---------------------------------------------------------------------------- answering

    async def _heard_question(self, message: Msg) -> None:
        with suppress(msgspec.DecodeError):
            if _decode_question(message.data) <= self._reader.at:
                self._is_asked.set()

    async def answer(self) -> None:
        """Measure and broadcast the local quota whenever a shard asks. Runs until cancelled."""
        while True:
            await self._is_asked.wait()
            self._is_asked.clear()
            at = self._reader.at
            self._pace.has_reader_elsewhere = self._has_reader_beside(self._index)
            with suppress(StoreError):  # the committer reports it
                await self._committer.barrier()
                quota = await self._pace.quota()
                answer = _QuotaAnswer(self._index, at, quota, self._reports.has_reader_beside(b""))
                self._stream.tell(
                    self._stream.subjects.quota_answer, msgspec.msgpack.encode(answer)
                )
