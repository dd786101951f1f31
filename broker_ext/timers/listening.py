"""The clock of the option ``silence``. *Listening time* passes only while messages are accepted.

The time is stored whenever a run has doubled its length, so that even a run that is killed counts
at least half.
"""

from collections.abc import Callable
from typing import Final

from storage.api import StateKind
from storage.commit.committer import Committer
from storage.commit.policy import Wait

LISTENED: Final = StateKind[int](b"\x00listened\x00", int)
"""The listening time, in milliseconds."""

BREAK_S: Final = 2.0
"""An event loop or a commit that stands still for this long is a break."""
OUTAGE_S: Final = 10.0
"""A break of this length is an outage. A client with a Keep Alive of 5 s has given up by then."""
BUFFERED_MS: Final = 2000
"""For this long after an outage, a message may come from a connection that was given up."""


class ListeningClock:
    """The listening time of one broker. Call ``load``, ``start``, and ``count`` twice a second.

    is_writing: tells whether the broker can store messages now.
    now_ms: the listening time.
    resumed_ms: the listening time of the last start or break, or when publishers last had to wait.
    """

    def __init__(self, committer: Committer, is_writing: Callable[[], bool]) -> None:
        self._committer = committer
        self._is_writing = is_writing
        self.now_ms = self.resumed_ms = 0
        self._started_ms = self._saved_ms = self._drained_ms = 0
        self._counted_s = 0.0
        """The monotonic time of the last ``count``."""
        self._break_s = 0.0
        """How long the present break has lasted."""

    async def load(self) -> None:
        """Continue from the stored time. Raises StoreError."""
        now_ms = await LISTENED.read(self._committer.store) or 0
        self.now_ms = self.resumed_ms = self._started_ms = self._saved_ms = now_ms

    def start(self) -> None:
        """Begin to count, because clients can connect."""
        self._counted_s = self._committer.clock.monotonic()

    @property
    def can_store(self) -> bool:
        """Whether the store accepts messages, however slowly."""
        committer = self._committer
        is_stuck = committer.is_nearly_full or committer.duration.running_s > BREAK_S
        return self._is_writing() and not is_stuck

    @property
    def is_in_outage(self) -> bool:
        """Whether the clients that were heard up to now may have to reconnect."""
        return self.now_ms < self._drained_ms

    def count(self) -> None:
        """Advance the listening time to the present."""
        now_s = self._committer.clock.monotonic()
        passed_s, self._counted_s = now_s - self._counted_s, now_s
        if passed_s < BREAK_S and self.can_store:
            self.now_ms += round(passed_s * 1000)
            self._break_s = 0.0
            if self._committer.must_wait():  # a report may be waiting behind other messages
                self.resumed_ms = self.now_ms
        else:
            self.resumed_ms = self.now_ms
            self._break_s += passed_s
            if self._break_s >= OUTAGE_S:
                self._drained_ms = self.now_ms + BUFFERED_MS

    @property
    def has_doubled(self) -> bool:
        """Whether this run has doubled its length since ``save``."""
        return self.now_ms - self._saved_ms >= self._saved_ms - self._started_ms

    def save(self) -> None:
        """Store the listening time."""
        if self.now_ms > self._saved_ms:
            self._saved_ms = self.now_ms
            self._committer.submit(LISTENED.put(self.now_ms), wait=Wait.UNAWAITED)
