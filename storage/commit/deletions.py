"""What the limits have deleted, for readers that hold messages in memory.

The store makes the receipts of queued messages that a limit deletes. So nobody may take one of them
from memory, neither afterwards nor while the deletion is being committed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from storage.api import LogState, settle


class Deletions:
    """The deletions of one store, as the event loop knows them.

    through: a limit has deleted all messages up to this offset.
    some_through: some messages up to this offset may be deleted that were queued.
    overtaken_through: the value of ``through`` when a limit last went before waiting batches.
    is_pending: a limit may be deleting more, so readers wait.
    """

    __slots__ = ("_waiting", "is_pending", "overtaken_through", "some_through", "through")

    def __init__(self) -> None:
        self.through = self.some_through = self.overtaken_through = 0
        self.is_pending = False
        self._waiting: list[Callable[[], None]] = []

    def note(self, state: LogState) -> None:
        """Learn from the state of the history."""
        if state.forced > self.through:
            self.through = max(self.through, min(state.floor, state.forced))
            self.note_some(state.forced)

    def note_some(self, through: int) -> None:
        """Note that some messages up to an offset are deleted, whoever was owed them."""
        self.some_through = max(self.some_through, through)

    @contextmanager
    def pending(self) -> Iterator[None]:
        """Have readers wait. Call ``note`` before the end."""
        self.is_pending = True
        try:
            yield
        finally:
            self.is_pending = False
            waiting, self._waiting = self._waiting, []
            for call in waiting:
                asyncio.get_running_loop().call_soon(call)

    def after(self, call: Callable[[], None]) -> None:
        """Run ``call`` when the pending deletion has ended."""
        self._waiting.append(call)

    async def wait(self) -> None:
        """Wait until no deletion is pending."""
        while self.is_pending:
            ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.after(partial(settle, ended, None))
            await ended
