"""Reads store format 13 for an upgrade. The format is released, so these layouts must not change.

The trees are those of format 12, and the journal, the topic watermarks (``mark``) and the lost
backlogs each have their own tree. These layouts are new:

    journal  number u64 -> the steps of one commit in MessagePack; checksum
    mark     highest offset u64 -> topic -> last deleted offset, in MessagePack; checksum
    filter   name -> u64 id, u64 subscribers, u64 lost offset, u16 topic_bytes, lost topic, filter;
             checksum
    loss     number u64 -> a lost backlog in MessagePack; if the loss was requested, u64 number of
             the last one before it that was not; checksum

The journal has the cursor, the claims and the inbound packet ids of each online consumer, and the
rows of such a consumer are outdated or absent. So the reader replays the journal first.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from struct import Struct, unpack_from
from typing import Any, ClassVar, Final, NamedTuple
from zlib import crc32

import msgspec

from storage.api import Claim, Delivery, Headroom, Loss, LostBacklog, RetainedDue, Subscription
from storage.encryption.keys import Keyring
from storage.upgrade.format12 import Format12
from storage.upgrade.layouts import (
    ENTRY,
    MASK,
    MESSAGE_SPACES,
    NONE,
    FixedLayout,
    OldBlock,
    checked,
    decode_entries,
)
from storage.upgrade.trees import Damaged

_COUNTERS: Final = FixedLayout(
    "head:Q floor:Q coarse:Q seen_ms:Q bytes_max:Q next_consumer:Q next_message:Q next_claim:Q"
    " next_queue:Q next_audit:Q"
)
_COUNTS: Final = FixedLayout("_:104s messages:Q _:56s journal_first:Q journal_next:Q")
"""The other numbers in the same row that the reader needs."""
_HEADROOM: Final = FixedLayout(
    "max_held_messages:Q max_held_bytes:Q max_dead_letters:Q max_dead_bytes:Q"
)
_BLOCK: Final = Struct(">BHQII")
_SPARSE: Final = 2
"""Flag of a block. Behind its table are u64 the number of offsets that it covers, and for each
entry u16 the distance from the first offset."""
_REQUESTED: Final = 1 << 62
"""The numbers of requested losses are above this."""

_TOPIC_SPACES: Final = frozenset({"subscription", "filter"})
"""The spaces that only `seal_topics` encrypts."""

_JOURNAL: Final = "the journal of its connected sessions"

StoredClaim = tuple[int, list[tuple[int, int, int, int, int]], int]


class _StoredLoss(NamedTuple):
    """A lost backlog, with the fields in the order of the stored MessagePack array."""

    client_id: bytes
    at_ms: int
    kind: str
    code: int
    reason: str
    after: int
    through: int
    messages: int
    filters: tuple[tuple[bytes, int], ...]


class _JournalStep(NamedTuple):
    """A change of one consumer.

    cursor: None if the consumer went offline, and its rows are current.
    incarnation: set in the step that brings the consumer online, which has its whole state.
    """

    consumer_id: int
    cursor: int | None = None
    next_packet_id: int = 0
    claims: Sequence[StoredClaim] = ()
    settled: Sequence[int] = ()
    received: Sequence[int] = ()
    released: Sequence[int] = ()
    incarnation: bytes = b""
    next_claim: int = 0


@dataclass(slots=True)
class _JournalState:
    """What the journal says of an online consumer."""

    next_claim: int
    cursor: int = 0
    next_packet_id: int = 0
    claims: dict[int, Claim] = field(default_factory=dict)
    inbound: set[int] = field(default_factory=set)

    def apply(self, cursor: int, step: _JournalStep) -> None:
        """Apply a step that leaves the consumer online."""
        self.cursor, self.next_packet_id = cursor, step.next_packet_id
        for number in step.settled:
            self.claims.pop(number, None)
        for number, deliveries, member in step.claims:
            self.claims[number] = Claim(number, tuple(Delivery(*one) for one in deliveries), member)
            self.next_claim = max(self.next_claim, number + 1)
        self.inbound.update(step.received)
        self.inbound.difference_update(step.released)


def unpacked[T](packed: bytes, layout: type[T], what: str) -> T:
    """Decode MessagePack. Raises Damaged."""
    try:
        return msgspec.msgpack.decode(packed, type=layout)
    except msgspec.DecodeError:
        raise Damaged(f"{what} is damaged") from None


class Format13(Format12):
    """The reader for format 13."""

    FORMAT = 13
    CONSUMER = FixedLayout(
        "generation:16s expiry_s:Q user_bytes:H login_bytes:H incarnation:16s cursor:Q next_claim:Q"
        " next_copy:Q next_packet_id:H detached_ms:Q created_ms:Q version:B qos0_after:Q"
        " subscriptions:I"
    )
    SUBSCRIPTION = FixedLayout(
        "qos:B options:B identifier:I from_offset:Q behind:Q through:Q denied_ms:Q subscribed_at:Q"
        " topic_bytes:H"
    )
    FILTER = FixedLayout("_:16s lost:Q topic_bytes:H")
    JOURNAL_STEPS: ClassVar[type[list[Any]]] = list[_JournalStep]
    LOSS: ClassVar[type[Any]] = _StoredLoss
    MESSAGE_SPACES = MESSAGE_SPACES | {"mark", "loss"}
    ENTRY_FLAGS = 0x0C

    def _place(self, space: str) -> tuple[str, bytes]:
        if space == "journal" or space in self.MESSAGE_SPACES:
            return space, b""
        return super()._place(space)

    def _read_counters(self) -> dict[str, int]:
        packed = self._meta(b"ends")
        counters, _ = _COUNTERS.read(packed)
        self._counts, _ = _COUNTS.read(packed)
        return counters | {
            "deleted": counters["head"] - counters["floor"] - self._counts["messages"]
        }

    def _block(self, first: int, raw: bytes) -> OldBlock:
        flags, count, stored_ms, names_bytes, crc = _BLOCK.unpack_from(raw.ljust(_BLOCK.size))
        table_at = _BLOCK.size + names_bytes
        offsets_at = table_at + count * ENTRY.size
        bodies_at = offsets_at + (8 + 2 * count if flags & _SPARSE else 0)
        covered_bytes = raw[: _BLOCK.size - 4] + raw[_BLOCK.size : bodies_at]
        if bodies_at > len(raw) or crc32(covered_bytes, first & MASK) != crc:
            raise Damaged(f"the block at offset {first} is damaged")
        covered, distances = count, list(range(count))
        if flags & _SPARSE:
            covered, *distances = unpack_from(f">Q{count}H", raw, offsets_at)
        entries = decode_entries(
            first,
            raw[_BLOCK.size : table_at],
            raw[table_at:offsets_at],
            raw[bodies_at:],
            distances=distances,
            flag_bits=self.ENTRY_FLAGS,
        )
        return OldBlock(first, first + covered - 1, stored_ms, entries)

    def _subscription(self, packed: bytes) -> Subscription:
        fields, names = self.SUBSCRIPTION.read(packed)
        behind, through, size = (fields.pop(name) for name in ("behind", "through", "topic_bytes"))
        fields = {name: value for name, value in fields.items() if value != NONE}
        due = None if behind == NONE else RetainedDue(behind, through, names[:size])
        return Subscription(names[size:], retained=due, **fields)

    def unlock(self, keyring: Keyring | None, path: str) -> None:
        """Find the keys as for format 12. With `seal_topics`, a key row also has the topic key."""
        has_plain = False
        spaces: set[str] = set()
        for key, packed in self._key_rows():
            self._bound_id = packed[:16]
            state = self._add_key(key, packed[16:], keyring, path)
            has_plain |= state[:1] != b"\x00"
            spaces |= self.MESSAGE_SPACES | _TOPIC_SPACES if state[1:] else self.MESSAGE_SPACES
        self.encrypted = dict.fromkeys(spaces, has_plain)

    # --------------------------------------------------------------------------------- consumers

    def _journal_steps(self) -> Iterator[Any]:
        """Yield all steps of the journal in order, in the layout of JOURNAL_STEPS."""
        expected = self._counts["journal_first"]
        for _, raw in self._rows("journal"):
            yield from unpacked(checked(raw, expected, _JOURNAL), self.JOURNAL_STEPS, _JOURNAL)
            expected += 1
        if expected != self._counts["journal_next"]:
            raise Damaged(f"{_JOURNAL} is incomplete")

    @cached_property
    def _online(self) -> dict[int, _JournalState]:
        """The state of each online consumer after replaying the journal, by consumer id."""
        online: dict[int, _JournalState] = {}
        for step in self._journal_steps():
            if step.incarnation:
                online[step.consumer_id] = _JournalState(step.next_claim)
            if step.consumer_id not in online:
                raise Damaged(f"{_JOURNAL} is damaged")
            if step.cursor is None:
                del online[step.consumer_id]
            else:
                online[step.consumer_id].apply(step.cursor, step)
        return online

    def _consumer_fields(self, number: int, packed: bytes) -> dict[str, Any]:
        fields = super()._consumer_fields(number, packed)
        login_bytes, names = fields.pop("login_bytes"), fields["client_id"]
        fields.update(login=names[:login_bytes], client_id=names[login_bytes:])
        if fields.pop("subscriptions") != self._count_own("subscription", number):
            raise Damaged(f"a subscription of consumer {number} is missing")
        if state := self._online.get(number):
            fields.update(
                cursor=state.cursor,
                next_claim=state.next_claim,
                next_packet_id=state.next_packet_id,
            )
        return fields

    def claims(self, owner: int) -> Iterator[Claim]:
        state = self._online.get(owner)
        return iter(sorted(state.claims.values())) if state else super().claims(owner)

    def inbound(self, owner: int) -> list[int]:
        state = self._online.get(owner)
        return sorted(state.inbound) if state else super().inbound(owner)

    def count(self, space: str) -> int:
        """Count the rows of a space, including claims and packet ids that are in the journal."""
        rows = super().count(space)
        if space == "claim":
            rows += sum(len(state.claims) for state in self._online.values())
        elif space == "inbound":
            rows += sum(len(state.inbound) for state in self._online.values())
        return rows

    # ------------------------------------------------------------------------- losses and limits

    def marks(self) -> Iterator[tuple[bytes, int]]:
        """Yield the topic watermarks. If a topic occurs repeatedly, its highest offset counts."""
        for key, raw in self._rows("mark"):
            highest = int.from_bytes(key)
            what = f"the row of marks up to {highest}"
            yield from unpacked(checked(raw, highest, what), dict[bytes, int], what).items()

    def _filters(self) -> Iterator[tuple[bytes, bytes, dict[str, Any]]]:
        """Yield each filter, the topic of its last lost message, and its numeric fields."""
        for _, raw in self._rows("filter"):
            fields, names = self.FILTER.read(checked(raw, 0, "a filter of its sessions"))
            size = fields["topic_bytes"]
            yield names[size:], names[:size], fields

    def filter_losses(self) -> dict[bytes, tuple[Loss, bytes, Loss]]:
        return {
            name: (Loss(topic, fields["lost"]), b"", Loss(b"", 0))
            for name, topic, fields in self._filters()
        }

    def lost_backlogs(self) -> list[LostBacklog]:
        what = "the record of a lost backlog"
        rows: list[tuple[int, int, bytes]] = []
        for key, raw in self._rows("loss"):
            place = number = int.from_bytes(key)
            packed = checked(raw, number ^ (number >> 32), what)
            if number > _REQUESTED:
                place, packed = int.from_bytes(packed[-8:]), packed[:-8]
            rows.append((place, number, packed))
        losses = (unpacked(packed, self.LOSS, what) for _, _, packed in sorted(rows))
        return [LostBacklog(**lost._asdict()) for lost in losses]

    def headroom(self) -> Headroom | None:
        if not self._get("meta", b"headroom"):
            return None
        return Headroom(**_HEADROOM.read(self._meta(b"headroom"))[0])
