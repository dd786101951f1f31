"""Slows a shard that is catching up, so that it does not overrun its clean sessions.

A clean session has only a queue in memory. After lagging, a shard would route several seconds of
messages at once, and overflow the queue of a subscriber that normally keeps up.

So a record is delayed while one of its clean subscribers, or a group of them, has queued messages.
The delay is at most PACE times the original interval since the previous record. A subscriber that
is a third faster than the publishers therefore loses nothing, and no subscriber can increase the
shard's lag. For example, a record that was written 100 ms after its predecessor waits at most 75
ms.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from broker_ext.routing.audience import Receiver
from broker_ext.sessions.groups import Group
from broker_ext.sessions.subscriber import Subscriber
from broker_ext.shards.log.records import RecordContents

PACE: Final = 0.75
GAP_S_MAX: Final = 1.0
"""The longest interval between two records that counts, because a clock may have been set."""
SLACK_S: Final = 0.05
"""If a delay overruns, the next delays are shortened by up to this time in total."""
LOOK_AGAIN_S: Final = 0.001


class CatchUpPace:
    """Decides when the next record is routed.

    receivers: returns the receivers that queue a record's QoS 1 and 2 messages in memory.
    """

    def __init__(self, receivers: Callable[[RecordContents], Iterable[Receiver]]) -> None:
        self._receivers = receivers
        self._loop = asyncio.get_running_loop()
        self._date_ms = 0
        self._due_s = 0.0
        """When the last record was due."""

    async def wait(self, contents: RecordContents) -> None:
        """Wait until the next record may be routed.

        A full queue causes no delay, because its subscriber is too slow anyway.
        """
        gap_s = min(max(contents.date_ms - self._date_ms, 0) / 1000, GAP_S_MAX)
        self._date_ms = max(self._date_ms, contents.date_ms)  # the clocks of hosts differ
        due_s, now_s = self._due_s + PACE * gap_s, self._loop.time()
        if now_s < due_s:
            busy = list(self._receivers(contents))
            while now_s < due_s and (busy := list(filter(_has_queue, busy))):
                await asyncio.sleep(LOOK_AGAIN_S)
                now_s = self._loop.time()
        self._due_s = min(max(due_s, now_s - SLACK_S), now_s)


def _has_queue(receiver: Receiver) -> bool:
    """Return whether a receiver has queued messages, and room for more."""
    if isinstance(receiver, Subscriber):
        return bool(receiver.window.ready) and not receiver.is_queue_full
    return isinstance(receiver, Group) and bool(receiver.unassigned) and not receiver.is_queue_full
