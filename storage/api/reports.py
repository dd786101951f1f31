"""Reports: what a transaction has deleted, stored by that transaction until the broker has told it.

The event loop assigns offsets, so an operation cannot append a message to the history. It stores a
*report* instead. The broker publishes the events of a report and deletes it in one later batch, so
each event is published once, whenever the process dies.

Rule 1. The store makes reports while it has the consumer ``REPORTING``. The subscriptions of that
        consumer have QoS 0, and are the filters of the messages that get receipts.
Rule 2. A report is a state of the kind ``REPORTS``. It waits for a batch that publishes it and has
        its ``DropState``.
Rule 3. A backlog may be too large for a report. So a subscriber that gives one up leaves a
        *dropped backlog*: a consumer that is owed the same messages, and keeps them in the history
        until the broker has read them. ``Consumer.dropped`` describes the backlog, and the
        subscriptions are those of a ``PendingMessages``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntFlag
from typing import Final, NamedTuple, TypeAlias

import msgspec

from storage.api.entry import Entry
from storage.api.operations import Snapshot
from storage.api.records import Cause, ConsumerKind, Subscription
from storage.api.states import StateKind

REPORTING: Final = b"\x00reporting"
BRIDGE: Final = ConsumerKind.BRIDGE.value
"""The client id of a bridge's session begins with this. It gets receipts as a client does."""

DROPPED_PREFIX: Final = ConsumerKind.DROPPED.value
DROPPED_INCARNATION: Final = b"dropped backlog "
UNSUBSCRIBED: Final = "unsubscribed"
"""The reason of a dropped backlog whose subscriber goes on."""


def backlog_name(consumer_id: int) -> bytes:
    """Return the client id under which a dropped backlog is stored."""
    return DROPPED_PREFIX + b"%d" % consumer_id


class PendingMessages(NamedTuple):
    """What one subscriber was owed.

    name: the client id, or the shared subscription of a group.
    subscriptions: each was owed its messages above ``from_offset``, and has had those between
        ``subscribed_at`` and there. One with QoS 0 goes on, so its messages are not lost.
    in_flight: the offsets of the deliveries that were not acknowledged.
    dropped_for, dropped_ms: the reason and the time, if the subscriber has dropped this backlog.
    """

    name: bytes
    subscriptions: Sequence[Subscription]
    in_flight: Sequence[int] = ()
    dropped_for: str = ""
    dropped_ms: int = 0


class SessionDeleted(msgspec.Struct, tag=1, array_like=True, frozen=True):
    """A persistent session was deleted.

    messages: how many messages were queued for the session, or in flight.
    """

    client_id: bytes
    user: bytes
    cause: Cause
    messages: int


class Scope(IntFlag):
    """For which subscribers messages have ended: those that have them queued, or in flight."""

    QUEUED = 1
    IN_FLIGHT = 2
    ALL = 3


class MessagesDeleted(msgspec.Struct, tag=2, array_like=True, frozen=True):
    """Messages of one block have ended that some of these subscribers were owed.

    messages: each without its payload, and with "expired", "superseded" or "retention".
    """

    messages: Sequence[tuple[Entry, str]]
    subscribers: Sequence[PendingMessages]
    scope: Scope = Scope.ALL


ConsumerPosition: TypeAlias = tuple[int, tuple[int, ...]]
"""Where a consumer was when messages ended: its cursor, and those that it had in flight."""


class Unresolved(msgspec.Struct, array_like=True, frozen=True):
    """A ``MessagesDeleted`` whose pending messages the store has yet to work out
    (storage.engine.reporting.stale).

    consumer_positions: by id, of the consumers that were online, since these move on.
    """

    messages: Sequence[tuple[Entry, str]]
    scope: Scope
    consumer_ids: Sequence[int]
    consumer_positions: Mapping[int, ConsumerPosition] = {}


class StoredReport(NamedTuple):
    """A report, and the key of its state."""

    key: bytes
    report: SessionDeleted | MessagesDeleted


Reported: TypeAlias = StoredReport | Snapshot
"""What the operations of a batch have left for the broker: reports, and new dropped backlogs."""

REPORTS: Final = StateKind[SessionDeleted | MessagesDeleted](
    b"\x00report\x00", SessionDeleted | MessagesDeleted
)
UNRESOLVED: Final = StateKind[Unresolved](b"\x00unresolved\x00", Unresolved)
AWAITED: Final = StateKind[Unresolved](b"\x00awaited\x00", Unresolved)
"""Its keys go on with the id of its one consumer."""
UNREPORTED: Final = StateKind[bool](b"\x00unreported", bool)
"""Receipts were left to a cluster's owner with an older store format. That owner may have stopped
before it published them, so the next owner publishes a ``gap``."""
