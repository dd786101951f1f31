"""Reads store format 15 for an upgrade. The format is released, so these layouts must not change.

The trees are those of format 14, plus a tree for the states. What differs:

    state         key -> the value in MessagePack; checksum, begun with that of the key
    chore         u8 6, offset u64 -> nothing: a stale entry has had its receipts
    consumer      has a notice in MessagePack, between the login and the client id
    subscription  has u64 own_after
    filter        has the publisher of its lost entry, and the last loss of other publishers
    loss          has publishers, taken_through and in_flight
    journal       a step has qos0_through, before the incarnation
"""

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any, Final, NamedTuple
from zlib import crc32

from storage.api import (
    SESSION_DELETED,
    SESSION_EXPIRED,
    SESSION_GONE,
    SESSION_MAY_BE_MISSING,
    Loss,
    Notice,
    Pending,
    PutState,
)
from storage.upgrade.format13 import StoredClaim, unpacked
from storage.upgrade.format14 import Format14
from storage.upgrade.layouts import FixedLayout, checked

_ENDED: Final = b"\x06"
_NOTICE_BY_KIND: Final = {
    "expired": SESSION_EXPIRED,
    "forgotten": SESSION_DELETED,
    "new": SESSION_MAY_BE_MISSING,
}


class _JournalStep15(NamedTuple):
    """As in format 14.

    qos0_through: the session may have been sent QoS 0 up to this offset. None if unchanged.
    """

    consumer_id: int
    cursor: int | None = None
    next_packet_id: int = 0
    claims: Sequence[StoredClaim] = ()
    settled: Sequence[int] = ()
    received: Sequence[int] = ()
    released: Sequence[int] = ()
    unsent_after: int | None = None
    qos0_through: int | None = None
    incarnation: bytes = b""
    next_claim: int = 0


class _StoredLoss15(NamedTuple):
    """A lost backlog, with the fields in the order of the stored MessagePack array."""

    client_id: bytes
    at_ms: int
    kind: str
    code: int
    reason: str
    after: int
    through: int
    messages: int
    filters: tuple[tuple[bytes, int], ...]
    publishers: tuple[tuple[bytes, int, int], ...]
    taken_through: int
    in_flight: tuple[int, ...]


class Notice15(NamedTuple):
    """What the next CONNACK must report, in the order of the stored MessagePack array."""

    kind: str
    code: int
    reason: str
    after: int
    through: int
    times: int

    def upgraded(self) -> Notice:
        """Return the same notice in today's layout."""
        if self.kind == "doubt":
            pending = Pending.UNCHECKED if self.code == 409 else Pending.GAP
        elif self.kind == "reset":
            pending = Pending.RESET
        else:
            return _NOTICE_BY_KIND.get(self.kind, SESSION_GONE)._replace(times=self.times)
        return Notice(pending, self.code, self.reason, self.after, self.through, self.times)


class Format15(Format14):
    """The reader for format 15."""

    FORMAT = 15
    CONSUMER = FixedLayout(
        "generation:16s expiry_s:Q user_bytes:H login_bytes:H notice_bytes:H incarnation:16s"
        " cursor:Q next_claim:Q next_copy:Q next_packet_id:H detached_ms:Q created_ms:Q version:B"
        " qos0_after:Q subscriptions:I"
    )
    SUBSCRIPTION = FixedLayout(
        "qos:B options:B identifier:I from_offset:Q behind:Q through:Q denied_ms:Q subscribed_at:Q"
        " downgraded_at:Q own_after:Q topic_bytes:H"
    )
    FILTER = FixedLayout(
        "_:16s deleted:Q _:24s lost:Q other_lost:Q topic_bytes:H origin_bytes:H other_topic_bytes:H"
    )
    JOURNAL_STEPS = list[_JournalStep15]
    LOSS = _StoredLoss15
    MESSAGE_SPACES = Format14.MESSAGE_SPACES | {"state"}

    def _consumer_fields(self, number: int, packed: bytes) -> dict[str, Any]:
        fields = super()._consumer_fields(number, packed)
        if size := fields.pop("notice_bytes"):
            names = fields["client_id"]
            fields["client_id"] = names[size:]
            notice = unpacked(names[:size], Notice15, f"consumer {number}").upgraded()
            # Only next_packet_id says whether a reset is pending. A bridge's record can keep an
            # outdated notice.
            if notice.is_reset == (fields["next_packet_id"] == 0):
                fields["notice"] = notice
        return fields

    @cached_property
    def _announced(self) -> dict[int, int]:
        """The last ``qos0_through`` in the journal, by consumer id."""
        steps = (step for step in self._journal_steps() if step.qos0_through is not None)
        return {step.consumer_id: step.qos0_through for step in steps}

    def _sent_qos0_through(self, consumer_id: int) -> int:
        return self._announced[consumer_id] if consumer_id in self._online else 0

    def _filters(self) -> Iterator[tuple[bytes, bytes, dict[str, Any]]]:
        for names, topic, fields in super()._filters():
            other_at = fields["origin_bytes"]
            filter_at = other_at + fields["other_topic_bytes"]
            fields.update(origin=names[:other_at], other_topic=names[other_at:filter_at])
            yield names[filter_at:], topic, fields

    def filter_losses(self) -> dict[bytes, tuple[Loss, bytes, Loss]]:
        return {
            name: (
                Loss(topic, fields["lost"]),
                fields["origin"],
                Loss(fields["other_topic"], fields["other_lost"]),
            )
            for name, topic, fields in self._filters()
        }

    def states(self) -> Iterator[PutState]:
        for key, raw in self._rows("state"):
            yield PutState(key, checked(raw, crc32(key), "a row of kind state"))

    def ended(self) -> Iterator[int]:
        return (int.from_bytes(key[1:]) for key, _ in self._rows("chore", _ENDED))

    def count(self, space: str) -> int:
        """Count the rows of a space. States count as wills, as earlier formats stored them."""
        return super().count(space) + (super().count("state") if space == "will" else 0)
