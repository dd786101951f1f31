"""A queue in which small requests pass large ones, without starving them.

Requests whose sizes have the same power of two form a class, which is first in, first out. All
classes get equal shares of the bytes (self-clocked fair queueing).
"""

from heapq import heappop, heappush
from itertools import count


class FairQueue[T]:
    """Items that wait for a number of bytes."""

    __slots__ = ("_arrivals", "_heap", "_last_ranks", "_served_rank")

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, int, T]] = []
        self._arrivals = count()
        self._served_rank = 0
        self._last_ranks: dict[int, int] = {}
        """The rank of the newest request of each class."""

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, item: T, size: int) -> None:
        """Queue an item that needs ``size`` bytes."""
        size_class = size.bit_length()
        rank = max(self._served_rank, self._last_ranks.get(size_class, 0)) + size
        self._last_ranks[size_class] = rank
        heappush(self._heap, (rank, next(self._arrivals), size, item))

    def pop(self) -> tuple[T, int]:
        """Remove the next item, and return it with its size. Raises IndexError if there is none."""
        self._served_rank, _, size, item = heappop(self._heap)
        return item, size
