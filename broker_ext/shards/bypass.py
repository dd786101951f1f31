"""Messages with QoS 0 while the shared log takes nothing (P11).

They are routed on their own shard at once, and sent to the others as plain messages of NATS. So
they reach every shard that NATS still reaches. They have no place in the order of the log.
"""

from __future__ import annotations

import asyncio
from typing import Final

import msgspec
from nats.aio.msg import Msg

from broker_ext.shards.delivery import LogDelivery
from broker_ext.shards.records import LoggedMessage, RecordCodec, read_header
from broker_ext.shards.stream import SharedStream
from broker_ext.shards.writer import MESSAGE_BYTES
from storage.api.errors import StoreError

_MESSAGES: Final = msgspec.msgpack.Decoder(list[LoggedMessage])


class Bypass:
    """One shard's way around the log."""

    def __init__(self, codec: RecordCodec, delivery: LogDelivery) -> None:
        self._codec = codec
        self._delivery = delivery
        self._stream: SharedStream | None = None
        self._unsent: list[LoggedMessage] = []
        self._bytes = 0

    def use(self, stream: SharedStream) -> None:
        """Send and listen through this connection."""
        self._stream = stream
        stream.listen(stream.subjects.bypass, self._heard)

    def add(self, message: LoggedMessage) -> None:
        """Deliver a message. One that is larger than a record stays on this shard."""
        self._delivery.route_unlogged([message], are_own=True)
        assert self._stream is not None, "clients connect after the start"
        size = len(message[0]) + len(message[1]) + len(message[3]) + len(message[5]) + MESSAGE_BYTES
        if self._bytes + size > self._stream.record_bytes_max:
            self._send()
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._send)
        self._unsent.append(message)
        self._bytes += size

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
        except (ValueError, StoreError):  # the reader of the log reports a missing key
            return
        self._delivery.route_unlogged(messages, are_own=False)
