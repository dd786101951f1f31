"""The journal saves the progress of all online consumers in one row per commit, instead of a row
each.

A consumer's *progress* is its cursor, claims and inbound packet ids, and a *step* is one change of
that progress. The progress of an online consumer is in the journal and in the writer's memory
(``ConsumerProgress``). An offline consumer has its progress in its own rows.
``storage.engine.consumers.transitions`` moves the data between the two places.

    key    number u64, from ``StoreCounters.journal_first`` up to ``journal_next``, without gaps
    value  the steps of one batch in MessagePack, each an array (``Step``); checksum

Replaying the rows restores the state in memory, including its order. So a replica writes the same
rows whether or not it has restarted. When the journal exceeds its capacity, a snapshot of all
online consumers replaces the rows.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import batched, zip_longest
from typing import Final, NamedTuple

import msgspec

from storage.api import OWN_COPY, Claim
from storage.rows.checksum import CRC_BYTES, is_sound, with_crc
from storage.rows.kv import U64, ReadTxn, Space, WriteTxn
from storage.rows.meta import MetaDamaged, StoreCounters
from storage.rows.records import ConsumerRow

CAPACITY_BYTES_MIN: Final = 256 << 10
CAPACITY_FACTOR: Final = 4
"""The journal may grow by this many times its snapshot, and by CAPACITY_BYTES_MIN in any case."""
ROW_BYTES: Final = 256
"""The overhead that each row adds to the journal's size, so that small rows do not pile up."""
ROW_CONSUMERS: Final = 96
"""How many consumers share one row of a snapshot, which then fills about a page. A longer row needs
adjacent free pages, which LMDB seldom has, so each snapshot would extend the file."""


class Step(NamedTuple):
    """A change of one consumer, with the fields of ``Advance``. Defaults may be left out.

    cursor: None means that the consumer goes offline.
    incarnation: set only in the step that brings the consumer online, which has its whole state.
    next_claim: set only in that step.
    """

    consumer_id: int
    cursor: int | None = None
    next_packet_id: int = 0
    claims: Sequence[Claim] = ()
    settled: Sequence[int] = ()
    received: Sequence[int] = ()
    released: Sequence[int] = ()
    unsent_after: int | None = None
    incarnation: bytes = b""
    next_claim: int = 0
    fingerprints: Sequence[int] = ()


_encode: Final = partial(msgspec.msgpack.encode, enc_hook=list)
_decode: Final = msgspec.msgpack.Decoder(list[Step]).decode


@dataclass(slots=True, eq=False)
class ConsumerProgress:
    """The part of a consumer that changes with every delivery.

    inbound: the inbound QoS 2 packet ids, each with its fingerprint or 0.
    """

    id: int
    incarnation: bytes
    cursor: int
    next_claim: int
    next_packet_id: int
    claims: dict[int, Claim] = field(default_factory=dict)
    inbound: dict[int, int] = field(default_factory=dict)
    unsent_after: int | None = None

    @classmethod
    def of(cls, record: ConsumerRow) -> ConsumerProgress:
        """Return the progress in a record, without claims and inbound packet ids."""
        return cls(
            record.id, record.incarnation, record.cursor, record.next_claim, record.next_packet_id
        )

    def in_flight(self) -> list[int]:
        """Return the offsets of its unsettled deliveries from the history."""
        if not self.claims:
            return []
        return [
            offset
            for claim in self.claims.values()
            for offset, _, _, state, _ in claim.deliveries
            if not state & OWN_COPY
        ]

    def unacknowledged(self) -> list[int]:
        """Return the offsets of the unsettled deliveries that the client has not answered with
        PUBREC."""
        return [offset for claim in self.claims.values() for offset in claim.unacknowledged()]

    def position(self) -> int:
        """Return the lowest offset that the cursor may go back to."""
        unsent_after = self.unsent_after
        return self.cursor if unsent_after is None else min(self.cursor, unsent_after)

    def change(
        self,
        claims: Sequence[Claim],
        settled: Sequence[int],
        received: Sequence[int],
        released: Sequence[int],
        fingerprints: Sequence[int],
    ) -> None:
        """Apply these fields of a step."""
        for number in settled:
            self.claims.pop(number, None)
        for claim in claims:
            number = claim.number
            self.claims[number] = claim
            if number >= self.next_claim:
                self.next_claim = number + 1
        if received:
            self.inbound.update(zip_longest(received, fingerprints, fillvalue=0))
        for packet_id in released:
            self.inbound.pop(packet_id, None)

    def whole(self) -> Step:
        """Return the step that brings the consumer online."""
        return Step(
            self.id,
            self.cursor,
            self.next_packet_id,
            list(self.claims.values()),
            (),
            list(self.inbound),
            (),
            self.unsent_after,
            self.incarnation,
            self.next_claim,
            list(self.inbound.values()),
        )


