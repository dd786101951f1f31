"""Reports describe what the store has deleted, until the broker has published the events and
receipts.

The event loop assigns offsets, so an operation cannot append a message to the history. It stores a
*report* instead. The broker publishes the events of a report and deletes it in one later batch, so
each event is published once, whenever the process dies.

A report is a state of the kind ``REPORTS``, which the broker deletes with ``DropState``.

A backlog may be too large for a report. So when a session is deleted or unsubscribes, the store
creates a *dropped backlog*: a new consumer that is owed the same messages, and keeps them in the
history until the broker has read them. ``Consumer.dropped`` describes the backlog, and the
subscriptions have the same meaning as in ``PendingMessages``.
"""

from collections.abc import Mapping, Sequence
from enum import IntFlag
from typing import Final, NamedTuple

import msgspec

from storage.api.entry import Entry
from storage.api.operations import Snapshot
from storage.api.records import Cause, ConsumerKind, Subscription
from storage.api.states import StateKind

REPORTING: Final = b"\x00reporting"
"""The store creates reports only while a consumer with this name exists. That consumer's QoS 0
subscriptions select the messages that get receipts."""
BRIDGE: Final = ConsumerKind.BRIDGE.value
"""The client id of a bridge's session begins with this. It gets receipts as a client does."""
PARKED_OUT: Final = b"~parked-out"
PARKED_IN: Final = b"~parked-in"
"""What follows a bridge's session id in the names of the records with its parked messages.

The outbound record has a last offset like a dropped backlog, but gets receipts like the bridge.
"""

DROPPED_PREFIX: Final = ConsumerKind.DROPPED.value
DROPPED_INCARNATION: Final = b"dropped backlog "
UNSUBSCRIBED: Final = "unsubscribed"
"""The reason of a dropped backlog whose session still exists."""


def backlog_name(consumer_id: int) -> bytes:
    """Return the client id under which a dropped backlog is stored."""
    return DROPPED_PREFIX + b"%d" % consumer_id


class PendingMessages(NamedTuple):
    """What one subscriber was owed.

    name: the client id, or the shared subscription of a group.
    subscriptions: each was owed its messages above ``from_offset``, and had received those from
        ``subscribed_at`` up to that offset. QoS 0 marks a subscription that the subscriber keeps,
        so messages that match it are not lost.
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
    """Whether a report applies to subscribers that have its messages queued, in flight, or
    either."""

    QUEUED = 1
    IN_FLIGHT = 2
    ALL = 3


class MessagesDeleted(msgspec.Struct, tag=2, array_like=True, frozen=True):
    """Messages of one block will not be delivered: they expired, were superseded, or exceeded a
    limit.

    messages: each message without its payload, and the reason "expired", "superseded" or
        "retention".
    subscribers: the subscribers that may have been owed these messages.
    """

    messages: Sequence[tuple[Entry, str]]
    subscribers: Sequence[PendingMessages]
    scope: Scope = Scope.ALL


ConsumerPosition = tuple[int, tuple[int, ...]]
"""A consumer's cursor and unacknowledged offsets, at the time when messages became
undeliverable."""


class Unresolved(msgspec.Struct, array_like=True, frozen=True):
    """A postponed ``MessagesDeleted``, whose subscribers the store has yet to examine.

    ``storage.engine.reporting.stale`` explains when reports are postponed.

    consumer_positions: the saved positions of online consumers by id, since they keep advancing.
    """

    messages: Sequence[tuple[Entry, str]]
    scope: Scope
    consumer_ids: Sequence[int]
    consumer_positions: Mapping[int, ConsumerPosition] = {}


class StoredReport(NamedTuple):
    """A report, and the key of its state."""

    key: bytes
    report: SessionDeleted | MessagesDeleted


Reported = StoredReport | Snapshot
"""What the operations of a batch have left for the broker: reports, and new dropped backlogs."""

REPORTS: Final = StateKind[SessionDeleted | MessagesDeleted](
    b"\x00report\x00", SessionDeleted | MessagesDeleted
)
UNRESOLVED: Final = StateKind[Unresolved](b"\x00unresolved\x00", Unresolved)
AWAITED: Final = StateKind[Unresolved](b"\x00awaited\x00", Unresolved)
"""Reports that wait for an online consumer's deliveries. In the key, the consumer id follows the
prefix."""
UNREPORTED: Final = StateKind[bool](b"\x00unreported", bool)
"""Receipts were left to a cluster's owner with an older store format. That owner may have stopped
before it published them, so the next owner publishes a ``gap``."""
