"""Reads and writes outbox messages, and keeps their indexes, bodies and queue counts consistent.

One message affects several key spaces, so operations must change messages only through
``Tables.put`` and ``Tables.delete``.
"""

from contextlib import suppress

from storage.api.entry import Entry
from storage.api.errors import MessageDamaged
from storage.api.outbox import QUEUE_BYTES_MAX
from storage.outbox.rows import COUNTS_PREFIX, NAME_PREFIX, MessageRow, Queue, indexes
from storage.rows.blocks import Damage, decode_message, decode_note, encode_message
from storage.rows.kv import U64, ReadTxn, Space, WriteTxn, replace_rows
from storage.rows.meta import StoreCounters


def row_of(txn: ReadTxn, message_id: int) -> MessageRow | None:
    """Return a message's row, or None if it does not exist. Raises MessageDamaged."""
    raw = txn.get(Space.OUTBOX, U64.pack(message_id))
    return None if raw is None else MessageRow.unpack(message_id, raw)


def body_of(txn: ReadTxn, row: MessageRow) -> Entry | None:
    """Return the body of a message, or None if the body was erased. Raises MessageDamaged."""
    if not row.has_body:
        return None
    raw = txn.get(Space.OUTBOX_BODY, U64.pack(row.id))
    try:
        return decode_message(raw or b"")
    except Damage:
        raise MessageDamaged(row.id) from None


def said_of(txn: ReadTxn, row: MessageRow) -> bytes:
    """Return the receiver's answer that a message keeps, or empty bytes."""
    raw = txn.get(Space.OUTBOX_BODY, U64.pack(row.id)) if row.has_body else None
    try:
        return decode_note(raw or b"")
    except Damage:
        return b""


def read_queue(txn: ReadTxn, number: int) -> Queue:
    """Read the name and counts of a queue. Raises MetaDamaged."""
    raw = txn.get(Space.OUTBOX_QUEUE, COUNTS_PREFIX + U64.pack(number))
    return Queue.unpack(number, raw or b"")


class Tables:
    """Write access to the outbox, shared by consecutive operations of a batch.

    Queue counts are read once, and ``close`` writes them. Damaged counts raise MetaDamaged, which
    fails the batch.

    counters: the counters from which new ids are taken.
    """

    __slots__ = ("_changed", "_queues", "counters", "txn")

    def __init__(self, txn: WriteTxn, counters: StoreCounters) -> None:
        self.txn = txn
        self.counters = counters
        self._queues: dict[int, Queue] = {}
        self._changed: set[int] = set()

    def queue(self, number: int) -> Queue:
        """Return the counts of a queue."""
        found = self._queues.get(number)
        if found is None:
            found = self._queues[number] = read_queue(self.txn, number)
        return found

    def numbers(self) -> list[int]:
        """Return the numbers of all queues, ascending. A split or a repair may leave gaps."""
        names = self.txn.scan(Space.OUTBOX_QUEUE, NAME_PREFIX, COUNTS_PREFIX)
        return sorted(int.from_bytes(packed, "big") for _, packed in names)

    def find(self, name: bytes) -> Queue | None:
        """Return the queue with this name, or None."""
        packed = self.txn.get(Space.OUTBOX_QUEUE, NAME_PREFIX + name)
        return None if packed is None else self.queue(int.from_bytes(packed, "big"))

    def find_or_make(self, name: bytes) -> Queue:
        """Return the queue with a name. It is made if it is new."""
        assert 0 < len(name) <= QUEUE_BYTES_MAX, "a queue's name has 1 to 255 bytes"
        return self.find(name) or self.make(self.counters.take("queue"), name)

    def make(self, number: int, name: bytes) -> Queue:
        """Make a queue."""
        self.txn.put(Space.OUTBOX_QUEUE, NAME_PREFIX + name, U64.pack(number))
        found = self._queues[number] = Queue(name, number)
        self._changed.add(number)
        return found

    def rename(self, queue: Queue, name: bytes) -> None:
        """Give a queue a name that no other queue has."""
        self.txn.delete(Space.OUTBOX_QUEUE, NAME_PREFIX + queue.name)
        self.txn.put(Space.OUTBOX_QUEUE, NAME_PREFIX + name, U64.pack(queue.number))
        queue.name = name
        self._changed.add(queue.number)

    def remove(self, queue: Queue) -> None:
        """Delete a queue that has no messages."""
        self.txn.delete(Space.OUTBOX_QUEUE, NAME_PREFIX + queue.name)
        self.txn.delete(Space.OUTBOX_QUEUE, COUNTS_PREFIX + U64.pack(queue.number))
        self._changed.discard(queue.number)

    def put(self, row: MessageRow, before: MessageRow | None) -> None:
        """Write a message.

        before: the row that ``row`` replaces; None means that the message is new.
        """
        replace_rows(self.txn, {} if before is None else indexes(before), indexes(row))
        self.txn.put(Space.OUTBOX, U64.pack(row.id), row.pack())
        if before is not None:
            if before.has_body and not row.has_body:
                self.txn.delete(Space.OUTBOX_BODY, U64.pack(row.id))
            self._count(before, -1)
        self._count(row, +1)

    def put_body(self, message_id: int, body: Entry) -> None:
        """Write the body of a new message."""
        self.txn.put(Space.OUTBOX_BODY, U64.pack(message_id), encode_message(body))

    def put_said(self, message_id: int, said: bytes) -> None:
        """Keep the receiver's answer with the body. A repeated answer writes nothing."""
        key = U64.pack(message_id)
        raw = self.txn.get(Space.OUTBOX_BODY, key) or b""
        with suppress(Damage):
            if decode_note(raw) != said:
                self.txn.put(Space.OUTBOX_BODY, key, encode_message(decode_message(raw), note=said))

    def delete(self, row: MessageRow) -> None:
        """Delete a message."""
        replace_rows(self.txn, indexes(row), {})
        if row.has_body:
            self.txn.delete(Space.OUTBOX_BODY, U64.pack(row.id))
        self.txn.delete(Space.OUTBOX, U64.pack(row.id))
        self._count(row, -1)

    def _count(self, row: MessageRow, change: int) -> None:
        self.queue(row.queue).count(row, change)
        self._changed.add(row.queue)

    def close(self) -> None:
        """Write the counts that changed."""
        for number in self._changed:
            key = COUNTS_PREFIX + U64.pack(number)
            self.txn.put(Space.OUTBOX_QUEUE, key, self._queues[number].pack())
