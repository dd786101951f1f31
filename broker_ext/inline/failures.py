"""Tells operators that a handler or a subscription fails, in the log and in ``problems``.

The text of an exception can contain the payload, as that of ``float(message.payload)`` does. So the
log has only the exception's type and traceback (P13), and the text is stored with the message.
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Iterator
from typing import Final

from broker_ext.inline.errors import MessagesLost
from broker_ext.inline.message import InlineMessage
from broker_ext.inline.retries import Retries
from broker_ext.metrics.events import text_of
from broker_ext.metrics.problems import TOPIC_BYTES_MAX, ClientProblems, ProblemKind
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
    """Format the tracebacks of an exception and its causes, without their texts."""
    lines: list[str] = []
    for one in _related(error):
        lines.append(f"{'Caused by ' if lines else ''}{type(one).__name__}:")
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
        self, client_id: bytes, message: InlineMessage, error: BaseException, *, is_kept: bool
    ) -> str:
        """Log an exception of a handler's function, and return a sentence for ``problems``.

        is_kept: the message has moved to the outbox, because the function had not settled it.
        """
        kind, topic = type(error).__name__, message.topic[:TOPIC_BYTES_MAX]
        if self._may_log(client_id, kind):
            log.error(
                "handler %r has raised %s for a message to %r; %s, and more errors of this type "
                "are left out for a minute%s",
                _name(client_id),
                kind,
                topic,
                "the message and the exception's text move to the outbox (see `problems`)"
                if is_kept
                else "the message is not retried after its ack() or reject()",
                _traceback(error),
            )
        return f"The handler has raised {kind} for a message to {topic!r}."

    def handler_fails(
        self, client_id: bytes, retries: Retries, sentences: list[str], *, is_new: bool
    ) -> None:
        """List a handler in ``problems``, with these sentences and the state of its retries."""
        if retries.count:
            waiting = (
                f"{retries.count:,} messages await" if retries.count > 1 else "1 message awaits"
            )
            limit = ", which is the limit: new messages stay queued" if retries.is_full else ""
            sentences = [*sentences, f"{waiting} a retry{limit}."]
        if retries.exhausted:
            sentences = [*sentences, f"Dead letters since the start: {retries.exhausted:,}."]
        if retries.last_failed_id:
            command = f"outbox show {retries.last_failed_id}"
            sentences = [*sentences, f"`{command}` prints the text of the exception."]
        self._note(ProblemKind.HANDLER_FAILS, client_id, " ".join(sentences), is_new=is_new)
        if retries.is_full and self._may_log(client_id, "full"):
            log.error(
                "handler %r takes no new messages, because %d messages await a retry; "
                "the new messages stay queued",
                _name(client_id),
                retries.count,
            )

    def handler_recovered(self, client_id: bytes) -> None:
        """Stop listing a handler, because all its failed messages have succeeded."""
        self._problems.clear(ProblemKind.HANDLER_FAILS, client_id)

    def on_loss_failed(self, client_id: bytes, error: BaseException) -> None:
        """Report an exception of a handler's ``on_loss``."""
        log.error("on_loss of handler %r has failed%s", _name(client_id), _traceback(error))

    def unreadable(self, client_id: bytes, error: Exception) -> None:
        """Report that the broker cannot give a handler its next message."""
        if self._may_log(client_id, "unreadable"):
            log.error("handler %r cannot receive messages: %s", _name(client_id), error)
        self._note(ProblemKind.HANDLER_FAILS, client_id, f"The handler cannot receive: {error}.")

    def hangs(self, client_id: bytes, running_s: float) -> None:
        """Report for how long a handler's call has hung. With 0, the problem has ended."""
        if not running_s:
            self._problems.clear(ProblemKind.HANDLER_HANGS, client_id)
            return
        text = (
            f"A call has not returned for {running_s // 60:,.0f} min. "
            "Set a timeout for the function's database and network requests."
        )
        if self._may_log(client_id, "hangs"):
            log.warning("handler %r hangs. %s", _name(client_id), text)
        self._note(ProblemKind.HANDLER_HANGS, client_id, text, is_new=False)

    def interrupted(self, client_id: bytes, waited_s: float) -> None:
        """Report that a stop does not wait for a call any longer."""
        log.warning(
            "handler %r has not returned within %g s of the stop; its QoS 1 and 2 messages will be "
            "delivered again",
            _name(client_id),
            waited_s,
        )
