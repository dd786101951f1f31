"""``Outgoing``, the message that a dispatcher passes to its sender.

``sinks.newest_states`` stores such messages, so the order of the fields must not change.
"""

from typing import NamedTuple

from storage.api import Entry


class Outgoing(NamedTuple):
    """A message as a sender gets it.

    id: the message's id in the outbox, or its number in memory. A reissue gets a new id.
    event_id: the same for every attempt and reissue, so that a receiver recognises duplicates.
    attempt: the number of this attempt, starting at 1.
    created_ms: when the message was enqueued, by the wall clock.
    sequence: rises in the order of arrival, and is the same for every attempt and reissue.
        A message from memory repeats the sequence of an earlier stored message.
    is_from_memory: a QoS 0 message that is not in the outbox.
    """

    id: int
    event_id: str
    attempt: int
    created_ms: int
    message: Entry
    sequence: int
    is_from_memory: bool = False

    def repeated_after(self, older_id: str) -> Outgoing:
        """Return the repeat that follows an older message, with an event id of its own.

        The id depends only on both messages, so the repeat's retries keep it. It has no ".", which
        separates the parts of a signature.
        """
        return self._replace(event_id=f"{self.event_id}~{older_id.rpartition('-')[2]}")

    @property
    def original_id(self) -> str:
        """The event id of the message itself, also in a repeat."""
        return self.event_id.partition("~")[0]

    def __repr__(self) -> str:
        """Without the payload (P13)."""
        return f"Outgoing({self.id}, attempt {self.attempt})"
