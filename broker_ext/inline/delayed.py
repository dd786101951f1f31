"""Keeps the program's delayed messages until they are due.

Each pending message is one state in the store, which a replacement overwrites. The messages are
also in memory, like retained messages, and only that copy decides what is pending. A change and
its write happen in one turn of the event loop, so the store follows in the same order.

The outbox cannot serve: a message enters the history even if the ``Settle`` of its batch is
refused, and each superseded message would leave a row.
"""

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

from sortedcontainers import SortedList

from broker_ext.config.settings import Settings
from broker_ext.inline.outputs import Output
from storage.api import DropState, Entry, StateKind
from storage.commit.committer import Committer
from storage.commit.policy import Wait
from storage.rows.kv import U64

SLICE_MESSAGES: Final = 128
SLICE_BYTES: Final = 256 << 10
"""Messages that are due together leave in slices, so that live traffic passes between them."""
SLEEP_S_MAX: Final = 5.0
"""The event loop's clock stands still while the machine is suspended."""


class DelayedFull(ValueError):
    """The broker has no room for another delayed message."""


class PendingMessage(NamedTuple):
    """A delayed message. The first two fields are its place in the queue.

    number: rises with each message.
    row: the number in the key of the state. The program's key is only in the encrypted value.
    """

    due_ms: int
    number: int
    row: int
    key: str
    message: Entry
    expiry_s: float

    @property
    def size(self) -> int:
        return self.message.size + len(self.key)


DELAYED: Final = StateKind[PendingMessage](b"\x00delayed\x00", PendingMessage)


class DelayedMessages:
    """The pending messages of one broker."""

    def __init__(self, committer: Committer, settings: Settings) -> None:
        self.bytes = 0
        self._committer = committer
        self._settings = settings
        self._queue: SortedList[PendingMessage] = SortedList()
        self._by_key: dict[str, PendingMessage] = {}
        self._last_number = 0
        self._has_earlier = asyncio.Event()

    def __len__(self) -> int:
        return len(self._queue)

    @property
    def next_due_ms(self) -> int | None:
        return self._queue[0].due_ms if self._queue else None

    async def load(self) -> None:
        """Read the pending messages. Raises StoreError."""
        found = [one async for _, one in DELAYED.read_all(self._committer.store)]
        self._queue.update(found)
        self._by_key = {one.key: one for one in found if one.key}
        self._last_number = max((one.number for one in found), default=0)
        self.bytes = sum(one.size for one in found)

    def check(self, message: Entry, key: str) -> None:
        """Raise DelayedFull unless a message fits. Any thread may call this method."""
        older, settings = self._by_key.get(key), self._settings
        growth = message.size + len(key) - (older.size if older else 0)
        if older is None and len(self._queue) >= settings.max_delayed_messages:
            raise DelayedFull("max_delayed_messages is reached")
        if growth > 0 and self.bytes + growth > settings.max_delayed_bytes:
            raise DelayedFull("max_delayed_bytes is reached")

    def apply(self, output: Output) -> bool:
        """Add, replace or cancel with the open batch. Returns whether the key had a message."""
        message, expiry_s, timing = output
        assert timing is not None
        older = self._by_key.get(timing.key)
        if timing.delay_ms is None:
            if older is not None:
                self.remove(older)
            return older is not None
        self._last_number += 1
        row = self._last_number if older is None else older.row
        if older is not None:
            self._forget(older)
        due_ms = self._committer.clock.now_ms() + timing.delay_ms
        pending = PendingMessage(due_ms, self._last_number, row, timing.key, message, expiry_s)
        if not self._queue or due_ms < self._queue[0].due_ms:
            self._has_earlier.set()
        self._queue.add(pending)
        self.bytes += pending.size
        if pending.key:
            self._by_key[pending.key] = pending
        put = DELAYED.put(pending, DELAYED.prefix + U64.pack(row))
        self._committer.submit(put, wait=Wait.INTERVAL)
        return older is not None

    def remove(self, pending: PendingMessage) -> None:
        """Delete a message with the open batch."""
        self._forget(pending)
        drop = DropState(DELAYED.prefix + U64.pack(pending.row))
        self._committer.submit(drop, wait=Wait.INTERVAL)

    def _forget(self, pending: PendingMessage) -> None:
        self._queue.remove(pending)
        self._by_key.pop(pending.key, None)
        self.bytes -= pending.size

    def is_pending(self, pending: PendingMessage) -> bool:
        return not pending.key or self._by_key.get(pending.key) is pending

    def due(self) -> list[PendingMessage]:
        """Return the next slice of due messages, which stay pending."""
        now_ms, room, due = self._committer.clock.now_ms(), SLICE_BYTES, []
        for pending in self._queue.islice(0, SLICE_MESSAGES):
            room -= pending.size
            if pending.due_ms > now_ms or (due and room < 0):
                break
            due.append(pending)
        return due

    def wake(self) -> None:
        """End ``wait``, because the clock was moved."""
        self._has_earlier.set()

    async def wait(self) -> None:
        """Wait until a message may be due."""
        self._has_earlier.clear()
        due_ms, now_ms = self.next_due_ms, self._committer.clock.now_ms()
        sleep_s = None if due_ms is None else min((due_ms - now_ms) / 1000, SLEEP_S_MAX)
        with suppress(TimeoutError):
            async with asyncio.timeout(sleep_s):
                await self._has_earlier.wait()
