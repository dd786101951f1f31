"""A transactional outbox between a shard's store and the shared log.

Some commits produce items for the log, such as events. Each item must be appended exactly once and
in order, even after a crash. So the commit stores the items as a row. Afterwards they are appended,
together with the row's key. The commit that stores the position of that record deletes the row. A
starting shard first reads the log, and then sends the remaining rows.

Up to ``commit_bytes_max`` of rows wait in memory. Further rows wait only in the store (P12).
"""

import logging
from collections.abc import Iterable
from functools import partial
from typing import Final

import msgspec

from broker_ext.shards.log.records import LoggedMessage, PollAnswer, RecordCodec
from broker_ext.shards.log.writer import MESSAGE_BYTES, SharedLogWriter
from storage.api import DropState, Outcome, StateKind
from storage.commit.committer import Committer
from storage.commit.policy import Wait
from storage.rows.kv import U64

ANSWER_BYTES: Final = 64
"""The approximate memory of a poll answer, and of each message's entry in the answer."""

log = logging.getLogger("amqtt_durable.shards")


class OutgoingRow(msgspec.Struct, omit_defaults=True, gc=False):
    """Items to add to the fields of ``RecordContents`` with the same names.

    A stored row may also be only the list of messages.

    log_id: the log that ``answers`` refer to. After a restore or split, the log may be different.
    """

    messages: list[LoggedMessage] = []
    handed_back: list[tuple[bytes, LoggedMessage]] = []
    answers: list[PollAnswer] = []
    log_id: bytes = b""


OUTGOING: Final = StateKind[OutgoingRow | list[LoggedMessage]](
    b"\x00shard/outgoing", OutgoingRow | list[LoggedMessage]
)


class OutgoingRows:
    """The rows of one shard that are not in the log yet.

    states: the keys of all states that the store had when it was opened.
    boot: the database's boot counter, which orders the keys of successive processes.
    codec: its process mark is also part of each key. A restored store repeats boot numbers, and the
        log may still contain keys with those numbers.
    """

    def __init__(
        self,
        committer: Committer,
        writer: SharedLogWriter,
        states: Iterable[bytes],
        boot: int,
        codec: RecordCodec,
    ) -> None:
        self._committer = committer
        self._writer = writer
        self._prefix = OUTGOING.prefix + U64.pack(boot) + codec.mark
        self._codec = codec
        keys = OUTGOING.among(states)
        self._left = dict.fromkeys(keys)
        """The rows that wait for ``send_left``, in their order."""
        self._is_sending = False
        self._storing = self._sending_bytes = 0
        self.last = 0
        """The number of the last row that this process has added."""
        self._written = 0

    @property
    def _has_capacity(self) -> bool:
        return self._sending_bytes <= self._committer.bytes_max

    def add(self, outgoing: OutgoingRow) -> None:
        """Store a row with the open batch."""
        self.last += 1
        key = self._prefix + U64.pack(self.last)
        self._storing += 1
        stored = partial(self._stored, key, outgoing)
        self._committer.submit(OUTGOING.put(outgoing, key), stored)

    def _stored(self, key: bytes, outgoing: OutgoingRow, _: Outcome) -> None:
        self._storing -= 1
        if self._is_sending and self._has_capacity and not self._left:
            self._send(key, outgoing)
        else:
            self._left[key] = None

    def _send(self, key: bytes, outgoing: OutgoingRow) -> None:
        messages = (*outgoing.messages, *(message for _, message in outgoing.handed_back))
        size = sum(len(message[0]) + len(message[1]) + MESSAGE_BYTES for message in messages)
        size += sum(ANSWER_BYTES * (1 + len(one.subscribers or ())) for one in outgoing.answers)
        unwritten = self._writer.newest(size)
        self._sending_bytes += size
        unwritten.answers.append((partial(self._sent, size), key))
        contents = unwritten.contents
        if outgoing.log_id == self._codec.log_id:
            contents.answers += outgoing.answers
        contents.messages += outgoing.messages
        contents.handed_back += outgoing.handed_back
        contents.outgoing.append(key)

    def _sent(self, size: int, key: bytes) -> None:
        self._sending_bytes -= size
        if key.startswith(self._prefix):
            (self._written,) = U64.unpack(key.removeprefix(self._prefix))

    def has_written(self, row: int) -> bool:
        """Return whether this row and all earlier rows have been read back from the log."""
        return 0 < row <= self._written or not (self._left or self._sending_bytes or self._storing)

    async def send_left(self) -> None:
        """Send the rows that wait in the store. Raises StoreError.

        Called periodically, once the shard has read the log to its end.
        """
        while self._left and self._has_capacity:
            key = next(iter(self._left))
            found = await OUTGOING.read(self._committer.store, key)
            if key not in self._left:  # a late record of the previous process had the row
                continue
            del self._left[key]
            if found is None:
                log.error("a row for the shared log is damaged: some events or messages are lost")
                self._committer.submit(DropState(key))
            else:
                self._send(key, OutgoingRow(found) if isinstance(found, list) else found)
        self._is_sending = True

    def written(self, keys: Iterable[bytes]) -> None:
        """Delete rows that are now in the log. An earlier process may have sent them."""
        for key in keys:
            self._left.pop(key, None)
            self._committer.submit(DropState(key), wait=Wait.BRIEFLY)
