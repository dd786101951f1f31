"""Events on their way from a commit of this shard into the shared log.

An event is stored with the change that it reports, as a row. After that commit it enters the log,
with the key of its row. The row is deleted in the commit that has the position of that record. A
start first reads the log, and then sends the rows that are left. So each event is published once,
and in order.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

import msgspec

from broker_ext.shards.dates import logged
from broker_ext.shards.records import LoggedMessage
from broker_ext.shards.rows import OUTGOING, row
from broker_ext.shards.writer import MESSAGE_BYTES, SharedLogWriter
from storage.api import DropWill, Entry, Outcome, StoreWill, WillHeader
from storage.commit.committer import Committer
from storage.rows.kv import U64

_decode: Final = msgspec.msgpack.Decoder(list[LoggedMessage]).decode

log = logging.getLogger("amqtt_durable.shards")


class OutgoingEvents:
    """The stored events of one shard that are not in the log yet.

    wills: all that the store had when it was opened.
    """

    def __init__(
        self, committer: Committer, writer: SharedLogWriter, wills: Iterable[WillHeader]
    ) -> None:
        self._committer = committer
        self._writer = writer
        keys = sorted(will.incarnation for will in wills if will.client_id == OUTGOING)
        self._left = dict.fromkeys(keys)
        """The rows that wait for ``send_left``, in their order."""
        self._is_sending = False
        self._serial = 0

    def add(self, events: Sequence[Entry], boot: int) -> None:
        """Store events with the open batch.

        boot: that of the database. It sets the keys apart from those that the log may still have.
        """
        self._serial += 1
        key = OUTGOING + U64.pack(boot) + U64.pack(self._serial)
        messages = [logged(event, self._committer) for event in events]
        stored = partial(self._stored, key, messages)
        self._committer.submit(StoreWill(row(OUTGOING, messages, key)), stored)

    def _stored(self, key: bytes, messages: list[LoggedMessage], _: Outcome) -> None:
        if self._is_sending:
            self._send(key, messages)
        else:
            self._left[key] = None

    def _send(self, key: bytes, messages: list[LoggedMessage]) -> None:
        size = sum(len(message[0]) + len(message[1]) + MESSAGE_BYTES for message in messages)
        contents = self._writer.newest(size).contents
        contents.messages += messages
        contents.outgoing.append(key)

    async def send_left(self) -> None:
        """Send the rows that the log lacks. Call this after reading it. Raises StoreError."""
        while self._left:
            key = next(iter(self._left))
            stored = await self._committer.store.will(key)
            del self._left[key]
            if stored is None:
                log.error("some events are damaged: they are not published")
                self._committer.submit(DropWill(key))
            else:
                self._send(key, _decode(stored.message.payload))
        self._is_sending = True

    def written(self, keys: Iterable[bytes]) -> None:
        """Delete the rows that the log has. An earlier process may have sent them."""
        for key in keys:
            self._left.pop(key, None)
            self._committer.submit(DropWill(key), lazy=True)
