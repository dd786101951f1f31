"""The interface that a database backend implements: transactions over ordered keys and values.

The engine uses only these few calls, so each guarantee of the store has one implementation for
SQLite and LMDB. Rows are grouped into key spaces, which ``Space`` lists. Several spaces may share
one *tree*, which is a SQLite table or a named LMDB database.

A key has 1 to KEY_BYTES_MAX bytes. Keys sort as bytes, so numbers in keys are big-endian.
"""

from collections.abc import Callable, Iterator
from enum import IntEnum, unique
from struct import Struct
from typing import Final, Protocol

type Rows = dict[tuple["Space", bytes], bytes]
"""(space, key) -> value."""

KEY_BYTES_MAX: Final = 510
"""One less than LMDB's limit, because some keys get a one-byte prefix (storage.disk.trees)."""

MAX_OFFSET: Final = (1 << 63) - 1

U64: Final = Struct(">Q")
U64_U64: Final = Struct(">QQ")
U64_U16: Final = Struct(">QH")


@unique
class Space(IntEnum):
    """The key spaces, with key -> value of each. Their numbers are stored.

    A *name* is a topic, client id or filter as ``storage.rows.names.key_of`` shortens it.
    """

    META = 0
    """b"format", b"identity", b"ends" -> see storage.rows.meta"""
    HISTORY = 1
    """first offset u64 -> block (storage.rows.blocks)"""
    FILTER_INDEX = 2
    """filter id u64, offset u64 -> index entries up to there (storage.rows.index)"""
    IN_FLIGHT = 3
    """deliveries of offline consumers, by offset (storage.engine.indexing.filter_state)"""
    JOURNAL = 4
    """number u64 -> progress of online consumers (storage.engine.consumers.journal)"""
    MARK = 5
    """offset u64 -> last deleted offsets of some topics (storage.engine.deletion.watermarks)"""
    CHORE = 6
    """compaction tasks (storage.engine.deletion.tasks). The output of ``check`` shows the name
    CHORE, so the name must stay."""
    CLIENT = 7
    """name -> consumer id u64"""
    CONSUMER = 8
    """consumer id u64 -> record (storage.rows.records)"""
    SUBSCRIPTION = 9
    """consumer id u64, hash of the filter -> subscription"""
    FILTER = 10
    """name -> filter state of a filter with QoS >= 1 (storage.engine.indexing.filter_state)"""
    CLAIM = 11
    """consumer id u64, claim number u64 -> deliveries"""
    HELD = 12
    """consumer id u64, number u64 -> copy of a retained message in flight"""
    INBOUND = 13
    """consumer id u64, packet id u16 -> fingerprint u64, or nothing in format 16"""
    POSITION = 14
    """filter id u64, position u64, consumer id u64 -> nothing: offline subscribers"""
    EXPIRY = 15
    """deadline_ms u64, consumer id u64 -> nothing: offline consumers that expire"""
    ATTACHED = 16
    """consumer id u64 -> nothing: consumers that have an owner, and are not in the journal"""
    RETAINED = 17
    """name -> message"""
    WILL = 18
    """incarnation -> will"""
    OUTBOX = 19
    """message id u64 -> row (storage.outbox.rows)"""
    OUTBOX_BODY = 20
    """message id u64 -> message, while it may be sent or reissued"""
    OUTBOX_QUEUE = 21
    """b"n", name of a queue -> its number u64; b"q", number u64 -> its counts"""
    OUTBOX_DUE = 22
    """queue u64, due_ms u64, message id u64 -> nothing: waiting"""
    OUTBOX_LEASE = 23
    """until_ms u64, message id u64 -> nothing: claimed"""
    OUTBOX_ENDED = 24
    """queue u64, u8 1 = dead, ended_ms u64, message id u64 -> nothing"""
    OUTBOX_KEY = 25
    """queue u64, kind, hash of the key -> message id u64. Kind b"i" finds the message with an
    idempotency key, and b"s" the live message with a supersede key. Kind b"d" appends the id to the
    key, and lists a supersede key's dead letters that are not superseded yet."""
    AUDIT = 26
    """number u64 -> audit record (storage.outbox.rows)"""
    LENT = 27
    """large payloads that retained messages share with (*lend* to) their copies in HELD
    (storage.engine.consumers.retained_copies)"""
    LOSS = 28
    """number u64 -> lost backlog (storage.engine.consumers.losses)"""
    LATEST = 29
    """name -> offset of the newest message of a topic (storage.engine.indexing.latest)"""
    RANK = 30
    """measure u8, value u64, filter id u64 -> nothing: filters by backlog
    (storage.engine.indexing.index)"""
    WIDE = 31
    """subscriptions u64, consumer id u64 -> nothing: consumers with several subscriptions, ranked
    to find large backlogs (storage.engine.consumers.largest_backlogs)"""
    STATE = 32
    """key -> a value that a part of the broker keeps (storage.engine.states)"""
    QOS0_INDEX = 33
    """key in FILTER_INDEX -> nothing: the rows that have QoS 0 entries
    (storage.engine.indexing.index)"""
    OUTBOX_EXPIRY = 34
    """expires_ms u64, message id u64 -> nothing: waiting, with a deadline"""


