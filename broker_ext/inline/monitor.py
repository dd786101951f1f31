"""Works out the state of one handler, and keeps its entries in ``problems`` up to date."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from broker_ext.inline.client import InlineClient
from broker_ext.inline.crashes import ProcessEnded
from broker_ext.inline.decision import Action
from broker_ext.inline.handlers import Handler
from broker_ext.inline.message import InlineMessage, arrival_ms, is_retry
from broker_ext.inline.pause import FailurePause
from broker_ext.inline.status import HandlerState, HandlerStatus
from broker_ext.inline.worker import HandlerWorker
from broker_ext.metrics.problems import RECENT_MS, TOPIC_BYTES_MAX, ProblemKind
from storage.api.outbox import Failure

HANG_S: Final = 60.0
"""A call that takes this long is reported, unless the handler has a longer ``timeout``."""
BEHIND_S: Final = 60.0
REJECTS_MIN: Final = 20
"""A handler is reported when its rejects outnumber its successes by this many."""
REJECTS_MAX: Final = 2 * REJECTS_MIN
"""Further rejects are not counted, so that the report ends soon after a repair."""

_CONSEQUENCES: Final = {
    Action.RETRY: "the message and the exception's text move to the outbox (see `problems`)",
    Action.REJECT: "the message becomes a dead letter, with the exception's text",
    Action.WAIT: "the handler waits and repeats the call",
    Action.EXPIRE: "the message has expired",
    Action.LEAVE: "the message is not retried after its ack() or reject()",
}


class HandlerMonitor:
    """Observes one handler. Report the end of each call, and call ``look`` each second."""

    def __init__(
        self,
        handler: Handler,
        client: InlineClient,
        workers: Sequence[HandlerWorker],
        pause: FailurePause,
    ) -> None:
        assert client.retries is not None, "a handler has a name"
        self._name = handler.name
        self._hang_s = max(HANG_S, (handler.timeout_s or 0) + 1)
        self._never_retries = not handler.retry_delays_ms
        self._client = client
        self._retries = client.retries
        self._workers = workers
        self._pause = pause
        self._failures = client.sessions.failures
        self._clock = client.sessions.registry.committer.clock
        self._started_ms = self._clock.now_ms()
        self._handled = 0
        self._surplus_rejects = self._rejected_ms = 0
        self._oldest_ms = 0
        """When the oldest unhandled message arrived, or 0 if there was no such message."""
        self._last_failure = self._last_outage = ""
        self._has_crashed = False
        self._is_failing = False
        """Whether ``look`` has to update the handler's entry of the kind HANDLER_FAILS."""

    def ended(self, result: Failure | None) -> None:
        """Count a message by how it was settled."""
        if result:
            if result is Failure.REJECTED or (result is Failure.UNEXPECTED and self._never_retries):
                self._surplus_rejects = min(self._surplus_rejects + 1, REJECTS_MAX)
                self._rejected_ms = self._clock.now_ms()
        elif result is not None:
            self._handled += 1
            if self._surplus_rejects:
                self._surplus_rejects -= 1

    def raised(self, message: InlineMessage, error: BaseException, action: Action) -> None:
        """Report an exception of the function, after the action was taken."""
        topic = message.topic[:TOPIC_BYTES_MAX]
        if isinstance(error, ProcessEnded):
            self._last_failure = (
                f"The process has ended repeatedly during the call for a message to {topic!r}. "
                "That message is now a dead letter."
            )
            self._has_crashed = True
            self._failures.ended_the_process(self._client.client_id, self._last_failure)
            self._report_failing(is_new=True)
            return
        is_unexpected = action in {Action.RETRY, Action.LEAVE}
        level = logging.ERROR if is_unexpected else logging.WARNING
        self._failures.call_failed(
            self._client.client_id, topic, error, _CONSEQUENCES[action], level
        )
        sentence = f"The handler has raised {type(error).__name__} for a message to {topic!r}."
        if action is Action.WAIT:
            self._last_outage = sentence
        elif is_unexpected:
            self._last_failure = sentence
            self._report_failing(is_new=True)

    # ------------------------------------------------------------------------------ the state

    def status(self) -> HandlerStatus:
        """Return what the admin API shows."""
        retries = self._retries
        applies = {
            HandlerState.FULL: retries.is_full,
            HandlerState.WAITING: self._is_waiting,
            HandlerState.HUNG: self.longest_call_s >= self._hang_s,
            HandlerState.PAUSED: self._pause.pause_s > 0 and self._client.peer.has_backlog,
            HandlerState.REJECTING: self._is_rejecting,
            HandlerState.BEHIND: self._is_behind,
            HandlerState.RETRYING: retries.count > 0,
            HandlerState.WORKING: True,
        }
        state = next(state for state in HandlerState if applies[state])
        return HandlerStatus(
            self._name, state, self._handled, retries.dead_letters, retries.count, self._behind_s
        )

    @property
    def _is_waiting(self) -> bool:
        return any(worker.waited_s for worker in self._workers)

    @property
    def longest_call_s(self) -> float:
        """For how long the oldest running call has run."""
        now_s = self._clock.monotonic()
        began = (worker.began_s for worker in self._workers if worker.began_s is not None)
        return now_s - min(began, default=now_s)

    @property
    def _is_rejecting(self) -> bool:
        is_recent = self._clock.now_ms() - self._rejected_ms < RECENT_MS
        return is_recent and self._surplus_rejects >= REJECTS_MIN

    @property
    def _behind_s(self) -> float:
        return max(self._clock.now_ms() - self._oldest_ms, 0) / 1000 if self._oldest_ms else 0.0

    @property
    def _is_behind(self) -> bool:
        """The time before the start does not count, so a short catch-up is not reported."""
        running_s = (self._clock.now_ms() - self._started_ms) / 1000
        return min(self._behind_s, running_s) >= BEHIND_S

    def _find_oldest(self, *, has_backlog: bool) -> None:
        if not (has_backlog or self._is_waiting):
            self._oldest_ms = 0
            return
        taken = (worker.message for worker in self._workers)
        times = [arrival_ms(one) for one in taken if one is not None and not is_retry(one)]
        # Between two reads of the history, no time is known, and the last known time stays.
        self._oldest_ms = (
            (min(times, default=0) if self._is_waiting else 0)
            or self._client.peer.next_arrival_ms
            or max(times, default=0)
            or self._oldest_ms
            or self._clock.now_ms()
        )

    # ------------------------------------------------------------------------------- problems

    def look(self, *, has_backlog: bool) -> None:
        """Update the state and ``problems``.

        has_backlog: new messages wait for their call.
        """
        self._find_oldest(has_backlog=has_backlog)
        texts = {
            ProblemKind.HANDLER_WAITS: self._waiting_text(),
            ProblemKind.HANDLER_HANGS: self._hanging_text(),
            ProblemKind.HANDLER_REJECTS: self._rejecting_text(),
            ProblemKind.HANDLER_LAGS: self._behind_text(),
        }
        for kind, text in texts.items():
            self._failures.update(kind, self._client.client_id, text)
        if self._retries.count:  # also after a restart
            self._report_failing(is_new=False)
        elif self._is_failing:
            if self._retries.exhausted or self._has_crashed:
                # After a dead letter, the entry stays for as long as other problems do.
                self._report_failing(is_new=False)
            else:
                self._failures.update(ProblemKind.HANDLER_FAILS, self._client.client_id, None)
            self._is_failing = False

    def _waiting_text(self) -> str | None:
        if not self._is_waiting:
            return None
        return (
            f"{self._last_outage} The handler waits (wait_on), and repeats the call until it "
            "succeeds. New messages stay queued."
        )

    def _hanging_text(self) -> str | None:
        if (running_s := self.longest_call_s) < self._hang_s:
            return None
        return (
            f"A call has not returned for {running_s // 60:,.0f} min. "
            "Set a timeout for the function's database and network requests."
        )

    def _rejecting_text(self) -> str | None:
        if not (self._is_rejecting and self._retries.rejected >= REJECTS_MIN):
            return None  # HANDLER_FAILS reports the dead letters of a handler that never retries
        return (
            "The handler has rejected most of its recent messages, "
            f"{self._retries.rejected:,} since the start. "
            f"`outbox show {self._retries.last_rejected_id}` prints the latest dead letter."
        )

    def _behind_text(self) -> str | None:
        if not self._is_behind:
            return None
        text = f"The handler is {self._behind_s // 60:,.0f} min behind."
        if self.status().state is HandlerState.BEHIND:  # else another problem has the cause
            text += " If the delay grows, make the calls faster, or run more calls at a time."
        return text

    def _report_failing(self, *, is_new: bool) -> None:
        retries = self._retries
        sentences = [self._last_failure] if self._last_failure else []
        if self._pause.pause_s:
            sentences.append("After many failures in a row, the handler pauses between messages.")
        waiting = f"{retries.count:,} messages await" if retries.count > 1 else "1 message awaits"
        if retries.is_full:
            sentences.append(
                f"{waiting} a retry, which is the limit: new messages stay queued. If the "
                "exception means a bad message, add its type to reject_on, and restart."
            )
            self._failures.retries_full(self._client.client_id, retries.count)
        elif retries.count:
            sentences.append(f"{waiting} a retry.")
        if retries.exhausted:
            sentences.append(f"Dead letters since the start: {retries.dead_letters:,}.")
        if retries.last_failed_id:
            command = f"outbox show {retries.last_failed_id}"
            sentences.append(f"`{command}` prints the text of the exception.")
        self._failures.handler_fails(self._client.client_id, " ".join(sentences), is_new=is_new)
        self._is_failing = True
