"""Computes ``message.sequence``, a number that rises in the order of arrival.

The time cannot serve, because messages that arrive together share a millisecond. Nor can the
offset: most QoS 0 messages have no offset, and a restored or new store uses old offsets again.
Neither of the two decreases along the history, so the number is their weighted sum. The store keeps
both, so a redelivery has its place among the messages that were handled before a crash.
"""

from typing import Final

PER_MS: Final = 1 << 21
"""The numbers fit a signed 64-bit column until the year 2109. After a store is replaced, each
second makes up for 65 million offsets."""
PER_OFFSET: Final = 32
"""Leaves room for the unstored messages that arrive between two messages of one commit."""


def sequence_at(time_ms: int, offset: int) -> int:
    """Return the number of the message that was stored at this broker time and offset."""
    return time_ms * PER_MS + offset * PER_OFFSET


class Sequencer:
    """Numbers the messages of one session, in the order of their delivery.

    offset: the newest offset of the history.
    """

    def __init__(self, offset: int) -> None:
        self._offset = offset
        self._last = 0

    def next(self, time_ms: int, offset: int) -> int:
        """Return the number of the next message.

        time_ms: when the message was stored, or when an unstored message arrived.
        offset: the offset of the message, or 0 for an unstored message.
        """
        self._offset = offset or self._offset
        number = sequence_at(time_ms, self._offset)
        self._last = number if number > self._last else self._last + 1
        return self._last

    def next_retained(self) -> int:
        """Return the lowest possible number, because the age of a retained message is unknown."""
        self._last += 1
        return self._last
