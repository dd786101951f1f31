"""Decides when the open batch is closed.

A commit costs several pages and an fsync, however little it contains. Far below saturation, nearly
every message would pay for a commit of its own. So each write says how long it can wait (``Wait``),
and the batch closes at the earliest of these deadlines.

Waiting must not slow down a client that sends its next message only after an answer. Such a client
is recognized by how quickly it reacts (``ReactionTime``). Other programs that wait, such as a
thread that uses a pool of connections, cannot be recognized like that. But if no further message
arrives during a wait, the wait was *wasted*, and wasted waits suspend waiting for a time. Beside
many independent publishers, waits are not wasted, so such a program does wait for the interval.

This module has no timer and reads no clock. All times are seconds of a monotonic clock.
"""

import math
from enum import IntEnum, auto
from typing import Final

BRIEF_S: Final = 0.01
SETTLEMENT_S: Final = 0.2
"""After a crash, the messages that subscribers acknowledged in this time may be sent again."""
UNAWAITED_S: Final = 1.0
NEXT_MESSAGE_S_MIN: Final = 0.001
BURST_COMMITS: Final = 4
"""How many commits a quiet broker makes without delay, for example for a request and its reply."""
WASTED_INTERVALS_MAX: Final = 4
"""Independent publishers seldom waste this much time without sharing a commit."""
SUSPENSION_FACTOR: Final = 20
"""A suspension lasts this many times as long as the wasted wait, which limits the loss to 5 %."""
PROMPT_S: Final = 0.02
"""A client that reacts within this time is probably waiting for each answer."""
INDEPENDENT_S: Final = 0.12
"""A client that takes this long to react can wait for the whole interval. The default interval adds
at most a twelfth to the time that such a client needs per message."""


class Wait(IntEnum):
    """How long a write can wait for other writes to share its commit."""

    NEVER = auto()
    """A client or a task cannot continue without the commit."""
    NEXT_MESSAGE = auto()
    """A client waits, but a separate commit would delay a message that is about to arrive."""
    INTERVAL = auto()
    """A published message and its deliveries. These writes share one commit per interval."""
    BRIEFLY = auto()
    """No client waits, but later work may depend on the write."""
    SETTLEMENT = auto()
    """The acknowledgements of a subscriber that keeps up."""
    UNAWAITED = auto()
    """Nothing depends on the write, as with a retained or queued QoS 0 message."""


# Every delivery uses these members, and a global is faster than an enum's attribute.
INTERVAL: Final = Wait.INTERVAL
BRIEFLY: Final = Wait.BRIEFLY
SETTLEMENT: Final = Wait.SETTLEMENT


class CommitPolicy:
    """Computes how long the open batch may stay open.

    interval_s: the average time between the commits of independent publishers. With 0, every
        message is committed as soon as the store is free.
    """

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._fixed_delays_s = {
            Wait.NEVER: 0.0,
            Wait.BRIEFLY: BRIEF_S,
            Wait.SETTLEMENT: max(SETTLEMENT_S, interval_s) if interval_s else BRIEF_S,
            Wait.UNAWAITED: UNAWAITED_S if interval_s else 0.0,
        }
        self._next_slot_s = -math.inf
        """From this time on, the interval allows another commit."""
        self._began_s = -math.inf
        """When the last commit of messages began."""
        self._gap_s = math.inf
        """The time between the last two commits of messages."""
        self._took_s = 0.0
        """How long the last commit of messages took."""
        self._wasted_s = 0.0
        """The sum of recent wasted waits for the interval."""
        self._suspended_until_s = {Wait.NEXT_MESSAGE: -math.inf, Wait.INTERVAL: -math.inf}

    def delay_s(self, wait: Wait, now_s: float, patience: float = 1.0) -> float:
        """Return how long a write that arrives now may stay in the open batch.

        patience: the part of the interval that the write can wait at most, from 0 to 1.
        """
        if wait in self._fixed_delays_s:
            return self._fixed_delays_s[wait]
        if now_s < self._suspended_until_s[wait]:
            return 0.0
        if wait is INTERVAL:
            return max(min(self._next_slot_s - now_s, patience * self._interval_s), 0.0)
        delay_s = max(self._took_s, NEXT_MESSAGE_S_MIN)
        is_expected = max(self._gap_s, now_s - self._began_s) <= 3 * delay_s
        return delay_s if is_expected else 0.0

    def note_waited(self, wait: Wait, now_s: float, waited_s: float, *, is_wasted: bool) -> None:
        """Note that a write has waited until its deadline.

        is_wasted: no further message has arrived meanwhile.
        """
        if wait is INTERVAL:
            self._wasted_s = self._wasted_s + waited_s if is_wasted else self._wasted_s / 2
            if self._wasted_s < WASTED_INTERVALS_MAX * self._interval_s:
                return
        if is_wasted and wait in self._suspended_until_s:
            self._suspended_until_s[wait] = now_s + SUSPENSION_FACTOR * waited_s

    def note_began(self, now_s: float) -> None:
        """Note that a commit of messages begins.

        Slots work like a token bucket. A quiet broker saves up to BURST_COMMITS slots, and commits
        that could not wait for their slot leave no debt.
        """
        self._gap_s, self._began_s = now_s - self._began_s, now_s
        oldest_slot_s = now_s - (BURST_COMMITS - 1) * self._interval_s
        used_slot_s = min(max(self._next_slot_s, oldest_slot_s), now_s)
        self._next_slot_s = used_slot_s + self._interval_s

    def note_ended(self, now_s: float) -> None:
        """Note that the commit of the last ``note_began`` has succeeded."""
        self._took_s = now_s - self._began_s


class ReactionTime:
    """Measures how soon one client publishes after the broker has sent it something.

    A publish loop reacts to its PUBACK, a responder to a request, and a waking device to its
    CONNACK. An independent publisher sometimes looks prompt by chance, so the slower of the last
    two reactions counts, except after a delivery. A publisher that is merely fast cannot be told
    from a publish loop, and is not delayed either.

    sent_s: when the broker last sent the client a packet. The connection sets this field.
    previous_s: the previous reaction. The connection sets this field to 0 at each delivery.
    """

    __slots__ = ("previous_s", "sent_s")

    def __init__(self) -> None:
        self.sent_s = math.inf
        self.previous_s = 0.0

    def note_publish(self, now_s: float) -> float:
        """Note the client's first message in a batch, and return its patience, from 0 to 1."""
        reaction_s, previous_s = now_s - self.sent_s, self.previous_s
        self.previous_s = reaction_s
        slower_s = reaction_s if reaction_s > previous_s else previous_s  # noqa: FURB136 - faster
        if slower_s <= PROMPT_S:
            return 0.0
        if slower_s >= INDEPENDENT_S:
            return 1.0
        return (slower_s - PROMPT_S) / (INDEPENDENT_S - PROMPT_S)