class Journal:
    """The online consumers by id, for one thread.

    steps: the steps of the current batch.
    """

    __slots__ = ("_next", "online", "steps")

    def __init__(self) -> None:
        self.online: dict[int, ConsumerProgress] = {}
        self.steps: list[tuple[object, ...]] = []
        self._next = 0

    def follow(self, txn: ReadTxn, counters: StoreCounters) -> Journal:
        """Replay the rows that were written since the last call. Raises MetaDamaged."""
        if self._next <= counters.journal_first:
            self.online = {}
            self._next = counters.journal_first
        while self._next < counters.journal_next:
            raw = txn.get(Space.JOURNAL, U64.pack(self._next))
            if raw is None or len(raw) <= CRC_BYTES or not is_sound(raw, self._next):
                raise MetaDamaged("the journal of its connected sessions is damaged")
            for step in _decode(raw[:-CRC_BYTES]):
                self._replay(step)
            self._next += 1
        return self

    def _replay(self, step: Step) -> None:
        number = step.consumer_id
        if step.cursor is None:
            del self.online[number]
            return
        if step.incarnation:
            self.online[number] = ConsumerProgress(number, step.incarnation, 0, step.next_claim, 0)
        progress = self.online[number]
        progress.cursor, progress.next_packet_id = step.cursor, step.next_packet_id
        progress.unsent_after = step.unsent_after
        progress.change(step.claims, step.settled, step.received, step.released, step.fingerprints)

    def begin(self, progress: ConsumerProgress) -> None:
        """Bring a consumer online, or note its new incarnation."""
        self.online[progress.id] = progress
        self.steps.append(progress.whole())

    def move(self, progress: ConsumerProgress, cursor: int) -> None:
        """Set the cursor of an online consumer."""
        progress.cursor = cursor
        self.steps.append(
            Step(progress.id, cursor, progress.next_packet_id, unsent_after=progress.unsent_after)
        )

    def end(self, progress: ConsumerProgress) -> None:
        """Forget an online consumer."""
        del self.online[progress.id]
        self.steps.append((progress.id,))

    def in_flight(self) -> Iterator[int]:
        """Yield the offsets of the unsettled deliveries of all online consumers."""
        for progress in self.online.values():
            if progress.claims:
                yield from progress.in_flight()

    def save(self, txn: WriteTxn, counters: StoreCounters) -> None:
        """Write the steps of a batch."""
        if not self.steps:
            return
        rows = [_encode(self.steps)]
        self.steps = []
        counters.journal_capacity -= len(rows[0]) + ROW_BYTES
        if counters.journal_capacity < 0 or not self.online:
            for number in range(counters.journal_first, counters.journal_next):
                txn.delete(Space.JOURNAL, U64.pack(number))
            rows = self._snapshot()
            counters.journal_first = counters.journal_next
            counters.journal_capacity = max(
                CAPACITY_BYTES_MIN, CAPACITY_FACTOR * sum(map(len, rows))
            )
        for packed in rows:
            txn.put(
                Space.JOURNAL,
                U64.pack(counters.journal_next),
                with_crc(packed, counters.journal_next),
            )
            counters.journal_next += 1

    def _snapshot(self) -> list[bytes]:
        """Return the rows that have the whole state of all online consumers."""
        steps = [progress.whole() for progress in self.online.values()]
        return [_encode(some) for some in batched(steps, ROW_CONSUMERS, strict=False)]
