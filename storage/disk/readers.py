"""Queues reads of the history in the event loop, so that concurrent reads share one scan.

When a fleet reconnects, many sessions need the same blocks. A *pass* answers many reads in one
transaction (storage.engine.reads.shared_scans), and the next pass fills while one is running. So a
single read does not wait, and the more sessions return at once, the more of them share each block.

Reads are served in order of arrival. When many reads are waiting, each priority
(storage.engine.reads.read_priorities) has its own queue, so that a fleet does not delay other
readers. Each queue gives the reader thread one pass at a time, which limits how long the thread's
other jobs wait.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from storage.api import HistoryRange, settle
from storage.engine.reads.read_priorities import FEW_ENTRIES, ReadPriority
from storage.engine.reads.reading import Query
from storage.engine.reads.shared_scans import Answer
from storage.system.tasks import spawn

READS_MAX: Final = 256
FILTERS_MAX: Final = 2048
"""The most reads and filters in one pass.

Each filter keeps a database cursor open. Twice as many reads would share blocks better, but lose
that gain to CPU cache misses.
"""
CROWD_MIN: Final = 32
"""With fewer waiting reads than this, sorting them by priority is not worth its cost."""
TURN_ENTRIES_MAX: Final = 100
"""How many entries each queue hands out per commit (a *turn*): about a millisecond of work."""
TURN_S_MAX: Final = 0.002
TURNS_WITHOUT_COMMIT: Final = 2
"""If no commit happens within TURN_S_MAX, this many turns are granted at once.

A slow disk thus gets larger commits, and nearly 100,000 entries a second can always be handed out.
"""


class _WaitingRead(NamedTuple):
    query: Query
    answer: asyncio.Future[HistoryRange]


type _OnePass = Callable[[Sequence[Query]], Awaitable[list[Answer]]]


class WaitingReaders:
    """The reads of one store that have no answer yet.

    one_pass: answers queries in one transaction.
    priorities_of: returns the priority of each query.
    """

    def __init__(
        self,
        one_pass: _OnePass,
        priorities_of: Callable[[Sequence[Query]], Awaitable[list[ReadPriority]]],
    ) -> None:
        self._priorities_of = priorities_of
        self._priorities = {priority: _ScanQueue(one_pass) for priority in ReadPriority}
        self._unsorted = _ReadQueue(self._sort)
        self._queues = (self._unsorted, *self._priorities.values())

    def read(self, query: Query, *, is_first: bool = False) -> asyncio.Future[HistoryRange]:
        """Return the future answer to a query. Cancel it to withdraw the query.

        is_first: see ``storage.api.Store.read``.
        """
        answer: asyncio.Future[HistoryRange] = asyncio.get_running_loop().create_future()
        if sum(queue.count for queue in self._queues) < CROWD_MIN:
            self._priorities[ReadPriority.FLEET].add(_WaitingRead(query, answer))
        elif is_first:
            few = query._replace(entries_max=min(query.entries_max, FEW_ENTRIES))
            self._priorities[ReadPriority.FIRST].add(_WaitingRead(few, answer))
        else:
            self._unsorted.add(_WaitingRead(query, answer))
        return answer

    async def wait_answered(self) -> None:
        """Wait until every read is answered. The reads of a closed store fail at once."""
        for queue in self._queues:
            await queue.wait_empty()

    def committed(self) -> None:
        """Let each queue hand out its next answers, because a commit has finished."""
        for scans in self._priorities.values():
            scans.committed()

    async def _sort(self, readers: list[_WaitingRead]) -> None:
        try:
            priorities = await self._priorities_of([reader.query for reader in readers])
        except Exception:  # noqa: BLE001 - the pass reports the error to the affected reads
            priorities = [ReadPriority.FLEET] * len(readers)
        for reader, priority in zip(readers, priorities, strict=True):
            self._priorities[priority].add(reader)


class _ReadQueue:
    """A queue that serves reads in order, in groups that fit into one pass.

    count: the number of reads that are waiting or being served.
    """

    def __init__(self, serve: Callable[[list[_WaitingRead]], Awaitable[None]]) -> None:
        self._serve_some = serve
        self._waiting: deque[_WaitingRead] = deque()
        self._serving: asyncio.Task[None] | None = None
        self.count = 0

    def add(self, reader: _WaitingRead) -> None:
        self._waiting.append(reader)
        self.count += 1
        if self._serving is None or self._serving.done():
            self._serving = spawn(self._serve())

    async def wait_empty(self) -> None:
        if self._serving is not None and not self._serving.done():
            await asyncio.wait([self._serving])

    async def _serve(self) -> None:
        while readers := self._next_readers():
            await self._serve_some(readers)
            self.count = len(self._waiting)
        self.count = 0

    def _next_readers(self) -> list[_WaitingRead]:
        readers: list[_WaitingRead] = []
        filters = 0
        while self._waiting and len(readers) < READS_MAX and filters < FILTERS_MAX:
            reader = self._waiting.popleft()
            if not reader.answer.cancelled():
                readers.append(reader)
                filters += len(reader.query.filters)
        return readers


class _ScanQueue(_ReadQueue):
    """Runs the passes for the reads of one priority.

    A failed pass is split in half and retried, so that an error fails only the affected reads.
    """

    def __init__(self, one_pass: _OnePass) -> None:
        super().__init__(self._answer)
        self._one_pass = one_pass
        self._turn: asyncio.Future[int] | None = None

    def committed(self) -> None:
        if self._turn is not None:
            settle(self._turn, TURN_ENTRIES_MAX)

    async def _next_turn(self) -> int:
        """Wait until more entries may be handed out, and return how many.

        Answers are paced because sessions claim, send and settle what they have read. Live messages
        share the event loop and the commits with that work.
        """
        loop = asyncio.get_running_loop()
        self._turn = loop.create_future()
        entries = TURNS_WITHOUT_COMMIT * TURN_ENTRIES_MAX
        timer = loop.call_later(TURN_S_MAX, settle, self._turn, entries)
        try:
            return await self._turn
        finally:
            timer.cancel()
            self._turn = None

    async def _answer(self, readers: list[_WaitingRead]) -> None:
        try:
            answers = await self._one_pass([reader.query for reader in readers])
        except Exception as error:  # noqa: BLE001 - the reader gets every error
            if len(readers) == 1:
                settle(readers[0].answer, error)
                return
            await self._answer(readers[: len(readers) // 2])
            await self._answer(readers[len(readers) // 2 :])
            return
        entries_left = TURN_ENTRIES_MAX
        for reader, answer in zip(readers, answers, strict=True):
            if entries_left <= 0:
                entries_left = await self._next_turn()
            settle(reader.answer, answer)
            entries_left -= len(answer.entries) if isinstance(answer, HistoryRange) else 0
