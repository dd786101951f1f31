"""Decides when a webhook retries a QoS 0 state that its buffer has set aside. Does no I/O.

A failed state waits for the next of the sink's retry delays, as a stored message does. A state that
the full buffer has pushed out is due at once.

If the endpoint has accepted nothing since a state's previous failure, the failure is *excused*: it
may be an outage. An excused failure uses up no retry. The state is due as soon as the endpoint
accepts a request, and otherwise after a wait that doubles up to EXCUSED_WAIT_MS_MAX.

Due states go before the buffer's messages, which are newer. So that states that always fail starve
no topic, their failures may take only a share of the time, and the quickest failures go first.
"""

from collections.abc import Sequence
from typing import Final

from broker_ext.sinks.qos0_buffer import Qos0Buffer, Qos0Drop, Qos0Message, StateFailures

EXCUSED_WAIT_MS_MAX: Final = 60_000
"""As long as a sink's longest pause."""
RETRY_COST: Final = 5
"""Retries that fail take about a fifth of one worker's time."""
SAVED_MS_MAX: Final = 1000
"""For how long an unused share accumulates. An idle sink looks at its states once a second."""


class StateRetries:
    """The schedule of the states that one sink's buffer has set aside.

    delays_ms: the wait before each retry.
    due: the topics of the states that the last ``look`` has found due. The last one goes first.
    """

    def __init__(self, buffer: Qos0Buffer, delays_ms: Sequence[int]) -> None:
        self.due: list[bytes] = []
        self._buffer = buffer
        self._delays_ms = delays_ms
        self._answers = 0
        """How many requests the endpoint has accepted."""
        self._has_excused = False
        """Whether a failure was excused since the last of those requests."""
        self._used_until_ms = 0

    def look(self, now_ms: int) -> None:
        """Find the due states. Called each second."""
        due = [one for one, _ in self._buffer.aside.values() if self._is_due(one, now_ms)]
        due.sort(key=lambda one: (one.failures.took_ms, one.number), reverse=True)
        self.due = [one.entry.topic for one in due]

    def _is_due(self, state: Qos0Message, now_ms: int) -> bool:
        failures = state.failures
        return failures.due_ms <= now_ms or (failures.is_excused and self.is_overtaken(state))

    def is_overtaken(self, message: Qos0Message) -> bool:
        """Return whether a state has failed before, and the endpoint has accepted others since."""
        return message.failures.retries > 0 and message.failures.answers < self._answers

    def return_one(self, now_ms: int, *, ignores_share: bool) -> None:
        """Return the next due state to the buffer, unless failures have used up their share."""
        if now_ms < self._used_until_ms and not ignores_share:
            return
        while self.due:
            if state := self._buffer.take_back(self.due.pop()):
                # in advance, or several states that hang would get a worker each
                self._charge(state.failures.took_ms, now_ms)
                return

    def note_accepted(self, message: Qos0Message | None) -> None:
        """Note that the endpoint has accepted a QoS 0 message, or a stored one if it is None."""
        self._answers += 1
        if self._has_excused or (message and message.failures.retries):
            self._has_excused, self._used_until_ms = False, 0

    def give_up(self, failed: Qos0Message, drop: Qos0Drop, now_ms: int, took_ms: int) -> None:
        """Drop a message whose send has failed, or have the buffer set it aside."""
        retries = failed.failures.retries
        if retries:
            self._charge(took_ms - failed.failures.took_ms, now_ms)
        if is_excused := retries > 0 and not self.is_overtaken(failed):
            self._has_excused = True
            wait_ms = min(now_ms - failed.arrived_ms, EXCUSED_WAIT_MS_MAX)
        elif retries < len(self._delays_ms):
            wait_ms, retries = self._delays_ms[retries], retries + 1
        else:
            self._buffer.drop(drop)
            return
        failures = StateFailures(retries, now_ms + wait_ms, took_ms, self._answers, is_excused)
        self._buffer.set_aside(failed._replace(failures=failures), drop)

    def _charge(self, took_ms: int, now_ms: int) -> None:
        begin_ms = max(self._used_until_ms, now_ms - SAVED_MS_MAX)
        self._used_until_ms = begin_ms + RETRY_COST * took_ms
