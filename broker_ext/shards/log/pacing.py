"""The pace at which a running shard catches up.

A clean session has only a queue in memory. A shard that has lagged would route in a moment what was
published over seconds, and overrun the queue of a subscriber that otherwise keeps up.

Rule 1. A record waits while one of its clean subscribers, or a group of them, has a queue.
Rule 2. It waits for PACE of the time by which it has followed the record before it, at most. So a
        subscriber with a third of its speed to spare loses nothing, and no subscriber makes a shard
        lag, or lag more.
Rule 3. A queue that is full is not waited for: its subscriber is too slow anyway.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from broker_ext.config.settings import Settings
from broker_ext.routing.audience import Receiver
from broker_ext.sessions.groups import Group
from broker_ext.sessions.subscriber import Subscriber
from broker_ext.shards.log.records import RecordContents

PACE: Final = 0.75
GAP_S_MAX: Final = 1.0
"""A longer time between two records counts as this, because a clock may have been set."""
SLACK_S: Final = 0.05
"""A wait that has taken too long by so much is made up for by the next records."""
LOOK_AGAIN_S: Final = 0.001


class CatchUpPace:
    """Decides when the next record is routed.

    receivers: returns who gets the messages with QoS >= 1 of some contents from memory.
    """

    def __init__(
        self, settings: Settings, receivers: Callable[[RecordContents], Iterable[Receiver]]
    ) -> None:
        self._settings = settings
        self._receivers = receivers
        self._loop = asyncio.get_running_loop()
        self._date_ms = 0
        self._due_s = 0.0
        """When the last record was due."""

    async def wait(self, contents: RecordContents) -> None:
        """Wait until the next contents may be routed."""
        gap_s = min(max(contents.date_ms - self._date_ms, 0) / 1000, GAP_S_MAX)
        self._date_ms = max(self._date_ms, contents.date_ms)  # the clocks of hosts differ
        due_s, now_s = self._due_s + PACE * gap_s, self._loop.time()
        if now_s < due_s:
            busy = list(self._receivers(contents))
            while now_s < due_s and (busy := list(filter(self._has_queue, busy))):
                await asyncio.sleep(LOOK_AGAIN_S)
                now_s = self._loop.time()
        self._due_s = min(max(due_s, now_s - SLACK_S), now_s)

    def _has_queue(self, receiver: Receiver) -> bool:
        if isinstance(receiver, Subscriber):
            messages, size = len(receiver.window.ready), receiver.window.unsent_bytes
        elif isinstance(receiver, Group):
            messages, size = len(receiver.unassigned), receiver.unassigned.memory_bytes
        else:
            return False
        settings = self._settings
        return 0 < messages < settings.max_queued_messages and size < settings.max_queued_bytes
