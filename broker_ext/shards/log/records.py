"""A record of the shared log, in bytes.

    u8   FORMAT
    u8   flags: 1 = the first fragment, 2 = the last fragment, 4 = encrypted
    u8   the shard that wrote it
    8s   mark of that shard's process, a new one for each start
    u64  serial number within that process
    ...  a fragment of ``RecordContents`` in MessagePack, encrypted as a cluster's batches are

Rule 1. Contents that do not fit in one record go into several, between which other shards may
        write. They count at the last one. If their shard begins others first, they never happened.
Rule 2. The header names a record uniquely. A shard stores it with its position, and so recognises a
        log that has another record at that number.
Rule 3. A new field of ``RecordContents`` has a default, and stands behind the others. So the
        records of earlier formats are read by the same code.
Rule 4. A release that raises FORMAT also raises the store format. Cluster nodes announce their
        store format, and a shard of a newer release does not take over, and so writes no record,
        while an older node runs (``ReplicatedStore.yields_to_older``).
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from struct import error as StructError  # noqa: N812 - it is a class
from typing import Final, NamedTuple, TypeAlias, TypeVar

import msgspec

from storage.api.errors import SealKeyMissing
from storage.encryption.keys import Keyring
from storage.log.records import cipher_of

FORMAT: Final = 2
"""Release 0.3.0 has written format 1, whose contents end with ``settled``."""
FIRST: Final = 1
LAST: Final = 2
_ENCRYPTED: Final = 4
_HEADER: Final = Struct(">BBB8sQ")
HEADER_BYTES: Final = _HEADER.size

QOS_BITS: Final = 3
ONLY_RETAINED: Final = 0x80
"""With the QoS and ``RETAINED`` in a message's flags: the message is not delivered."""

LoggedMessage: TypeAlias = tuple[bytes, bytes, int, bytes, int, bytes]
"""Topic, payload, flags, origin, date of expiry in milliseconds (0 = never), properties."""

T = TypeVar("T")


class GroupMembership(NamedTuple):
    """What one shard has of a group.

    active_members: its online members, or 0 if they have taken no message for a while.
    has_members: it has members, online or durable, and is not known to be down.
    has_durable: it has durable members.
    has_record: its group follows the history.
    is_stalled: it does not read the log.
    """

    active_members: int = 0
    has_members: bool = False
    has_durable: bool = False
    has_record: bool = False
    is_stalled: bool = False


class PollAnswer(NamedTuple):
    """What a shard has found for the messages of another one's record (``messages.polls``).

    number: that of the record.
    subscribers: the place of a message -> the highest QoS that is granted for it, if any is.
        None = the shard has passed over all records up to this one.
    """

    number: int
    subscribers: dict[int, int] | None


class RetainedLimits(NamedTuple):
    """``max_retained_messages`` and ``max_retained_bytes`` of one shard."""

    messages: int
    bytes: int


class RecordContents(msgspec.Struct, array_like=True, gc=False):
    """What a shard says in one go. Every shard applies the fields in this order.

    starts: the shard has started. It has no memberships but those that follow.
    memberships: (group, the shard's membership).
    silent: shards that seem to be down, so that their members take nothing.
    given_up: shards that are given up, with all their memberships.
    messages: what was published.
    handed_back: (group, a message that the shard has no member for).
    by_topic: the shard has ``shared_order: topic``.
    date_ms: when the contents were first sent. 0 = that is not known.
    polled: the places of the messages that have receipts.
    answers: to the polls of other shards.
    padding: means nothing, and asks the other shards for a record (``maintenance.scrubbing``).
    retained_limits: the shard's, with ``starts``. The lowest ones hold on all shards.

    Only the shard that wrote them applies the other fields:

    packet_ids: (client id, consumer id, incarnation, packet id) of QoS 2 messages.
    fingerprints: one for each of ``packet_ids``. Release 0.5.0 writes none, and ignores the field.
    wills: (client id, incarnation) of the wills among the messages.
    outgoing: the keys of the stored rows that these contents have (``outgoing``).
    settled: (group, offset in the shard's history) of what is handed back.
    """

    starts: bool = False
    memberships: list[tuple[bytes, GroupMembership]] = []
    silent: list[int] = []
    given_up: list[int] = []
    messages: list[LoggedMessage] = []
    handed_back: list[tuple[bytes, LoggedMessage]] = []
    by_topic: bool = False
    packet_ids: list[tuple[bytes, int, bytes, int]] = []
    wills: list[tuple[bytes, bytes]] = []
    outgoing: list[bytes] = []
    settled: list[tuple[bytes, int]] = []
    date_ms: int = 0
    padding: bytes = b""
    polled: list[int] = []
    answers: list[PollAnswer] = []
    retained_limits: RetainedLimits | None = None
    fingerprints: list[int] = []


class RecordHeader(NamedTuple):
    """The first bytes of a record."""

    format: int
    flags: int
    shard: int
    mark: bytes
    serial: int


_encode: Final = msgspec.msgpack.Encoder().encode
CONTENTS: Final = msgspec.msgpack.Decoder(RecordContents)


def read_header(record: bytes) -> RecordHeader:
    """Raises ValueError if it is no record of this release."""
    try:
        header: RecordHeader = tuple.__new__(RecordHeader, _HEADER.unpack_from(record))
    except StructError:
        raise ValueError("it is no record of a shard") from None
    if not 0 < header.format <= FORMAT:
        raise ValueError(f"it has format {header.format}: a newer release has written it")
    return header


class RecordCodec:
    """Makes the records of one process, and reads those of all.

    shard: the number of this shard.
    mark: the mark of this process.
    keys: returns the keys of the store, None = nothing is encrypted.
    log_id: what is encrypted is bound to this log.
    """

    def __init__(self, shard: int, mark: bytes, keys: Callable[[], Keyring | None]) -> None:
        self.shard = shard
        self.mark = mark
        self.log_id = b""
        self._keys = keys
        self._serial = 0

    def pack(self, contents: object, bytes_max: int, *, shard: int | None = None) -> list[bytes]:
        """Return the records of some contents, each of ``bytes_max`` at most.

        shard: in whose name, None = this one's.
        """
        shard = self.shard if shard is None else shard
        body, flags = _encode(contents), 0
        if (keyring := self._keys()) is not None:
            body, flags = cipher_of(keyring).encrypt(body, self.log_id), _ENCRYPTED
        records, capacity = [], bytes_max - HEADER_BYTES
        for begin in range(0, len(body), capacity):
            end = begin + capacity
            place = (0 if begin else FIRST) | (0 if end < len(body) else LAST)
            self._serial += 1
            header = _HEADER.pack(FORMAT, flags | place, shard, self.mark, self._serial)
            records.append(header + body[begin:end])
        return records

    def unpack(self, records: list[bytes], decoder: msgspec.msgpack.Decoder[T]) -> T:
        """Return the contents of records, from their first fragment to their last.

        Raises ValueError, SealKeyMissing, SealKeyWrong.
        """
        body = b"".join([record[HEADER_BYTES:] for record in records])
        if records[0][1] & _ENCRYPTED:
            keyring = self._keys()
            if keyring is None:
                raise SealKeyMissing("the shared log", "other shards encrypt their records", "")
            body = cipher_of(keyring).decrypt(body, self.log_id)
        try:
            return decoder.decode(body)
        except msgspec.DecodeError:  # its text may quote a payload
            raise ValueError("it is damaged") from None
