"""Fails a handler's call that has discarded a ``publish(wait=False)`` without awaiting it.

The name of the argument invites that mistake. The input would then be acknowledged, although its
output was never published.
"""

from __future__ import annotations

from broker_ext.inline.mistakes import CHAIN


class PublishNotAwaited(Exception):
    """Stands in for an exception of the call, so that the input is retried."""

    def __init__(self) -> None:
        super().__init__("nothing was published: write `await broker.publish(..., wait=False)`")


class AwaitCheck:
    """An argument for a coroutine, which is freed with the coroutine.

    A coroutine that the program has passed to a task is not freed, and so is not reported.
    """

    __slots__ = ("_chain",)

    def __init__(self) -> None:
        self._chain = CHAIN.get(None)

    def started(self) -> None:
        """Note that the coroutine runs."""
        self._chain = None

    def __del__(self) -> None:
        if self._chain is not None:
            self._chain.has_discarded_output = True
