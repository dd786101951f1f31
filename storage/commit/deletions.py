"""Keeps readers from delivering cached messages that a limit has deleted from the store.

The store reports such messages as lost, so delivering a copy from memory would contradict the
receipt. Readers therefore check the offsets recorded here, and wait while a deletion is being
committed.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from storage.api import LogState, settle


class Deletions:
    """The deletions of one store, as the event loop knows them.

    through: a limit has deleted all messages up to this offset.
    some_through: some queued messages up to this offset may have been deleted.
    overtaken_through: the value of ``through`` when a deletion last overtook waiting batches.
    qos0_drops: how often the limit of the history has dropped queued messages with QoS 0.
    is_pending: a limit may be deleting more, so readers wait.
    """

    __slots__ = (
        "_holders",
        "_waiting",
        "is_pending",
        "overtaken_through",
        "qos0_drops",
        "some_through",
        "through",
    )

    def __init__(self) -> None:
        self.through = self.some_through = self.overtaken_through = 0
        self.qos0_drops = 0
        self.is_pending = False
        self._holders = 0
        self._waiting: list[Callable[[], None]] = []

    def note(self, state: LogState) -> None:
        """Update the offsets from the current state of the history."""
        if state.forced > self.through:
            self.through = max(self.through, min(state.floor, state.forced))
            self.note_some(state.forced)

    def note_some(self, through: int) -> None:
        """Note that some messages up to an offset are deleted, whoever was owed them."""
        self.some_through = max(self.some_through, through)

    def note_qos0_drop(self, through: int) -> None:
        """Record that queued QoS 0 messages were counted as dropped. A reader may still have them
        in memory."""
        self.qos0_drops += 1
        self.note_some(through)

    @contextmanager
    def pending(self) -> Iterator[None]:
        """Make readers wait during a deletion. Call ``note`` before leaving the block."""
        self._holders += 1
        self.is_pending = True
        try:
            yield
        finally:
            self._holders -= 1
            self.is_pending = self._holders > 0
            waiting, self._waiting = self._waiting, []  # each reader checks is_pending again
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
