"""Finds out whether a message that needs a receipt has a subscriber on any shard.

No shard knows the subscriptions of another shard. So a record with such messages is also a *poll*:
every other shard answers, through the log, which of the messages had a subscriber there. If a
message had no subscriber anywhere, the record's writer publishes the receipt ``no_subscriber``.

A poll waits for a shard that is down, because that shard's sessions may still get the message.
Sometimes no answer can be obtained: a shard was given up or skipped the record, the log was
replaced, or too many polls are open. The writer then publishes a ``gap`` event with the fields of a
receipt.

Commands that discard the log of a stopped broker first apply the unsent answers
(``maintenance.stopped_log.finish_polls``).
"""

from collections import OrderedDict
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec

from broker_ext.broker import Broker
from broker_ext.delivery.ledger import MessageSummary
from broker_ext.events.receipts import NO_SUBSCRIBER, granted_qos
from broker_ext.shards.log.records import (
    ONLY_RETAINED,
    QOS_BITS,
    PollAnswer,
    RecordCodec,
    RecordContents,
)
from broker_ext.shards.log.writer import MESSAGE_BYTES
from broker_ext.shards.messages.group_assignment import MembershipTable
from broker_ext.shards.messages.outgoing import OutgoingRow, OutgoingRows
from storage.api import NO_LOCAL, DropState, Entry, StateKind
from storage.api.errors import StoreError
from storage.commit.policy import Wait
from storage.rows.kv import U64
from storage.topics.filters import matches

OPEN_BYTES_MAX: Final = 32 << 20
"""The memory limit of open polls, about 100,000 messages. Above it, the oldest poll ends."""


class _Poll(msgspec.Struct, array_like=True, gc=False):
    """An open poll, as it is stored.

    log_id: the log that contains the polled record.
    number: the number of that record.
    awaited: a bit for each shard that has not answered.
    summaries: topic, origin and Correlation Data of each message for which no QoS 1 or 2 subscriber
        is known yet, by index in the record.
    sent: the indexes of the messages that a subscriber has received with QoS 0.
    """

    log_id: bytes
    number: int
    awaited: int
    summaries: dict[int, tuple[bytes, bytes, bytes | None]]
    sent: set[int] = set()

    @property
    def size(self) -> int:
        return sum(
            len(topic) + len(origin) + len(correlation or b"") + MESSAGE_BYTES
            for topic, origin, correlation in self.summaries.values()
        )

    def note(self, subscribers: dict[int, int]) -> None:
        """Apply one shard's answer, which is the highest granted QoS by message index."""
        for place, qos in subscribers.items():
            if qos:
                self.summaries.pop(place, None)
            else:
                self.sent.add(place)


POLLS: Final = StateKind[_Poll](b"\x00shard/polls", _Poll)


