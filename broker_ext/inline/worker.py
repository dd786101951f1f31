"""The state of one of a handler's ``concurrency`` tasks."""

from __future__ import annotations

from dataclasses import dataclass

from broker_ext.inline.calls import FunctionCaller
from broker_ext.inline.message import InlineMessage, result_of


@dataclass(slots=True, eq=False)
class HandlerWorker:
    """Handles one message at a time.

    message: the message that the worker has taken and not finished.
    began_s: when the running call began, or None between calls.
    waited_s: the latest delay before the call was repeated (``wait_on``), or 0.
    """

    caller: FunctionCaller
    message: InlineMessage | None = None
    began_s: float | None = None
    waited_s: float = 0.0

    @property
    def is_busy(self) -> bool:
        """Whether a call is running or about to run. A pause after a failure does not count."""
        is_unsettled = self.message is not None and result_of(self.message) is None
        return is_unsettled or self.began_s is not None
