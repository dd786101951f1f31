"""Chooses the losses that `history` and the dashboard list, and describes their causes.

The store has thousands of losses, and most may be routine: a fleet that always connects with Clean
Start deletes a small backlog at each connection. So each group of kinds has its own places in the
list, and the repetitions of a day share a row. The largest deletions of the last day also have
places of their own, because a borrowed client id causes the same kind of loss as the routine.

The same choice merges the lists of shards.
"""

import heapq
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from broker_ext.admin.responses import LossRow
from broker_ext.retention.urgent_sessions import DAY_MS
from storage.api import LossKind, LossReason

RECENT_MAX: Final = 20
"""How many of the newest losses are listed, apart from those of the kinds in ROUTINE."""
ROUTINE: Final = (LossKind.FORGOTTEN, LossKind.DROPPED)
ROUTINE_MAX: Final = 10
"""How many of the newest losses of each of these kinds are listed, and how many large deletions."""

_CAUSES: Final[dict[str, str]] = {
    LossReason.CLEAN_START: "a client connected with this id and a clean start",
    LossReason.ENDED_WITH_CONNECTION: "the session ended with its connection",
    LossReason.NO_CONNACK: "the connection ended before its CONNACK",
    LossReason.DELETED: "an operator deleted the backlog",
    LossReason.UNSUBSCRIBED: "the subscription was removed",
    LossReason.LAST_MEMBER_LEFT: "the last member left the group",
    LossReason.EXPIRED: "the session expired",
    LossReason.EXPIRED_AT_CONNECT: "the session expired",
    LossReason.PARKED: "the messages were parked until their deadline",
    LossReason.DENIAL_GRACE: "the ACL denied a subscription for longer than denial_grace",
    "forbidden": "the ACL denied queued messages",
    "queue_full": "its queue in memory was full",
    "too_large": "messages exceeded its Maximum Packet Size",
    "never_acknowledged": "messages reached max_delivery_attempts",
    "rejected": "it rejected messages",
    "session_ended": "a member left, and no other member could get its messages",
    "max_dead_letters": "its dead letters exceeded max_dead_letters",
    "max_dead_bytes": "its dead letters exceeded max_dead_bytes",
    "remote-session-lost": "the remote broker has lost the bridge's session",
    "remote-session-replaced": "the bridge's client_id changed while messages were in flight",
    "remote-packet-ids-unknown": "the remote broker may take a new QoS 2 message for an old one",
}
_GAPS: Final[dict[str, str]] = {
    "max_held_messages": "its backlog exceeded max_held_messages",
    "max_held_bytes": "its backlog exceeded max_held_bytes",
    "max_messages": "the history exceeded max_messages",
    "max_bytes": "the history exceeded max_bytes",
    "max_age": "messages were queued for longer than max_age",
    LossReason.HISTORY_PRUNED: "a limit deleted queued messages",
    LossReason.HISTORY_UNAVAILABLE: "queued messages were deleted",
    LossReason.GENERATION_CHANGED: "the store was restored or replaced",
    LossReason.POSITION_AHEAD: "the store lost its newest messages",
    LossReason.DAMAGED: "a queued message was damaged",
    LossReason.RECORD_MISSING: "its record was missing from the store",
    LossReason.SHARD_GIVEN_UP: "its shard was given up",
    LossReason.SHARD_RESTORED: "its shard was restored from a backup",
}
"""The reasons after which a subscriber is either reset, or continues."""


def reason_text(reason: str) -> str:
    """Describe the reason of a loss in plain words. An unknown reason is quoted."""
    if text := _CAUSES.get(reason) or _GAPS.get(reason):
        return text
    reporter = "the remote broker reported" if reason.startswith("remote-") else "the reason was"
    return f"{reporter} {reason.removeprefix('remote-')!r}"


def cause_text(kind: str, reason: str) -> str:
    """Describe why messages were lost, and whether the subscriber was reset."""
    is_reset = kind == LossKind.RESET and reason not in _CAUSES
    return f"it was reset, because {reason_text(reason)}" if is_reset else reason_text(reason)


@dataclass(slots=True)
class LossCandidate:
    """What the choice needs to know of a loss. Of thousands, only the listed ones become rows.

    name: identifies the subscriber.
    messages, times: the totals of this loss and its repetitions.
    describe: returns the row of the loss alone.
    """

    name: str | bytes
    at_ms: int
    kind: str
    reason: str
    messages: int
    times: int
    describe: Callable[[], LossRow]

    @classmethod
    def of_row(cls, row: LossRow) -> LossCandidate:
        """Return the candidate for a row that a shard has listed."""
        about = row["client_id"], row["at_ms"], row["kind"], row["reason"], row["messages"]
        return cls(*about, row.get("times", 1), row.copy)

    def row(self) -> LossRow:
        """Return the row of the loss with its repetitions."""
        row = self.describe()
        row["messages"] = self.messages
        if self.kind == LossKind.FORGOTTEN and self.times > 1:
            row["times"] = self.times
        return row


def listed(losses: Iterable[LossCandidate]) -> list[LossRow]:
    """Return the rows to list, newest first."""
    merged = merge_repeated(losses)
    chosen = [one for one in merged if one.kind not in ROUTINE][:RECENT_MAX]
    chosen += [one for one in merged if one.kind == LossKind.DROPPED][:ROUTINE_MAX]
    if deletions := [one for one in merged if one.kind == LossKind.FORGOTTEN]:
        since_ms = deletions[0].at_ms - DAY_MS
        others = (one for one in deletions[ROUTINE_MAX:] if one.at_ms > since_ms)
        chosen += deletions[:ROUTINE_MAX] + heapq.nlargest(ROUTINE_MAX, others, key=_average)
    return [one.row() for one in sorted(chosen, key=attrgetter("at_ms"), reverse=True)]


def merge_repeated(losses: Iterable[LossCandidate]) -> list[LossCandidate]:
    """Sort losses, newest first, and add those of a day that only repeat a loss to that loss."""
    merged: list[LossCandidate] = []
    newest: dict[tuple[str | bytes, str], LossCandidate] = {}
    for loss in sorted(losses, key=attrgetter("at_ms"), reverse=True):
        key = loss.name, loss.reason
        if (later := newest.get(key)) is not None and later.at_ms - loss.at_ms < DAY_MS:
            later.messages += loss.messages
            later.times += loss.times
            continue
        merged.append(loss)
        if loss.kind in ROUTINE or loss.reason.startswith("max_dead_"):
            newest[key] = loss
    return merged


def _average(loss: LossCandidate) -> float:
    return loss.messages / loss.times
