"""Keeps the stored timeline up to date while the broker runs (storage.system.timeline).

Deadlines use *broker time*, which follows the monotonic clock, so setting the wall clock makes
nothing expire. The timeline converts broker time to dates, and lets broker time continue after a
restart.
"""

import logging
from typing import Final

from storage.api import Opened, SaveTimeline
from storage.commit.committer import Committer
from storage.system.clock import Clock
from storage.system.timeline import ClockReading

STALE_MS: Final = 60_000
"""At a stop, the timeline is saved only if it is older than this."""

log = logging.getLogger("amqtt_durable.store")


def continue_time(clock: Clock, opened: Opened) -> None:
    """Set the clock to the broker time of a store that was opened with a reading of this clock."""
    clock.go_on_from(opened.timeline.time_at(ClockReading.of(clock).monotonic_ms))


def follow_wall_clock(committer: Committer) -> None:
    """Update and store ``committer.timeline`` if the wall clock was set. Else write nothing."""
    before, clock = committer.timeline, committer.clock
    timeline = before.observed(ClockReading.of(clock), clock.now_ms())
    if timeline.shifts != before.shifts:
        step_s = (timeline.shifts[-1].by_ms - before.shifts[-1].by_ms) / 1000
        log.warning(
            "the system clock was changed by %+.0f s: timestamps follow the new time, and "
            "deadlines are not affected",
            step_s,
        )
        committer.timeline = timeline
        committer.submit(SaveTimeline(timeline))


def save_time(committer: Committer) -> None:
    """Store the current time at a stop. Otherwise the store would know only the time of the last
    write."""
    clock = committer.clock
    if clock.now_ms() - committer.timeline.now_ms > STALE_MS:
        committer.timeline = committer.timeline.observed(ClockReading.of(clock), clock.now_ms())
        committer.submit(SaveTimeline(committer.timeline))
