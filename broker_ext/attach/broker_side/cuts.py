"""Keeps a call that outlasts each connection from being repeated for ever.

A lost connection is no crash, so its calls are simply repeated. But some proxies end each
connection after a fixed time, and a longer call would then block its handler. So the broker counts
*cuts*: long calls whose connection has ended, and whose process has returned.

    after CUTS_MAX cuts    the next call fails at once, and so
    of a list              the list is halved, until its messages are alone
    of one message         the attempt has failed. Each later attempt fails after one cut.
"""

from collections.abc import Sequence
from typing import Final

from broker_ext.inline.failures import RemoteError
from broker_ext.metrics.problem_tables import RECENT_MS
from storage.system.clock import Clock

CUTS_MAX: Final = 3
CUT_S: Final = 1.0
"""No proxy has so short a limit. A shorter call has only met a bad network."""
COUNTS_MAX: Final = 10_000
"""Beyond this many messages, the oldest counts are forgotten."""


class CallCutOff(RemoteError):
    """Stands in for the result of a call that no connection has outlasted."""


class CutCalls:
    """The cuts of one handler's calls, whichever process has had them. A call is a list of ids."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self._counts: dict[tuple[str, bool], int] = {}
        """By a message's id, and whether the message was alone in its calls."""
        self._lasted_s = 0.0
        self._report_until_ms = 0

    def __bool__(self) -> bool:
        """Return whether any cut is counted."""
        return bool(self._counts)

    def count(self, ids: Sequence[str], lasted_s: float) -> None:
        """Count a call that had run this long when its connection ended."""
        if lasted_s < CUT_S:
            return
        self._lasted_s, counts = lasted_s, self._counts
        for one in ids:
            key = one, len(ids) == 1
            counts[key] = counts.pop(key, 0) + 1
        while len(counts) > COUNTS_MAX:
            del counts[next(iter(counts))]

    def check(self, ids: Sequence[str]) -> None:
        """Raise CallCutOff if a call should fail instead of being repeated."""
        is_alone = len(ids) == 1
        if any(self._counts.get((one, is_alone), 0) >= CUTS_MAX for one in ids):
            if is_alone:
                self._counts[ids[0], True] = CUTS_MAX - 1
            self._report_until_ms = self.clock.now_ms() + RECENT_MS
            raise CallCutOff(self._cause, "")

    def forget(self, ids: Sequence[str]) -> None:
        """Clear the counts of a call that has ended within its connection."""
        for one in ids:
            self._counts.pop((one, True), None)
            self._counts.pop((one, False), None)

    @property
    def _cause(self) -> str:
        return f"the connection keeps ending during a call, last after {self._lasted_s:,.0f} s"

    def report(self) -> str | None:
        """Return the text for ``problems``, if a call has recently failed by its cuts."""
        if self.clock.now_ms() >= self._report_until_ms:
            return None
        return (
            f"Calls fail with CallCutOff, because {self._cause}. A proxy between the program and "
            "the broker may limit how long a connection lasts. Raise that limit, or make the "
            "calls shorter."
        )
