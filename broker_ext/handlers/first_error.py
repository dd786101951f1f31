"""Keeps the exception with which a broken handler fails its test."""

import asyncio

from broker_ext.handlers.declaration import Handler
from broker_ext.handlers.policy import Action, meaning_of


class FirstError:
    """The first exception of any handler that neither ``reject_on`` nor ``wait_on`` names.

    is_kept: only a test broker sets this, because an exception keeps its messages in memory.
    """

    def __init__(self) -> None:
        self.is_kept = False
        self._error: BaseException | None = None

    def __bool__(self) -> bool:
        return self._error is not None

    def note(self, handler: Handler, error: BaseException) -> None:
        """Keep an exception of a handler's function, decoder or ``on_loss``, if it is the first."""
        if not self.is_kept or self or meaning_of(error, handler) is not Action.RETRY:
            return
        if isinstance(error, SystemExit | asyncio.CancelledError):  # they would end a loop or task
            cause, error = error, RuntimeError(f"the handler has raised {error!r}")
            error.__cause__ = cause
        self._error = error

    def take(self) -> BaseException | None:
        """Return the exception, and make room for the next."""
        error, self._error = self._error, None
        return error