class Polls:
    """The polls of one shard, and its answers to the polls of other shards.

    count: the number of shards.
    """

    def __init__(
        self,
        broker: Broker,
        codec: RecordCodec,
        table: MembershipTable,
        outgoing: OutgoingRows,
        count: int,
    ) -> None:
        self._router = broker.router
        self._online = broker.online
        self._committer = broker.committer
        self._receipts = broker.event_service.outcomes.receipts
        self._codec = codec
        self._table = table
        self._outgoing = outgoing
        self._open: OrderedDict[int, _Poll] = OrderedDict()
        self._bytes = 0
        self._awaiting: dict[int, OrderedDict[int, None]] = {
            shard: OrderedDict() for shard in range(count) if shard != codec.shard
        }
        """For each shard, the numbers of the open polls that it has not answered, in order."""
        self._given_up = 0
        """A bit for each shard that is given up, and down."""
        self._answers: list[PollAnswer] = []
        self._changed: set[int] = set()
        self._stored: set[int] = set()
        self._no_local: dict[bytes, list[bytes]] = {}
        """The No Local filters of the next record's offline publishers, by client id."""

    async def load(self, keys: Iterable[bytes]) -> None:
        """Resume the stored polls, and end the polls of a replaced log. Raises StoreError.

        keys: the keys of all states that the store had when it was opened.
        """
        for key in POLLS.among(keys):
            poll = await POLLS.read(self._committer.store, key)
            if poll is not None and poll.log_id == self._codec.log_id:
                self._stored.add(poll.number)
                self._add(poll)
                continue
            self._committer.submit(DropState(key))
            if poll is not None:
                self._publish(poll, is_known=not poll.awaited)

    def ask(self, contents: RecordContents) -> None:
        """Mark the messages that need receipts, in a record that is about to be sent."""
        if self._receipts is not None:
            wants = self._receipts.wants
            contents.polled = [
                place
                for place, (topic, _, flags, *_) in enumerate(contents.messages)
                if flags & QOS_BITS and not flags & ONLY_RETAINED and wants(topic)
            ]

    async def prepare(self, contents: RecordContents) -> None:
        """Load the No Local filters of publishers that disconnected before their record returned.

        A No Local subscription does not count for the client's own message, but the router does not
        know this option of an offline session. Call ``take`` in the same turn of the loop.
        """
        messages, found = contents.messages, dict[bytes, list[bytes]]()
        origins = {messages[place][3] for place in contents.polled} - {b""}
        while left := sorted(one for one in origins - found.keys() if self._online(one) is None):
            for origin in left:
                found[origin] = await self._no_local_filters(origin)
        self._no_local = {one: found[one] for one in found if self._online(one) is None}

    async def _no_local_filters(self, client_id: bytes) -> list[bytes]:
        snapshot = None
        with suppress(StoreError):  # the publisher then counts as a subscriber
            snapshot = await self._committer.store.snapshot(client_id)
        subscriptions = () if snapshot is None else snapshot.subscriptions
        return [one.filter for one in subscriptions if one.qos and one.options & NO_LOCAL]

    def take(self, number: int, shard: int, contents: RecordContents) -> None:
        """Handle the poll and the answers in a record. Call this before routing its messages."""
        if shard == self._codec.shard:
            self._begin(number, contents)
            self._no_local = {}
            return
        if contents.polled:
            self._answer(PollAnswer(number, self._subscribers(contents)))
        for answer in contents.answers:
            self._answered(shard, answer)

    def passed_over(self, through: int) -> None:
        """Tell the other shards that this shard has skipped all polls up to record ``through``."""
        self._answer(PollAnswer(through, None))

    def give_up(self, shards: Iterable[int]) -> None:
        """Set the shards whose answers are no longer awaited. Called periodically."""
        before, self._given_up = self._given_up, sum(1 << shard for shard in shards)
        if self._given_up & ~before:
            for poll in list(self._open.values()):
                self._end_if_answered(poll)

    def _answer(self, answer: PollAnswer) -> None:
        self._answers.append(answer)
        self._committer.join(self, Wait.BRIEFLY)

    def _subscribers(self, contents: RecordContents) -> dict[int, int]:
        found = {}
        for place in contents.polled:
            topic, _, _, origin, _, _ = contents.messages[place]
            if self._router.has_filter_for(topic):
                audience = self._router.audience(topic, origin)
                no_local = sum(matches(name, topic) for name in self._no_local.get(origin, ()))
                if audience is not None and (qos := granted_qos(audience, no_local)) is not None:
                    found[place] = qos
        return found

    # -------------------------------------------------------------------------- open polls

    def _begin(self, number: int, contents: RecordContents) -> None:
        summaries = {}
        for place in contents.polled:
            topic, _, _, origin, _, properties = contents.messages[place]
            if not self._table.matching(topic):  # else a group subscribes to the topic
                summary = MessageSummary.of(Entry(0, topic, b"", 1, properties=properties))
                summaries[place] = topic, origin, summary.correlation
        if not summaries:
            return
        poll = _Poll(self._codec.log_id, number, sum(1 << n for n in self._awaiting), summaries)
        self._add(poll)
        self._note(poll, self._subscribers(contents))
        while self._bytes > OPEN_BYTES_MAX:
            self._end(next(iter(self._open.values())))

    def _add(self, poll: _Poll) -> None:
        self._open[poll.number] = poll
        self._bytes += poll.size
        for shard, numbers in self._awaiting.items():
            if poll.awaited >> shard & 1:
                numbers[poll.number] = None

    def _answered(self, shard: int, answer: PollAnswer) -> None:
        """Apply an answer, and end earlier polls that still await the same shard.

        A shard answers in the order of the log, so it must have skipped those polls.
        """
        numbers = self._awaiting[shard]
        while numbers and (number := next(iter(numbers))) <= answer.number:
            poll = self._open[number]
            if number < answer.number or answer.subscribers is None:
                self._end(poll)
            else:
                del numbers[number]
                poll.awaited &= ~(1 << shard)
                self._note(poll, answer.subscribers)

    def _note(self, poll: _Poll, subscribers: dict[int, int]) -> None:
        self._bytes -= poll.size
        poll.note(subscribers)
        self._bytes += poll.size
        self._save(poll.number)
        self._end_if_answered(poll)

    def _end_if_answered(self, poll: _Poll) -> None:
        if not (poll.summaries and poll.awaited & ~self._given_up):
            self._end(poll)

    def _end(self, poll: _Poll) -> None:
        del self._open[poll.number]
        self._bytes -= poll.size
        for numbers in self._awaiting.values():
            numbers.pop(poll.number, None)
        self._save(poll.number)
        self._publish(poll, is_known=not poll.awaited)

    def _publish(self, poll: _Poll, *, is_known: bool) -> None:
        if self._receipts is None:
            return
        for place, fields in poll.summaries.items():
            summary = MessageSummary(0, *fields, expires_ms=0)
            if is_known:
                self._receipts.dropped(b"", summary, NO_SUBSCRIBER, in_flight=place in poll.sent)
            else:
                self._receipts.unknown(summary)

    def _save(self, number: int) -> None:
        self._changed.add(number)
        self._committer.accompany(self)

    def collect(self) -> None:
        """Add new answers and changed polls to the batch that the committer is closing.

        The batch also stores the position, so a crash neither loses nor duplicates a receipt.
        """
        if self._answers:
            answers, self._answers = self._answers, []
            self._outgoing.add(OutgoingRow(answers=answers, log_id=self._codec.log_id))
        changed, self._changed = self._changed, set()
        for number in changed:
            key = POLLS.prefix + U64.pack(number)
            if (poll := self._open.get(number)) is not None:
                self._stored.add(number)
                self._committer.submit(POLLS.put(poll, key))
            elif number in self._stored:
                self._stored.remove(number)
                self._committer.submit(DropState(key))
