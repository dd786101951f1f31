"""Reads and writes the database's own metadata: its format, identity, counters and timeline.

Rows in Space.META, each with a checksum:

    b"format"    u32 FORMAT
    b"identity"  16s db_id, 16s generation, u64 boot
    b"opened"    the identity of the last opening: only after ``Identity.renew``
    b"ends"      u64 for each field of StoreCounters
    b"applied"   u64 sequence, 16s digest: only of a replica (storage.log)
    b"headroom"  u64 for each field of Headroom: only after a conversion of format 3
    b"timeline"  ``Timeline`` in MessagePack (storage.system.timeline)
"""

from contextlib import suppress
from dataclasses import dataclass, fields
from operator import attrgetter
from pathlib import Path
from struct import Struct
from typing import Any, Final, Literal, NamedTuple

import msgspec

from storage.api import Headroom, LogState
from storage.api.errors import StoreOfOtherVersion
from storage.rows.checksum import CRC_BYTES, checked, is_sound, with_crc
from storage.rows.kv import MAX_OFFSET, ReadTxn, Space, WriteTxn
from storage.system.timeline import Timeline

FORMAT: Final = 17
"""The version of all layouts."""
OLDEST_READ_FORMAT: Final = 16
"""Later formats only add optional fields, so a store of this format needs no conversion.

Opening such a store raises its format number. storage.upgrade converts older stores.
"""

_FORMAT_KEY: Final = b"format"
_IDENTITY_KEY: Final = b"identity"
_OPENED_KEY: Final = b"opened"
_COUNTERS_KEY: Final = b"ends"
_APPLIED_KEY: Final = b"applied"
_HEADROOM_KEY: Final = b"headroom"
_TIMELINE_KEY: Final = b"timeline"
_FORMAT: Final = Struct(">I")
_IDENTITY: Final = Struct(">16s16sQ")
_APPLIED: Final = Struct(">Q16s")
_HEADROOM: Final = Struct(">4Q")
_COUNTERS: Final = Struct(">27Q")


class MetaDamaged(Exception):
    """The database cannot be used: it, or a row about itself, is damaged."""


def _read_row(txn: ReadTxn, key: bytes, layout: Struct) -> tuple[Any, ...]:
    """Read a row. Raises MetaDamaged."""
    raw = txn.get(Space.META, key)
    if raw is None:
        raise MetaDamaged(f"its {key.decode()} is missing")
    packed = checked(raw, 0, layout)
    if packed is None or len(packed) != layout.size:
        raise MetaDamaged(f"its {key.decode()} is damaged")
    return layout.unpack(packed)


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity of a database. The ids are hex digits.

    db_id: stays for ever.
    generation: a random name for one life of the database (storage.disk.identity).
    boot: how often the database was opened.
    """

    db_id: str
    generation: str
    boot: int

    def write(self, txn: WriteTxn) -> None:
        """Write the identity and the format."""
        write_format(txn)
        txn.put(Space.META, _IDENTITY_KEY, self._row())

    def _row(self) -> bytes:
        db_id, generation = bytes.fromhex(self.db_id), bytes.fromhex(self.generation)
        return with_crc(_IDENTITY.pack(db_id, generation, self.boot))

    def renew(self, txn: WriteTxn) -> None:
        """Write the new generation of a closed database, which also leaves its cluster."""
        txn.put(Space.META, _OPENED_KEY, read_last_opening(txn)._row())  # noqa: SLF001 - own class
        self.write(txn)
        txn.delete(Space.META, _APPLIED_KEY)


@dataclass(slots=True)
class StoreCounters:
    """The numbers that a commit may change.

    head: the last offset.
    floor: every entry up to here is deleted.
    coarse: up to this offset, any topic may have deleted entries
        (storage.engine.deletion.watermarks).
    seen_ms: the time of the latest batch that does more than poll.
    bytes_max: as in Opened; 0 means that it is not known yet.
    next_...: the next ids of consumers and filter states; in the outbox, those of messages, claims,
        queues and audit records.
    blocks: how many blocks the history has.
    bytes: the size of these blocks.
    messages: how many entries the history has.
    marks: how many topic watermarks are stored.
    marks_merged: how many topic watermarks there were after the last merge.
    indexed: the offset up to which blocks are indexed (storage.engine.deletion.compaction).
    cleaned: the offset up to which compaction has deleted unneeded entries at least once.
    watermark: the highest offset that compaction or a deletion has ever reached. It is unrelated to
        the watermarks of topics.
    released: where the RELEASE tasks continue.
    revisited: where the REVISIT tasks continue.
    journal_...: see storage.engine.consumers.journal.
    lost: the highest offset that any filter has lost (``FilterState.lost``).
    forced: the highest offset that was deleted regardless of whether a consumer needed it.
    ended: the highest offset that has had the marker ENDED (storage.engine.deletion.tasks).
    """

    head: int = 0
    floor: int = 0
    coarse: int = 0
    seen_ms: int = 0
    bytes_max: int = 0
    next_consumer: int = 1
    next_message: int = 1
    next_claim: int = 1
    next_queue: int = 1
    next_audit: int = 1
    next_filter: int = 1
    blocks: int = 0
    bytes: int = 0
    messages: int = 0
    marks: int = 0
    marks_merged: int = 0
    indexed: int = 0
    cleaned: int = 0
    watermark: int = 0
    released: int = 0
    revisited: int = 0
    journal_first: int = 1
    journal_next: int = 1
    journal_capacity: int = 0
    lost: int = 0
    forced: int = 0
    ended: int = 0

    def primary(self) -> StoreCounters:
        """Return the numbers that a rebuilt database cannot derive: those up to next_audit."""
        return StoreCounters(*self.values()[:10])

    def take(
        self, kind: Literal["filter", "consumer", "message", "claim", "queue", "audit"]
    ) -> int:
        """Allocate the next id of a kind. Ids are never reused."""
        number: int = getattr(self, f"next_{kind}")
        setattr(self, f"next_{kind}", number + 1)
        return number

    def values(self) -> tuple[int, ...]:
        """Return all numbers, in the order of the row."""
        return _VALUES(self)

    def write(self, txn: WriteTxn, before: tuple[int, ...] = ()) -> None:
        """Write the row, unless the values equal ``before``."""
        if (values := self.values()) != before:
            txn.put(Space.META, _COUNTERS_KEY, with_crc(_COUNTERS.pack(*values)))

    def log(self, identity: Identity) -> LogState:
        """Return the state of the history."""
        whose = identity.db_id, identity.generation, identity.boot
        return LogState(*whose, self.head, self.floor, self.bytes, self.messages, self.forced)


_VALUES: Final = attrgetter(*(field.name for field in fields(StoreCounters)))


class Applied(NamedTuple):
    """The sequence number and digest of the last applied record of the cluster log. 0 means no
    record."""

    sequence: int = 0
    digest: bytes = bytes(16)

    def write(self, txn: WriteTxn) -> None:
        """Store this position in the cluster log."""
        txn.put(Space.META, _APPLIED_KEY, with_crc(_APPLIED.pack(*self)))


def read_applied(txn: ReadTxn) -> Applied:
    """Read the replica's position in the cluster log. Raises MetaDamaged."""
    if txn.get(Space.META, _APPLIED_KEY) is None:
        return Applied()
    return Applied(*_read_row(txn, _APPLIED_KEY, _APPLIED))


