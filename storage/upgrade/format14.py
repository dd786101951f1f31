"""Reads store format 14 for an upgrade. The format is released, so these layouts must not change.

The trees are those of format 13. What differs:

    meta          b"timeline" -> the timeline in MessagePack; checksum
    history       bit 6 of an entry says that its topic has ``keep: latest``
    subscription  has u64 downgraded_at
    filter        has u64 deleted, before the lost offset
    journal       a step has unsent_after, before the incarnation
    consumer      next_packet_id 0 means Session Present 0 in any record. A dropped backlog has
                  its subscriber as user, its reason as login, and its last offset as qos0_after
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from storage.api import Consumer, DroppedBacklog
from storage.upgrade.format13 import Format13, StoredClaim
from storage.upgrade.layouts import FixedLayout

_DROPPED_PREFIX: Final = b"\x00dropped/"
_OPEN_ENDED: Final = 1 << 62


class _JournalStep14(NamedTuple):
    """As in format 13. unsent_after means nothing once the consumer's connection has ended."""

    consumer_id: int
    cursor: int | None = None
    next_packet_id: int = 0
    claims: Sequence[StoredClaim] = ()
    settled: Sequence[int] = ()
    received: Sequence[int] = ()
    released: Sequence[int] = ()
    unsent_after: int | None = None
    incarnation: bytes = b""
    next_claim: int = 0


class Format14(Format13):
    """The reader for format 14."""

    FORMAT = 14
    SUBSCRIPTION = FixedLayout(
        "qos:B options:B identifier:I from_offset:Q behind:Q through:Q denied_ms:Q subscribed_at:Q"
        " downgraded_at:Q topic_bytes:H"
    )
    FILTER = FixedLayout("_:16s deleted:Q lost:Q topic_bytes:H")
    JOURNAL_STEPS = list[_JournalStep14]
    ENTRY_FLAGS = 0x4C

    def consumers(self) -> Iterator[Consumer]:
        for record in self._records():
            if not record.client_id.startswith(_DROPPED_PREFIX):
                yield record
                continue
            through = None if record.qos0_after == _OPEN_ENDED else record.qos0_after
            dropped = DroppedBacklog(record.user, record.login.decode(), through)
            yield replace(record, user=b"", login=b"", qos0_after=0, dropped=dropped)

    def filter_deletions(self) -> dict[bytes, int]:
        return {name: fields["deleted"] for name, _, fields in self._filters()}

    def timeline(self) -> bytes:
        return self._get("meta", b"timeline")
