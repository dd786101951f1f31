"""An index of time intervals, which finds overlapping intervals without a full scan."""

from bisect import bisect_left, bisect_right
from itertools import accumulate


class Spans:
    """Built from ``(begin, end, value)`` triples."""

    def __init__(self, spans):
        self._spans = sorted(spans, key=lambda span: span[0])
        self._begins = [begin for begin, _, _ in self._spans]
        self._latest_ends = list(accumulate((end for _, end, _ in self._spans), max))

    def during(self, begin, end):
        """Return the values whose intervals overlap ``begin`` to ``end``, earliest first."""
        first, last = bisect_left(self._latest_ends, begin), bisect_right(self._begins, end)
        return [what for _, until, what in self._spans[first:last] if until >= begin]
