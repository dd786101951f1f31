"""Tells operators that a handler or a subscription fails, in the log and in ``problems``.

The text of an exception can contain the payload, as that of ``float(message.payload)`` does. So the
log has only the exception's type and traceback (P13), and the text is stored with the message.
A test's store is deleted with the test, so ``broker_ext.testing`` has the text logged.
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from broker_ext.inline.errors import MessagesLost
from broker_ext.metrics.events import text_of
from broker_ext.metrics.problems import ClientProblems, ProblemKind
from broker_ext.wire.home import INLINE
from storage.api.outbox import SAID_BYTES_MAX
from storage.system.clock import Clock

log = logging.getLogger("amqtt_durable.session")

LOG_PERIOD_S: Final = 60.0
"""Each type of exception is logged once in this time for each subscription."""
LINES_MAX: Final = 100
"""The most lines of all subscriptions in that time."""
CAUSES_MAX: Final = 5
"""How many related exceptions a log line shows."""

_tests: list[None] = []
"""Has an item for each running block of ``logging_texts``."""


@contextmanager
def logging_texts() -> Iterator[None]:
    """Also log the texts of exceptions during a ``with`` block. Only for tests."""
    _tests.append(None)
    try:
        yield
    finally:
        _tests.pop()


def exception_text(error: BaseException) -> bytes:
    """Return the type and the text of an exception, to be stored with the message.

    Without the token, the admin API shows only the part before the colon.
    """
    try:
        text = str(error)[:SAID_BYTES_MAX]
    except Exception:  # noqa: BLE001 - the program's own ``__str__`` may fail
        text = ""
    return ": ".join(filter(None, (type(error).__name__, text))).encode(errors="replace")


def _related(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception, and then its causes and the members of exception groups."""
    waiting = [error]
    for _ in range(CAUSES_MAX):
        if not waiting:
            return
        one = waiting.pop(0)
        yield one
        if isinstance(one, BaseExceptionGroup):
            waiting += one.exceptions
        elif cause := one.__cause__ or (None if one.__suppress_context__ else one.__context__):
            waiting.append(cause)


def _traceback(error: BaseException) -> str:
    """Format the tracebacks of an exception and its causes."""
    lines: list[str] = []
    for one in _related(error):
        title = repr(exception_text(one).decode()) if _tests else type(one).__name__
        lines.append(f"{'Caused by ' if lines else ''}{title}:")
        lines += "".join(traceback.format_tb(one.__traceback__)).splitlines()
    return "".join(f"\n  {line}" for line in lines)


def _name(client_id: bytes) -> str:
    return text_of(client_id.removeprefix(INLINE))


class Failures:
    """Reports the failures of all handlers and subscriptions of a broker."""

    def __init__(self, problems: ClientProblems, clock: Clock) -> None:
        self._problems = problems
        self._clock = clock
        self._logged: dict[tuple[bytes, str], float] = {}
        """When each subject of a subscription was logged, oldest first, for LOG_PERIOD_S."""

    def _may_log(self, client_id: bytes, subject: str) -> bool:
        now_s, logged = self._clock.monotonic(), self._logged
        while logged and logged[oldest := next(iter(logged))] <= now_s - LOG_PERIOD_S:
            del logged[oldest]
        if (client_id, subject) in logged or len(logged) >= LINES_MAX:
            return False
        logged[client_id, subject] = now_s
        return True

    def _note(self, kind: ProblemKind, client_id: bytes, text: str, *, is_new: bool = True) -> None:
        self._problems.note(kind, client_id, text, self._clock.now_ms(), is_new=is_new)

    def lost(self, client_id: bytes, lost: MessagesLost) -> None:
        """Report a 409 or 410."""
        log.error("%s", lost)
        cause = "the store was restored or replaced" if lost.code == 409 else "they were deleted"
        text = f"The program may have missed messages ({lost.code} {lost.reason}): {cause}."
        self._note(ProblemKind.HANDLER_GAP, client_id, text)

    def block_failed(self, client_id: bytes, error: Exception) -> None:
        """Report an exception that has ended the ``async with`` block of a subscription."""
        kind = type(error).__name__
        if self._may_log(client_id, kind):
            log.error(
                "subscription %r has ended with %s; its unacknowledged messages stay queued%s",
                _name(client_id),
                kind,
                _traceback(error),
            )
        text = (
            f"The subscription's block has ended with {kind}. A message that always fails holds "
            "back all later messages: reject() the message, or use a handler."
        )
        self._note(ProblemKind.HANDLER_FAILS, client_id, text)

    def call_failed(
        self, client_id: bytes, topic: str, error: BaseException, consequence: str, level: int
    ) -> None:
        """Log an exception of a handler's function."""
        kind = type(error).__name__
        if self._may_log(client_id, kind):
            log.log(
                level,
                "handler %r has raised %s for a message to %r; %s, and more errors of this type "
                "are left out for a minute%s",
                _name(client_id),
                kind,
                topic,
                consequence,
                _traceback(error),
            )

    def ended_the_process(self, client_id: bytes, text: str) -> None:
        """Log a message that is set aside, because its calls keep ending the process."""
        log.error("handler %r: %s", _name(client_id), text)

    def handler_fails(self, client_id: bytes, text: str, *, is_new: bool) -> None:
        """List a handler whose calls have failed."""
        self._note(ProblemKind.HANDLER_FAILS, client_id, text, is_new=is_new)

    def retries_full(self, client_id: bytes, count: int) -> None:
        """Log that a handler's retry queue is at its limit."""
        if self._may_log(client_id, "full"):
            log.error(
                "handler %r takes no new messages, because %d messages await a retry; "
                "the new messages stay queued",
                _name(client_id),
                count,
            )

    def update(self, kind: ProblemKind, client_id: bytes, text: str | None) -> None:
        """List and log a lasting problem of a handler. With None, the problem has ended."""
        if text is None:
            self._problems.clear(kind, client_id)
            return
        self._note(kind, client_id, text, is_new=False)
        is_logged = kind is ProblemKind.HANDLER_WAITS  # with its exception
        if not is_logged and self._may_log(client_id, kind):
            log.warning("handler %r %s. %s", _name(client_id), kind.removeprefix("handler_"), text)

    def on_loss_failed(self, client_id: bytes, error: BaseException) -> None:
        """Report an exception of a handler's ``on_loss``."""
        log.error("on_loss of handler %r has failed%s", _name(client_id), _traceback(error))

    def unreadable(self, client_id: bytes, error: Exception) -> None:
        """Report that the broker cannot give a handler its next message."""
        if self._may_log(client_id, "unreadable"):
            log.error("handler %r cannot receive messages: %s", _name(client_id), error)
        self._note(ProblemKind.HANDLER_FAILS, client_id, f"The handler cannot receive: {error}.")

    def interrupted(self, client_id: bytes, waited_s: float) -> None:
        """Report that a stop does not wait for a call any longer."""
        log.warning(
            "handler %r has not returned within %g s of the stop; its QoS 1 and 2 messages will be "
            "delivered again",
            _name(client_id),
            waited_s,
        )
