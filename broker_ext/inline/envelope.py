"""What a retry or a dead letter remembers of its first delivery.

The outbox stores the envelope in ``Entry.origin``, which is encrypted with the message and survives
a reissue. A space separates the envelope's two parts:

    header   a JSON object with the fields of ``_EnvelopeHeader``, in which spaces are escaped
    id       ``message.id`` in UTF-8

A stored header may also be a JSON number, the time of arrival. With either header, the id follows
the first space.
"""

from typing import Final, NamedTuple

import msgspec

from broker_ext.inline.sequence import sequence_at
from storage.api.outbox import Message

PUBLISHER_CHARACTERS_MAX: Final = 10_000
"""A longer client id is truncated, because with escapes it might not fit an origin's 64 KiB."""


class _EnvelopeHeader(msgspec.Struct):
    arrived_ms: int
    sequence: int
    publisher: str
    ordinal: int = 0


_decode: Final = msgspec.json.Decoder(_EnvelopeHeader | int).decode


class RetryEnvelope(NamedTuple):
    """The attributes of an ``InlineMessage`` that are not part of the MQTT message.

    arrived_ms: the time of arrival, in broker time.
    ordinal: the message's place among those that the subscription has received since its opening,
        from 1. A header without ``ordinal`` gives 0.
    """

    id: str
    arrived_ms: int
    sequence: int
    publisher: str
    ordinal: int = 0

    def encode(self) -> bytes:
        """Return the origin to store."""
        header = _EnvelopeHeader(
            self.arrived_ms, self.sequence, self.publisher[:PUBLISHER_CHARACTERS_MAX], self.ordinal
        )
        return msgspec.json.encode(header).replace(b" ", rb"\u0020") + b" " + self.id.encode()

    @classmethod
    def of(cls, stored: Message) -> RetryEnvelope:
        """Read the envelope of an outbox message. Without a header, the time of the message's first
        failure stands in for the time of arrival."""
        origin = b"" if stored.message is None else stored.message.origin
        encoded, _, message_id = origin.partition(b" ")
        try:
            header = _decode(encoded)
        except msgspec.DecodeError, UnicodeDecodeError:
            header = stored.created_ms
        if isinstance(header, int):
            header = _EnvelopeHeader(header, sequence_at(header, stored.offset), "")
        text = message_id.decode(errors="replace")
        return cls(text, header.arrived_ms, header.sequence, header.publisher, header.ordinal)
