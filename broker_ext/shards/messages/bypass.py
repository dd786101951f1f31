"""Keeps QoS 0 messages flowing while the shared log accepts no records (P11).

The publisher's shard routes such a message immediately, and sends it to the other shards as a plain
NATS message. The message thus reaches every shard that NATS still reaches, but outside the order of
the log. A retained message is also queued for the log, because only a log record may change the
stored retained messages.
"""

import asyncio
from typing import Final

import msgspec
from nats.aio.msg import Msg

from broker_ext.shards.log.records import ONLY_RETAINED, LoggedMessage, RecordCodec, read_header
from broker_ext.shards.log.stream import SharedStream
from broker_ext.shards.log.writer import MESSAGE_BYTES, PendingRecord, SharedLogWriter
from broker_ext.shards.messages.delivery import LogDelivery
from storage.api import RETAINED
from storage.api.errors import StoreError

_MESSAGES: Final = msgspec.msgpack.Decoder(list[LoggedMessage])


class Bypass:
    """Sends and receives one shard's QoS 0 messages outside the log."""

    def __init__(self, codec: RecordCodec, delivery: LogDelivery, writer: SharedLogWriter) -> None:
        self._writer = writer
        self._wills: dict[tuple[bytes, bytes], PendingRecord] = {}
        """The pending record with the latest will, by client id and topic."""
        self._codec = codec
        self._delivery = delivery
        self._stream: SharedStream | None = None
        self._unsent: list[LoggedMessage] = []
        self._bytes = 0

    def use(self, stream: SharedStream) -> None:
        """Send and listen through this connection."""
        self._stream = stream
        stream.listen(stream.subjects.bypass, self._heard)

    def keep_behind(self, client_id: bytes, topic: bytes, unwritten: PendingRecord) -> None:
        """Keep a client's messages on a topic from overtaking its will in ``unwritten`` (P9)."""
        key = client_id, topic

        def written(_: bytes) -> None:
            if self._wills.get(key) is unwritten:
                del self._wills[key]

        self._wills[key] = unwritten
        unwritten.answers.append((written, b""))

    def takes(self, message: LoggedMessage) -> bool:
        """Deliver a message outside the log. Returns False if it must wait behind a will.

        A message that is larger than a record is delivered only on this shard.
        """
        topic, payload, flags, origin, date_ms, properties = message
        if (origin, topic) in self._wills:
            return False
        size = len(topic) + len(payload) + len(origin) + len(properties)
        if flags & RETAINED:
            retained = topic, payload, flags | ONLY_RETAINED, origin, date_ms, properties
            self._writer.newest(size).contents.messages.append(retained)
        self._delivery.route_unlogged([message], are_own=True)
        assert self._stream is not None, "clients connect after the start"
        size += MESSAGE_BYTES
        if self._bytes + size > self._stream.record_bytes_max:
            self._send()
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._send)
        self._unsent.append(message)
        self._bytes += size
        return True

    def _send(self) -> None:
        messages, self._unsent, self._bytes = self._unsent, [], 0
        if messages and self._stream is not None:
            records = self._codec.pack(messages, self._stream.record_bytes_max)
            if len(records) == 1:
                self._stream.tell(self._stream.subjects.bypass, records[0])

    async def _heard(self, heard: Msg) -> None:
        try:
            if read_header(heard.data).shard == self._codec.shard:
                return
            messages = self._codec.unpack([heard.data], _MESSAGES)
        except ValueError, StoreError:  # the reader of the log reports a missing key
            return
        self._delivery.route_unlogged(messages, are_own=False)
