"""Decides what follows a call of a handler's function. This module does no I/O.

Only the program knows what its exceptions mean, so nothing is inferred from an exception's type.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

from broker_ext.inline.crashes import ProcessEnded
from broker_ext.inline.handlers import ExceptionTypes, Handler
from broker_ext.inline.pause import FailurePause

WAIT_S_MIN: Final = 0.05
WAIT_S_MAX: Final = 1.0
"""The delay before a call is repeated doubles up to this time."""


class Action(Enum):
    """What happens to the message."""

    ACKNOWLEDGE = auto()
    REJECT = auto()
    """The message becomes a dead letter."""
    RETRY = auto()
    """The message awaits its next attempt in the outbox, or is a dead letter after the last."""
    WAIT = auto()
    """The message keeps its place, and the call is repeated."""
    EXPIRE = auto()
    """The message has expired during an outage, so the call is not repeated."""
    LEAVE = auto()
    """The function has raised after its own ``ack`` or ``reject``, which stays in force."""


class Decision(NamedTuple):
    """An action, and the seconds that pass before the next call."""

    action: Action
    delay_s: float = 0.0


SUCCESS: Final = Decision(Action.ACKNOWLEDGE)


def decide(
    handler: Handler,
    pause: FailurePause,
    topic: str,
    error: BaseException | None,
    *,
    is_retry: bool = False,
    is_settled: bool = False,
    has_expired: bool = False,
    waited_s: float = 0.0,
) -> Decision:
    """Return what follows a call.

    pause: the handler's recent failures, to which this call is added.
    error: what the function has raised, or None.
    is_retry: the message comes from the outbox.
    is_settled: the function has acknowledged or rejected the message itself.
    has_expired: the message has expired.
    waited_s: the delay before this call, if the call was a repetition.
    """
    if error is None:
        pause.succeeded(topic)
        return SUCCESS
    if isinstance(error, ProcessEnded):
        return Decision(Action.REJECT)
    if any(_matches(error, handler.wait_on)):
        delay_s = min(2 * waited_s or WAIT_S_MIN, WAIT_S_MAX)
        decision = Decision(Action.EXPIRE) if has_expired else Decision(Action.WAIT, delay_s)
    elif all(_matches(error, handler.reject_on)):
        decision = Decision(Action.REJECT)
    elif is_retry:  # a few bad messages fail again and again, which must not cause a pause
        decision = Decision(Action.RETRY)
    else:
        decision = Decision(Action.RETRY, pause.failed(topic))
    return decision._replace(action=Action.LEAVE) if is_settled else decision


def _matches(error: BaseException, types: ExceptionTypes) -> list[bool]:
    """Test an exception, or each member of an exception group, such as that of a ``TaskGroup``."""
    if isinstance(error, BaseExceptionGroup) and not isinstance(error, types):
        return [found for member in error.exceptions for found in _matches(member, types)]
    return [isinstance(error, types)]
