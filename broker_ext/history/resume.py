"""Pure functions that decide whether a returning session may resume from its position.

| finding | verdict |
|---|---|
| generation is current, nothing that matches was pruned after the position | RESUME |
| an entry that matches, above the position, was pruned | RESET, 410 (SKIP where so configured) |
| the position belongs to another generation | REBIND, 409 (RESET where so configured) |
| the position is ahead of the head | RESET, 409: its offsets will be used again |
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from broker_ext.wire import NO_REASON_STRING, ReasonString
from storage.api import DOUBT, RETAINED_COPY, Cause, LogState, LostBacklog, Notice, Snapshot
from storage.api.errors import DatabaseGenerationChanged, ResumeHistoryUnavailable, ResumeRefused

EXPIRED: Final = ReasonString(b"the session has expired", ((b"resume", b"410 expired"),))
DELETED: Final = ReasonString(
    b"an operator has deleted the session", ((b"resume", b"410 deleted"),)
)
GONE: Final = ReasonString(b"the session has expired or was reset", ((b"resume", b"410 unknown"),))
"""Reason strings for CONNACK. GONE is for a deletion whose reason is not known any more."""
MAY_BE_NEW: Final = Notice("new")
"""The store does not know whether the client has had a session (``missing_sessions``)."""


class Verdict(Enum):
    """The decision on a stored session."""

    RESUME = "resume"
    REBIND = "rebind"
    SKIP = "skip"
    RESET = "reset"


@dataclass(frozen=True, slots=True)
class Finding:
    """A verdict and its reason.

    verdict: what happens to the session.
    reason: a stable name for counters and logs.
    error: the 409 or 410 error, unless the session resumes whole.
    publishers: see ``LostBacklog``.
    """

    verdict: Verdict
    reason: str = "ok"
    error: ResumeRefused | None = field(default=None, hash=False)
    publishers: tuple[tuple[bytes, int, int], ...] = ()

    @property
    def code(self) -> int:
        """The code of the error (409 or 410), or 0 without one."""
        return 0 if self.error is None else self.error.code

    def cause(self, now_ms: int) -> Cause:
        """Return what the store records of a reset for this finding."""
        return Cause("reset", self.code, self.reason, now_ms, self.publishers)

    def doubt(self) -> Notice | None:
        """Return the notice for a session that resumes in spite of this finding, None = none."""
        error = self.error
        if isinstance(error, DatabaseGenerationChanged):
            return Notice(DOUBT, self.code, self.reason, error.position, error.head)
        if isinstance(error, ResumeHistoryUnavailable):
            return Notice(DOUBT, self.code, self.reason, error.position, error.floor)
        return None


RESUMES: Final = Finding(Verdict.RESUME)


def reason_string_of(finding: Finding) -> ReasonString:
    """Return the Reason String and User Properties that report a reset to an MQTT 5 client, such as
    ``resume: 410 history-pruned``, with its position."""
    error = finding.error
    if error is None:
        return NO_REASON_STRING
    what = f"{error.code} {finding.reason}"
    pairs = {"resume": what}
    if isinstance(error, ResumeHistoryUnavailable):
        pairs |= {"position": str(error.position), "floor": str(error.floor)}
    elif isinstance(error, DatabaseGenerationChanged):
        pairs |= {
            "position": str(error.position),
            "head": str(error.head),
            "generation": error.current,
        }
    user_properties = tuple((name.encode(), value.encode()) for name, value in pairs.items())
    return ReasonString(f"resume: {what}".encode(), user_properties)


def stored_reason(stored: Notice | LostBacklog | None, generation: str) -> ReasonString:
    """Return what CONNACK says of a deletion or a doubt that the store has."""
    if stored is not None and stored.kind == MAY_BE_NEW.kind:
        return NO_REASON_STRING
    if stored is None or stored.kind not in {"reset", DOUBT}:
        return {"expired": EXPIRED, "forgotten": DELETED}.get(stored.kind if stored else "", GONE)
    error = (
        DatabaseGenerationChanged("", generation, stored.after, stored.through)
        if stored.code == DatabaseGenerationChanged.code
        else ResumeHistoryUnavailable(stored.after, stored.through)
    )
    return reason_string_of(Finding(Verdict.RESET, stored.reason, error))


def is_untold(snapshot: Snapshot) -> bool:
    """Whether the client may not know that its earlier session was reset or has expired.

    Then Session Present is 0, whatever the record has gained since. ``next_packet_id`` is set when
    the client has read a CONNACK that said so (``sessions.connack``), and from then on the new
    session is present [MQTT-3.1.2-4].
    """
    return snapshot.consumer.next_packet_id == 0


def is_blank(snapshot: Snapshot) -> bool:
    """Whether a record is no session, and only says that the earlier one is gone."""
    has_state = snapshot.subscriptions or snapshot.claims or snapshot.inbound
    return is_untold(snapshot) and not has_state


def verdict(
    snapshot: Snapshot,
    log: LogState,
    *,
    on_generation_change: str,
    on_history_pruned: str = "reset",
) -> Finding:
    """Decide whether a session may resume.

    on_generation_change: "resume" replays from the offset, unchecked, and binds to the current
        generation; "reset" resets the session.
    on_history_pruned: "skip" delivers what is left; "reset" resets the session.

    Source: [MQTT-3.1.2-5], [MQTT-3.2.2-2]; two errors for two causes as in etcd's kvstore.go.
    """
    consumer = snapshot.consumer
    unsettled = [
        d.offset for c in snapshot.claims for d in c.deliveries if not d.state & RETAINED_COPY
    ]
    highest = max([consumer.cursor, *unsettled])
    if consumer.generation == log.generation and snapshot.loss is None and highest <= log.head:
        return RESUMES
    # everything up to here was delivered
    position = min([consumer.cursor, *(offset - 1 for offset in unsettled)])
    changed = DatabaseGenerationChanged(consumer.generation, log.generation, position, log.head)
    if highest > log.head:
        return Finding(Verdict.RESET, "position-ahead", changed)
    if snapshot.loss is not None:
        error = ResumeHistoryUnavailable(
            position, snapshot.loss.pruned_through, snapshot.loss.topic
        )
        if on_history_pruned == "reset":
            return Finding(Verdict.RESET, "history-pruned", error)
        if consumer.generation == log.generation:
            return Finding(Verdict.SKIP, "history-pruned", error)
    if on_generation_change == "reset" or is_blank(snapshot):
        return Finding(Verdict.RESET, "generation-changed", changed)
    return Finding(Verdict.REBIND, "generation-changed", changed)
