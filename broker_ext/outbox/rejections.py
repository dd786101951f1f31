"""Notices a sink or bridge whose destination rejects one message after another.

Such a destination is reachable and has no backlog, so only the dead letters would reveal the fault.
The report is stored, because the next rejections may come long after a restart. It ends with the
next delivery. It also ends when the address or the filters are edited, or when no dead letter is
left: then no message may ever follow.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple
from zlib import crc32

from broker_ext.config.settings import Settings
from storage.api import SINK_PREFIX, DropState, StateKind
from storage.commit.committer import Committer
from storage.commit.policy import Wait

REJECTS_ALL: Final = "every message is rejected"
REJECTIONS_MIN: Final = 10
"""The rejections in a row that are reported. A sink or bridge slows down only after many more."""


class _Report(NamedTuple):
    route_checksum: int
    cause: str


_REPORTS: Final = StateKind[_Report](b"\0rejections/", _Report)
"""The reports, by the client id of the sink or bridge."""


class RejectionStreak:
    """The rejections of one sink or bridge. Call ``load`` first.

    route: the addresses and filters, without any secret.
    in_a_row: how many messages were rejected since the last delivery.
    trouble: the report with its cause, or "".
    since_ms: when this run began to report ``trouble``, or 0.
    """

    def __init__(self, committer: Committer, client_id: bytes, route: Iterable[object]) -> None:
        self.in_a_row = 0
        self.trouble = ""
        self.since_ms = 0
        self._looked_at = 0
        """The value of ``in_a_row`` at the last look."""
        self._committer = committer
        self._key = _REPORTS.prefix + client_id
        self._route_checksum = crc32(repr(sorted(map(str, route))).encode())

    async def load(self) -> None:
        """Continue the report of the last run. Raises StoreError."""
        if (report := await _REPORTS.read(self._committer.store, self._key)) is None:
            return
        if report.route_checksum == self._route_checksum:
            self.in_a_row = REJECTIONS_MIN
            self._report(report.cause)
        else:
            self._end_report()

    def note_rejection(self, cause: str) -> None:
        """Count a rejected message. The cause must contain no secret or payload."""
        self.in_a_row += 1
        if self.in_a_row == REJECTIONS_MIN:  # each change of the text would be logged
            self._report(cause)
            report = _Report(self._route_checksum, cause)
            self._committer.submit(_REPORTS.put(report, self._key), wait=Wait.BRIEFLY)

    def note_delivery(self) -> None:
        """Note that the destination has accepted a message."""
        self.in_a_row = 0
        if self.trouble:
            self._end_report()

    def look(self, *, has_dead_letters: bool) -> bool:
        """End the streak if an operator has removed its dead letters. Return whether it has ended.

        Called each second. The dead letter of a new rejection may not be stored yet.
        """
        is_over = 0 < self.in_a_row == self._looked_at and not has_dead_letters
        if is_over:
            self.note_delivery()
        self._looked_at = self.in_a_row
        return is_over

    def _report(self, cause: str) -> None:
        self.trouble, self.since_ms = f"{REJECTS_ALL} ({cause})", self._committer.clock.now_ms()

    def _end_report(self) -> None:
        self.trouble, self.since_ms = "", 0
        self._committer.submit(DropState(self._key), wait=Wait.BRIEFLY)


def drop_unconfigured_rejections(
    committer: Committer, states: Iterable[bytes], settings: Settings
) -> None:
    """Delete the reports of removed sinks and bridges.

    states: the keys of all states in the store.
    """
    configured = {SINK_PREFIX + sink.name.encode() for sink in settings.sinks}
    configured |= {bridge.session_id for bridge in settings.bridges}
    for key in _REPORTS.among(states):
        if key.removeprefix(_REPORTS.prefix) not in configured:
            committer.submit(DropState(key), wait=Wait.BRIEFLY)
