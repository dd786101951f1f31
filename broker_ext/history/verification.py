"""``HistorySubscription.verified``: whether the history has all messages that a reader missed.

While a task iterates, its reads complete the future, so the future also says that the reader has
caught up. But a program may await the future while no other task iterates. The future then reads
through the history itself, and keeps none of the messages.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Final, Self

from storage.api import Position, settle
from storage.api.errors import StoreError
from storage.system.tasks import spawn

LOOK_AGAIN_S: Final = 0.1
"""How often the future checks whether the iterating task has ended."""


class Verification(asyncio.Future[Position]):
    """A future that completes when the history has been checked up to a position.

    target: the position up to which the history is checked.
    check: checks the next range after an offset, and returns the end of that range.
    iterating: the task that last asked the subscription for a message.
    """

    def __init__(self, target: Position, check: Callable[[int], Awaitable[int]]) -> None:
        super().__init__()
        self.iterating: asyncio.Task[object] | None = None
        self._target = target
        self._check = check
        self._checking: asyncio.Task[None] | None = None

    def add_done_callback(
        self, callback: Callable[[Self], object], /, *, context: Context | None = None
    ) -> None:
        """Add a callback, and begin to check. Every way to await a future calls this method."""
        super().add_done_callback(callback, context=context)
        if self.done():
            return
        if self.iterating is asyncio.current_task():
            self.iterating = None
        if self._checking is None:
            checking = self._checking = spawn(self._check_all())
            super().add_done_callback(lambda _: checking.cancel())

    def reached(self, offset: int) -> None:
        """Note that the history is complete up to an offset."""
        if offset >= self._target.offset:
            settle(self, self._target)

    def fail(self, error: StoreError) -> None:
        """Note why reading cannot resume."""
        if not self.done():
            self.set_exception(error)
            self.exception()  # prevents asyncio's "exception was never retrieved"

    async def _check_all(self) -> None:
        offset = 0
        try:
            while not self.done():
                if self.iterating is None or self.iterating.done():
                    offset = await self._check(offset)
                    self.reached(offset)
                else:
                    await asyncio.sleep(LOOK_AGAIN_S)
        except StoreError as error:
            self.fail(error)