MESSAGE_SPACES: Final = frozenset(
    {
        Space.HISTORY,
        Space.HELD,
        Space.RETAINED,
        Space.WILL,
        Space.OUTBOX_BODY,
        Space.LENT,
        Space.MARK,
        Space.LOSS,
        Space.STATE,
    }
)
"""Spaces whose rows have messages, or many topics. These rows are large, and they are encrypted."""

TOPIC_SPACES: Final = {Space.RETAINED: 0, Space.FILTER: 0, Space.SUBSCRIPTION: 8, Space.LATEST: 0}
"""The spaces whose keys contain a topic or filter, and the byte at which it begins. See
``blinded``."""

NUMBERED_SPACES: Final = frozenset({Space.HISTORY, Space.JOURNAL, Space.MARK, Space.LOSS})
"""Spaces whose keys are one u64, up to MAX_OFFSET."""


class ReadTxn(Protocol):
    """The database as it was when the transaction began. Use only in the thread that began it."""

    def get(self, space: Space, key: bytes) -> bytes | None:
        """Return the value at ``key``, or None."""
        ...

    def scan(
        self, space: Space, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Return rows with start <= key < stop, in key order or reversed.

        Finish the scan before writing to the same space.
        """
        ...

    def is_in_order(self) -> bool:
        """Return whether the keys of spaces that share a tree are in order.

        If not, the disk has overwritten a page with another page, and any row of these spaces may
        be missing.
        """
        ...


class WriteTxn(ReadTxn, Protocol):
    """Changes that are committed together. Its own reads see them at once."""

    def put(self, space: Space, key: bytes, value: bytes) -> None:
        """Insert or replace."""
        ...

    def delete(self, space: Space, key: bytes) -> bool:
        """Delete a row. Returns whether it was there."""
        ...


class Database(Protocol):
    """An open database file. ``write`` is called in one thread, ``read`` in another."""

    def write[T](self, work: Callable[[WriteTxn], T], *, frees: bool = False) -> T:
        """Run ``work`` in a transaction and commit it. If anything raises, nothing changes.

        ``work`` may run again in a new transaction, for example after LMDB has grown its map.
        frees: ``work`` frees space, so it may use space that is kept back for that.
        Raises StoreFull, StoreUnavailable, and the exceptions of ``work``.
        """
        ...

    def read[T](self, work: Callable[[ReadTxn], T]) -> T:
        """Run ``work`` in a transaction that reads. Raises StoreUnavailable, and its exceptions."""
        ...

    def is_log_pinned(self) -> bool:
        """Return whether a long read makes the write-ahead log grow with each commit."""
        ...

    def keep_free_pages(self, size: int) -> None:
        """Keep this many bytes of free pages in the file while disk space is low."""
        ...

    def reusable_bytes(self) -> int:
        """Return the size of the free pages in the file. Raises StoreUnavailable."""
        ...

    def sync(self) -> None:
        """Put every commit on disk, whatever the durability. Raises StoreUnavailable."""
        ...

    def has_damaged_page(self) -> bool:
        """Let the backend check the whole file, including the pages that no row leads to.

        Raises StoreUnavailable if the check cannot run.
        """
        ...

    def scrub(self) -> None:
        """Remove the remains of deleted rows from the file, as far as possible. Called in the
        thread that writes."""
        ...

    def close(self) -> None:
        """Close the file, when no transaction runs."""
        ...


def blinded(txn: ReadTxn, key: bytes) -> bytes:
    """Return the stored form of a key that contains a topic.

    If topics are encrypted, the stored key is a keyed hash (storage.encryption.database), so such
    rows are not sorted by topic.
    """
    blind: Callable[[bytes], bytes] | None = getattr(txn, "blind", None)
    return key if blind is None else blind(key)


def get_u64(txn: ReadTxn, space: Space, key: bytes) -> int | None:
    """Return the number at ``key``, or None."""
    value = txn.get(space, key)
    return None if value is None else int.from_bytes(value, "big")


def replace_rows(txn: WriteTxn, before: Rows, after: Rows) -> None:
    """Delete the rows that only ``before`` has, and write those that only ``after`` has."""
    for at in before:
        if at not in after:
            txn.delete(*at)
    for at, value in after.items():
        if at not in before:
            txn.put(*at, value)
