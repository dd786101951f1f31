"""Helpers for topics: a search by filter, a cache per topic, and parsing of ``$share`` names."""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final

from sortedcontainers import SortedList

from broker_ext.wire import valid_filter
from storage.rows.names import NameCache
from storage.topics.filters import is_nested_share, is_shared, is_wild

FOUND_MAX: Final = 4096
FOUND_BYTES_MAX: Final = 256 << 10
"""The limits of a history reader's cache, in topics and in bytes of topics."""
PAGE: Final = 64
"""How many topics a search fetches from the sorted list at a time."""
LOOKS_MAX: Final = 1000
"""How many topics a search examines without a pause. This takes one or two milliseconds."""


def remembered[T](find: Callable[[bytes], T]) -> Callable[[bytes], T]:
    """Wrap a function of a topic in a bounded cache. The function must not return None."""
    cache: NameCache[bytes, T] = NameCache(FOUND_MAX, FOUND_BYTES_MAX)

    def look(topic: bytes) -> T:
        found = cache.get(topic)
        if found is None:
            found = find(topic)
            cache.keep(topic, found, len(topic))
        return found

    return look


class TopicTree[T]:
    """Topic -> value, with a search for the topics that match a filter.

    The topics are sorted as bytes. Topics that begin with the same levels are neighbours, so the
    search can jump over those that do not match.

    looks: how many topics all searches have looked at.
    """

    def __init__(self) -> None:
        self.values: dict[bytes, T] = {}
        self.looks = 0
        self._names = SortedList()

    def put(self, topic: bytes, value: T) -> None:
        """Set the value of a topic."""
        if topic not in self.values:
            self._names.add(topic)
        self.values[topic] = value

    def after(self, topic: bytes) -> Iterator[bytes]:
        """Iterate over the later topics, in their order. Nothing may change meanwhile."""
        later: Iterator[bytes] = self._names.irange(topic, inclusive=(False, True))
        return later

    def drop(self, topic: bytes) -> None:
        """Remove a topic, if it is there."""
        if self.values.pop(topic, None) is not None:
            self._names.remove(topic)

    def search(
        self, topic_filter: bytes, after: bytes = b"", *, looks_max: int = LOOKS_MAX
    ) -> Iterator[tuple[bytes, bool]]:
        """Yield ``(topic, True)`` for each matching topic after ``after``, in order.

        After every ``looks_max`` examined topics, the search also yields the last topic with False.
        The caller can pause there, and later continue after that topic. Topics may be added and
        removed during the search.
        """
        levels = topic_filter.split(b"/")
        if not is_wild(topic_filter):
            if topic_filter in self.values and topic_filter > after:
                yield topic_filter, True
            return
        candidate = after + b"\0"
        looks = 0
        while page := list(islice(self._names.irange(candidate), PAGE)):
            at = 0
            while at < len(page):
                topic = page[at]
                found = _next_candidate(levels, topic)
                self.looks += 1
                if found is None:
                    yield topic, True
                    at += 1
                    candidate = topic + b"\0"
                elif found:
                    at = bisect_left(page, found, at + 1)
                    candidate = found
                else:
                    return
                looks += 1
                if looks == looks_max:
                    yield topic, False
                    looks = 0


def _next_candidate(levels: Sequence[bytes], topic: bytes) -> bytes | None:
    """Return the smallest name after ``topic`` that may match a filter.

    levels: the levels of a filter with a wildcard.
    Returns None if ``topic`` itself matches, and b"" if no later name does.
    """
    if topic[:1] == b"$" and levels[0] in (b"+", b"#"):
        return b"%"  # the character after "$"
    names = topic.split(b"/")
    for i, level in enumerate(levels):
        if level == b"#":
            return None
        if i == len(names):
            return topic + (b"\0" if levels[i - 1] == b"+" else b"/")
        if level in (b"+", names[i]):
            continue
        before = b"".join([name + b"/" for name in names[:i]])
        for candidate in (before + level, before + level + b"/"):
            if candidate > topic:  # the order is "a", "a-b", "a/b"
                return candidate
        return before[:-1] + b"0" if b"+" in levels[:i] else b""  # "0" follows "/"
    return None if len(names) == len(levels) else b"/".join(names[: len(levels)]) + b"0"


def filter_of(name: bytes) -> bytes | None:
    """Return the topic filter in ``$share/GROUP/filter``, or None if the name is malformed.

    GROUP must not be empty or contain '+' or '#' [MQTT-4.8.2-1, MQTT-4.8.2-2], and the filter must
    not be shared itself.

    >>> filter_of(b"$share/workers/jobs/#")
    b'jobs/#'
    """
    if is_nested_share(name):
        return None
    _, group, *rest = name.split(b"/", 2)
    if not group or b"+" in group or b"#" in group or not rest or not valid_filter(rest[0]):
        return None
    return rest[0]


def plain_filter(name: bytes) -> bytes:
    """Return the topic filter of an ordinary or shared subscription.

    >>> plain_filter(b"$share/workers/jobs/#"), plain_filter(b"a/b")
    (b'jobs/#', b'a/b')
    """
    return (filter_of(name) or b"") if is_shared(name) else name
