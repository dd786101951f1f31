"""Drives the store's compaction, and keeps publishers from running ahead of it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from broker_ext.config.settings import Settings
from broker_ext.metrics.counters import Metrics
from storage.api import LogState, Prune, Pruned
from storage.commit.committer import ENTRY_OVERHEAD_BYTES, Committer, Pace

PRUNE_BLOCKS_MAX: Final = 256
PRUNE_TOPICS_MIN: Final = 2048
"""Blocks and topics that one commit compacts: some 10 ms. Under load it takes twice as many topics
as messages have arrived since the last one, so that it catches up."""
PAUSE_S: Final = 0.01
"""The longest pause between two such commits."""
YOUNG_MS: Final = 5000
"""How long a message may wait for its acknowledgement before it is indexed."""
STEP_BYTES_MIN: Final = 256 << 10
STEP_BYTES_MAX: Final = 1 << 20
"""New messages that start a compaction before its timer does; fewer when a limit is near."""
AHEAD_BYTES_MAX: Final = 32 << 20
"""How far publishers may run ahead. Each commit of a long compaction adds STEP_BYTES_MAX."""
SPARE: Final = 16
"""Within one part in so many of a limit, everything that no consumer needs is deleted at once."""


class Compaction:
    """Deletes messages that no consumer needs, and the oldest ones when it is told to.

    bytes_max, messages_max: limits of the history, 0 = none. wake: starts a round of retention.
    """

    def __init__(
        self,
        committer: Committer,
        settings: Settings,
        metrics: Metrics,
        bytes_max: int,
        wake: Callable[[], None],
    ) -> None:
        self._committer = committer
        self._settings = settings
        self._metrics = metrics
        self._wake = wake
        self.bytes_max = bytes_max
        self.messages_max = settings.max_messages or 0
        self.floor = -1
        self._head = committer.head
        self._ahead_at = 0
        committer.pace(
            Pace(
                wake,
                STEP_BYTES_MIN,
                max(min(bytes_max or math.inf, AHEAD_BYTES_MAX), STEP_BYTES_MIN),
            )
        )

    async def run(
        self, *, older_than_ms: int = 0, forces: bool = False, pauses: bool = False
    ) -> LogState:
        """Compact what is committed, and return the state of the history afterwards.

        older_than_ms: delete needed messages from before then, too. forces: and the oldest ones,
        until the history is within its limits. pauses: admit no publishers meanwhile.
        """
        committer = self._committer
        now_ms, head = committer.clock.now_ms(), committer.head
        self._ahead_at = committer.appended_bytes + AHEAD_BYTES_MAX
        prune = Prune(
            0,
            now_ms - int(self._settings.retain_for_s * 1000),
            PRUNE_BLOCKS_MAX,
            older_than_ms=older_than_ms,
            bytes_max=self.bytes_max if forces else 0,
            messages_max=self.messages_max if forces else 0,
            now_ms=now_ms,
            young_ms=0 if committer.full else max(now_ms - YOUNG_MS, 0),
            fit_bytes=self.bytes_max - self.bytes_max // SPARE,
            fit_messages=self.messages_max - self.messages_max // SPARE,
        )
        while True:
            begun_s = committer.clock.monotonic()
            arrived, self._head = committer.head - self._head, committer.head
            topics_max = max(PRUNE_TOPICS_MIN, 2 * arrived)
            outcome = await committer.delete(
                replace(prune, upto=min(head, committer.prunable), topics_max=topics_max)
            )
            assert isinstance(outcome, Pruned)
            self._metrics.pruned_blocks += outcome.blocks
            self.floor = outcome.floor
            self._ahead_at += STEP_BYTES_MAX
            state = await committer.store.log()
            if not pauses:
                self.admit(state)
            if not outcome.more:
                return state
            await asyncio.sleep(min(committer.clock.monotonic() - begun_s, PAUSE_S))

    def exceeded(self, state: LogState) -> str:
        """Return the option whose limit the history exceeds, "" = none."""
        if 0 < self.messages_max < state.messages:
            return "max_messages"
        return "max_bytes" if 0 < self.bytes_max < state.bytes else ""

    def admit(self, state: LogState, *, beyond: bool = False) -> None:
        """Let publishers fill the history up to its limits. beyond: and one part in SPARE more."""
        factor = 1 + 1 / SPARE if beyond else 1
        capacity = min(
            (self.bytes_max or math.inf) * factor - state.bytes,
            ((self.messages_max or math.inf) * factor - state.messages) * ENTRY_OVERHEAD_BYTES,
        )
        at = self._committer.appended_bytes
        capacity = 0 if capacity < 0 else max(min(capacity, self._ahead_at - at), STEP_BYTES_MIN)
        step = max(min(capacity / 2, STEP_BYTES_MAX), STEP_BYTES_MIN)
        self._committer.pace(Pace(self._wake, at + step, at + capacity))

    def pause_publishers(self, *, hears_subscribers: bool = False) -> None:
        """Make publishers wait, until ``admit`` or ``give_up``. The argument: see ``Pace``."""
        self._committer.pace(Pace(pause_at=0, hears_subscribers=hears_subscribers))

    def give_up(self) -> None:
        """Let publishers go on, because no room can be made now."""
        self._committer.pace(Pace(self._wake, self._committer.appended_bytes + STEP_BYTES_MAX))
