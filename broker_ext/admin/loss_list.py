"""Chooses the losses that `history` and the dashboard list, and describes their causes.

The store has thousands of losses, and most may be routine: a fleet that always connects with Clean
Start deletes a small backlog at each connection. So each group of kinds has its own places in the
list, and the repetitions of a day share a row. The largest deletions of the last day also have
places of their own, because a borrowed client id causes the same kind of loss as the routine.

The same choice merges the lists of shards.
"""

import heapq
from collections.abc import Iterable
from operator import itemgetter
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
}


def cause_text(kind: str, code: int, reason: str) -> str:
    """Describe why messages were lost."""
    return _CAUSES.get(reason) or (f"{kind}: {code} {reason}" if code else f"{kind}: {reason}")


def listed(rows: Iterable[LossRow]) -> list[LossRow]:
    """Return the rows to list, newest first."""
    merged = merge_repeated(rows)
    chosen = [one for one in merged if one["kind"] not in ROUTINE][:RECENT_MAX]
    chosen += [one for one in merged if one["kind"] == "dropped"][:ROUTINE_MAX]
    if deletions := [one for one in merged if one["kind"] == "forgotten"]:
        since_ms = deletions[0]["at_ms"] - DAY_MS
        others = (one for one in deletions[ROUTINE_MAX:] if one["at_ms"] > since_ms)
        chosen += deletions[:ROUTINE_MAX] + heapq.nlargest(ROUTINE_MAX, others, key=_average)
    return sorted(chosen, key=itemgetter("at_ms"), reverse=True)


def merge_repeated(rows: Iterable[LossRow]) -> list[LossRow]:
    """Sort losses, newest first, and merge those of a day that only repeat each other."""
    merged: list[LossRow] = []
    newest: dict[tuple[str, str], LossRow] = {}
    for row in sorted(rows, key=itemgetter("at_ms"), reverse=True):
        key = row["client_id"], row["reason"]
        if (later := newest.get(key)) is not None and later["at_ms"] - row["at_ms"] < DAY_MS:
            later["messages"] += row["messages"]
            if row["kind"] == "forgotten":
                later["times"] = later.get("times", 1) + row.get("times", 1)
            continue
        merged.append(row.copy())
        if row["kind"] in ROUTINE or row["reason"].startswith("max_dead_"):
            newest[key] = merged[-1]
    return merged


def _average(row: LossRow) -> float:
    return row["messages"] / row.get("times", 1)
