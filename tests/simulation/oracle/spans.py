"""Finds what lasts into a span of time, without a look at all that came before."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import accumulate


class Spans:
    """spans: triples of a begin, an end, and what lasts so long."""

    def __init__(self, spans):
        self._spans = sorted(spans, key=lambda span: span[0])
        self._begins = [begin for begin, _, _ in self._spans]
        self._latest_ends = list(accumulate((end for _, end, _ in self._spans), max))

    def during(self, begin, end):
        """Return what meets the time from ``begin`` to ``end``, in the order of its begins."""
        first, last = bisect_left(self._latest_ends, begin), bisect_right(self._begins, end)
        return [what for _, until, what in self._spans[first:last] if until >= begin]