def read_headroom(txn: ReadTxn) -> Headroom | None:
    """Read the raised defaults of limits, or None if the store has none. Raises MetaDamaged."""
    if txn.get(Space.META, _HEADROOM_KEY) is None:
        return None
    return Headroom(*_read_row(txn, _HEADROOM_KEY, _HEADROOM))


def write_headroom(headroom: Headroom, txn: WriteTxn) -> None:
    """Store the raised defaults of limits."""
    txn.put(Space.META, _HEADROOM_KEY, with_crc(_HEADROOM.pack(*headroom)))


def read_timeline(txn: ReadTxn) -> Timeline:
    """Read the timeline. If the row is damaged, return a timeline in which downtime does not
    count."""
    raw = txn.get(Space.META, _TIMELINE_KEY)
    if raw is None:
        return Timeline()
    if is_sound(raw):
        with suppress(msgspec.DecodeError):
            timeline = msgspec.msgpack.decode(raw[:-CRC_BYTES], type=Timeline)
            if timeline.shifts:
                return timeline
    return Timeline(lag_ms=MAX_OFFSET)


def write_timeline(timeline: Timeline, txn: WriteTxn) -> None:
    """Store the timeline."""
    txn.put(Space.META, _TIMELINE_KEY, with_crc(msgspec.msgpack.encode(timeline)))


def check_format(txn: ReadTxn, directory: Path) -> None:
    """Refuse a database of another version. Raises StoreOfOtherVersion, MetaDamaged."""
    found = read_format(txn)
    if not OLDEST_READ_FORMAT <= found <= FORMAT:
        raise StoreOfOtherVersion(str(directory), found, FORMAT)


def write_format(txn: WriteTxn) -> None:
    """Store the current format, so that earlier releases refuse the database."""
    txn.put(Space.META, _FORMAT_KEY, with_crc(_FORMAT.pack(FORMAT)))


def read_format(txn: ReadTxn) -> int:
    """Read the store's format number. Raises MetaDamaged."""
    (number,) = _read_row(txn, _FORMAT_KEY, _FORMAT)
    return int(number)


def read_identity(txn: ReadTxn) -> Identity:
    """Read the database's identity. Raises MetaDamaged."""
    db_id, generation, boot = _read_row(txn, _IDENTITY_KEY, _IDENTITY)
    return Identity(db_id.hex(), generation.hex(), boot)


def read_last_opening(txn: ReadTxn) -> Identity:
    """Read the identity with which the database was last open. Raises MetaDamaged.

    A store without epochs names its messages by that generation (``storage.api.epochs``). A
    restore cannot store this name as an epoch, because a restore has no encryption keys.
    """
    identity = read_identity(txn)
    with suppress(MetaDamaged):
        db_id, generation, boot = _read_row(txn, _OPENED_KEY, _IDENTITY)
        if boot == identity.boot:
            return Identity(db_id.hex(), generation.hex(), boot)
    return identity


def log_state(txn: ReadTxn) -> LogState:
    """See storage.api.Store.log. Raises MetaDamaged."""
    return read_counters(txn).log(read_identity(txn))


def read_counters(txn: ReadTxn) -> StoreCounters:
    """Read the store's counters. Raises MetaDamaged."""
    return StoreCounters(*_read_row(txn, _COUNTERS_KEY, _COUNTERS))
