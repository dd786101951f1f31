"""Caches the newest messages, so that a consumer that is slightly behind need not read the disk.

Messages are kept in *ranges* of a few batches. A range indexes its messages by topic when first
queried. So 500 sessions that return at once, each with its own topic, do not each scan every
message.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, islice
from operator import attrgetter
from typing import Final

from storage.api import Entry
from storage.topics.prefilter import Prefilter, text_of

RANGE_ENTRIES_MAX: Final = 1024
RANGE_BYTES_MAX: Final = 256 << 10
"""A batch is added to the last range while that stays within these limits. Only whole ranges are
evicted."""
_OFFSET: Final = attrgetter("offset")
_TOPIC: Final = attrgetter("topic")


class _CachedRange:
    """The messages of consecutive batches.

    size: the bytes of these messages.
    stored_ms: for each message, when its batch was closed.
    """

    __slots__ = (
        "_indexed",
        "_joined",
        "_of_topic",
        "_text",
        "entries",
        "first",
        "size",
        "stored_ms",
    )

    def __init__(self, entries: list[Entry], size: int) -> None:
        self.entries = entries.copy()  # the original list belongs to the store
        self.first = entries[0].offset
        self.size = size
        self.stored_ms: list[int] = []
        self._of_topic: dict[bytes, list[Entry]] = {}
        self._text = b""
        self._indexed = 0
        self._joined = 0

    def has_capacity(self, entries: list[Entry], size: int) -> bool:
        """Return whether a batch may join."""
        return (
            len(self.entries) + len(entries) <= RANGE_ENTRIES_MAX
            and self.size + size <= RANGE_BYTES_MAX
        )

    def wanted(
        self, after: int, prefilter: Prefilter, accepts: Callable[[bytes], object]
    ) -> Iterable[Entry]:
        """Return, in order, the messages above ``after`` whose topics ``accepts`` selects."""
        entries = self.entries
        if self._joined < len(entries):
            self._text += text_of(set(map(_TOPIC, entries[self._joined :])))
            self._joined = len(entries)
        topics = prefilter.sift(self._text)
        if topics is None:
            begin = max(after + 1 - self.first, 0)
            return (entry for entry in islice(entries, begin, None) if accepts(entry.topic))
        found = [self._entries_of(topic) for topic in topics if accepts(topic)]
        merged = found[0] if len(found) == 1 else sorted(chain.from_iterable(found), key=_OFFSET)
        return merged[bisect_right(merged, after, key=_OFFSET) :]

    def _entries_of(self, topic: bytes) -> list[Entry]:
        for entry in self.entries[self._indexed :]:
            self._of_topic.setdefault(entry.topic, []).append(entry)
        self._indexed = len(self.entries)
        return self._of_topic[topic]


class Recent:
    """The newest messages in order, without those of the open batch."""

    def __init__(self) -> None:
        self._ranges: deque[_CachedRange] = deque()
        self.size = 0

    def add(self, entries: list[Entry], size: int) -> None:
        """Add the messages of a batch, which take ``size`` bytes. Then call ``date_newest``."""
        self.size += size
        last = self._ranges[-1] if self._ranges else None
        if last is not None and last.has_capacity(entries, size):
            last.entries += entries
            last.size += size
        else:
            self._ranges.append(_CachedRange(entries, size))

    def date_newest(self, count: int, stored_ms: int) -> None:
        """Give the newest messages the time that the store gets, also if a commit is repeated."""
        last = self._ranges[-1]
        last.stored_ms[len(last.entries) - count :] = [stored_ms] * count

    def stored_ms(self, offset: int) -> int:
        """Return when the commit of a message began, or 0 if the message is not here."""
        if not self._ranges or offset < self._ranges[0].first:
            return 0
        for cached in reversed(self._ranges):
            if 0 <= offset - cached.first < len(cached.entries):
                return cached.stored_ms[offset - cached.first]
        return 0

    def trim(self, size_max: int, head: int) -> None:
        """Evict the oldest ranges until the cache fits in ``size_max`` bytes. Keep all messages
        above ``head``."""
        ranges = self._ranges
        while self.size > size_max and ranges and ranges[0].entries[-1].offset <= head:
            self.size -= ranges.popleft().size

    def since(
        self,
        offset: int,
        following: list[Entry],
        accepts: Callable[[bytes], object],
        filters: Collection[bytes],
        ranges_max: int,
    ) -> Iterator[Entry] | None:
        """See ``Committer.since``.

        following: the messages of the open batch.
        """
        ranges: list[_CachedRange] = []
        if not following or following[0].offset > offset + 1:
            for cached in reversed(self._ranges):
                if len(ranges) == ranges_max:
                    return None
                ranges.append(cached)
                if cached.first <= offset + 1:
                    break
            else:
                return None
        return self._walk(offset, ranges, following, accepts, Prefilter(filters))

    @staticmethod
    def _walk(
        offset: int,
        ranges: list[_CachedRange],
        following: list[Entry],
        accepts: Callable[[bytes], object],
        prefilter: Prefilter,
    ) -> Iterator[Entry]:
        for cached in reversed(ranges):
            yield from cached.wanted(offset, prefilter, accepts)
        begin = max(offset + 1 - following[0].offset, 0) if following else 0
        if rest := following[begin:]:
            yield from _CachedRange(rest, 0).wanted(offset, prefilter, accepts)
