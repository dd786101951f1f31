"""The byte layout of a record in the shared log.

    u8   FORMAT
    u8   flags: 1 = the first fragment, 2 = the last fragment, 4 = encrypted
    u8   the shard that wrote it
    8s   mark of that shard's process, a new one for each start
    u64  serial number within that process
    ...  a fragment of ``RecordContents`` in MessagePack, encrypted as a cluster's batches are

Contents that are too large for one record are split into *fragments*, and other shards may write
between the fragments. The contents take effect at the last fragment. If their shard begins new
contents first, the incomplete contents are discarded.
"""

from collections.abc import Callable
from struct import Struct
from struct import error as StructError  # noqa: N812 - it is a class
from typing import Final, NamedTuple

import msgspec

from storage.api.errors import SealKeyMissing
from storage.encryption.keys import Keyring
from storage.log.records import cipher_of

FORMAT: Final = 2
"""The record format. The contents of format 1 end with ``settled``.

A shard cannot read a later format, so a release that raises FORMAT allows no rolling upgrade.
"""
FIRST: Final = 1
LAST: Final = 2
_ENCRYPTED: Final = 4
_HEADER: Final = Struct(">BBB8sQ")
HEADER_BYTES: Final = _HEADER.size

QOS_BITS: Final = 3
ONLY_RETAINED: Final = 0x80
"""A message flag: update the retained message, but deliver nothing to subscribers."""

type LoggedMessage = tuple[bytes, bytes, int, bytes, int, bytes]
"""Topic, payload, flags, origin, expiry date in milliseconds (0 for no expiry), properties."""


class GroupMembership(NamedTuple):
    """One shard's part in the group of a shared subscription.

    active_members: the number of online members, or 0 if they or the shard make no progress.
    has_members: the shard has online or durable members, and is not known to be down.
    has_durable: the shard has durable members.
    has_record: the group has a consumer record on the shard, so its messages are stored.
    is_stalled: the shard is not reading the log.
    """

    active_members: int = 0
    has_members: bool = False
    has_durable: bool = False
    has_record: bool = False
    is_stalled: bool = False


class PollAnswer(NamedTuple):
    """Which messages of another shard's record had subscribers here (``messages.polls``).

    number: the number of that record.
    subscribers: the highest granted QoS of each message with subscribers, by index in the record.
        It is None if the answering shard has skipped all records up to ``number``.
    """

    number: int
    subscribers: dict[int, int] | None


class RetainedLimits(NamedTuple):
    """``max_retained_messages`` and ``max_retained_bytes`` of one shard."""

    messages: int
    bytes: int


class RecordContents(msgspec.Struct, array_like=True, gc=False):
    """What a shard appends to the log at one time. Every shard applies these fields in order.

    starts: the writer has started, so ``memberships`` replaces all its earlier memberships.
    memberships: (group, the writer's new membership).
    silent: shards that seem to be down, whose members no longer count as online.
    given_up: shards that were given up, and lose all their memberships.
    messages: the published messages.
    handed_back: (group, message) for each message that the writer returns for reassignment.
    by_topic: the writer is configured with ``shared_order: topic``.
    date_ms: when the contents were first sent, or 0 if unknown.
    polled: the indexes in ``messages`` of the messages that need receipts.
    answers: the writer's answers to the polls of other shards.
    padding: filler, to which every other shard responds with a record (``maintenance.scrubbing``).
    retained_limits: the writer's limits, sent with ``starts``. All shards apply the lowest limits.

    Only the writer applies the remaining fields:

    packet_ids: (client id, consumer id, incarnation, packet id) of QoS 2 messages.
    fingerprints: one for each of ``packet_ids``. A stored record may have none.
    wills: (client id, incarnation) of the wills among the messages.
    outgoing: the keys of the stored rows that these contents include (``messages.outgoing``).
    settled: (group, offset in the writer's history) of the stored messages in ``handed_back``.

    A new field must come last and have a default, so that the same code reads earlier formats.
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
    """The first bytes of a record, which identify the record uniquely.

    A shard stores the header with its position, to detect a log that has a different record at that
    number.
    """

    format: int
    flags: int
    shard: int
    mark: bytes
    serial: int


_encode: Final = msgspec.msgpack.Encoder().encode
CONTENTS: Final = msgspec.msgpack.Decoder(RecordContents)


def read_header(record: bytes) -> RecordHeader:
    """Decode a header. Raises ValueError if it is too short or has an unknown format."""
    try:
        header: RecordHeader = tuple.__new__(RecordHeader, _HEADER.unpack_from(record))
    except StructError:
        raise ValueError("it was not written by a shard") from None
    if not 0 < header.format <= FORMAT:
        raise ValueError(f"it has format {header.format}: a newer release has written it")
    return header


class RecordCodec:
    """Encodes the records of this process, and decodes the records of all shards.

    shard: the number of this shard.
    mark: random bytes that identify this process.
    keys: returns the store's encryption keys, or None without encryption.
    log_id: the id of the log. Encrypted contents can be decrypted only with the same id.
    """

    def __init__(self, shard: int, mark: bytes, keys: Callable[[], Keyring | None]) -> None:
        self.shard = shard
        self.mark = mark
        self.log_id = b""
        self._keys = keys
        self._serial = 0

    def pack(self, contents: object, bytes_max: int, *, shard: int | None = None) -> list[bytes]:
        """Encode contents as one or more records of at most ``bytes_max`` bytes each.

        shard: the shard that the headers name as the writer. The default is this shard.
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

    def unpack[T](self, records: list[bytes], decoder: msgspec.msgpack.Decoder[T]) -> T:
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
