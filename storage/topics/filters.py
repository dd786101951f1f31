"""Matches topics against topic filters, and compares filters with each other [MQTT-4.7].

Names are UTF-8, and are compared as bytes [MQTT-4.7.3-4]. '+' matches one level, even an empty
level. '#' matches zero or more levels. A filter that begins with a wildcard does not match a topic
that begins with '$' [MQTT-4.7.2-1].

``Filters`` groups filters by *pattern*, the places of their wildcards, and needs one dictionary
lookup per pattern. In the usual tree with a node per level, a filter with many slashes would take a
hundred times its size in memory.
"""

import re
from collections.abc import Callable
from functools import lru_cache
from itertools import combinations, starmap, zip_longest
from operator import itemgetter
from typing import Final, NamedTuple, Self


def is_shared(topic_filter: bytes) -> bool:
    """Return whether a filter denotes a shared subscription."""
    return topic_filter.startswith(b"$share/")


def unshared(topic_filter: bytes) -> bytes:
    """Return the filter without ``$share/GROUP/``."""
    if topic_filter.startswith(b"$share/"):
        return topic_filter.split(b"/", 2)[-1]
    return topic_filter


def is_nested_share(topic_filter: bytes) -> bool:
    """Return whether a shared filter contains another shared filter, as in ``$share/a/$share/b``.

    SUBSCRIBE refuses these. A store may contain some, which never deliver a message.
    """
    return is_shared(topic_filter) and is_shared(unshared(topic_filter))


def matches(topic_filter: bytes, topic: bytes) -> bool:
    """Return whether a topic matches a filter."""
    wanted, levels = topic_filter.split(b"/"), topic.split(b"/")
    if levels[0][:1] == b"$" and wanted[0] in (b"+", b"#"):
        return False
    count = len(levels)
    for i, level in enumerate(wanted):
        if level == b"#":
            return True
        if i >= count or (level != b"+" and level != levels[i]):
            return False
    return len(wanted) == count


def covers(wide: bytes, narrow: bytes) -> bool:
    """Whether every topic that matches the filter ``narrow`` matches ``wide`` too."""
    wide_levels, narrow_levels = wide.split(b"/"), narrow.split(b"/")
    if narrow_levels[0][:1] == b"$" and wide_levels[0] in {b"+", b"#"}:
        return False
    for i, level in enumerate(wide_levels):
        if level == b"#":
            return True
        if i >= len(narrow_levels) or narrow_levels[i] == b"#":
            return False
        if level != b"+" and level != narrow_levels[i]:
            return False
    # 'a/#' matches 'a' as well, which 'a/+' and 'a' alone do not cover
    return len(wide_levels) == len(narrow_levels)


def overlap(one: bytes, other: bytes) -> bool:
    """Whether some topic may match both filters."""
    for ours, theirs in zip_longest(one.split(b"/"), other.split(b"/")):
        if b"#" in (ours, theirs):
            return True
        if ours is None or theirs is None or (ours != theirs and b"+" not in (ours, theirs)):
            return False
    return True


def intersection(one: bytes, other: bytes) -> bytes | None:
    """Return the filter of the topics that match both filters, or None if no topic does.

    >>> intersection(b"site/+/temp", b"site/7/#")
    b'site/7/temp'
    """
    if one.startswith(b"$") != other.startswith(b"$") or not overlap(one, other):
        return None
    ours, theirs = one.split(b"/"), other.split(b"/")
    common: list[bytes] = []
    for at, (our, their) in enumerate(zip_longest(ours, theirs)):
        if b"#" in (our, their):
            common += theirs[at:] if our == b"#" else ours[at:]
            break
        common.append(their if our == b"+" else our)
    return b"/".join(common) or None  # "+" and "/#" share only the empty topic, which is invalid


PAIRS_MAX: Final = 4096
"""With more pairs of wildcard filters than this, ``Filters.may_overlap`` assumes an overlap."""

_LITERALS: Final = re.compile(rb"[^/+#]+")
_PLUS, _HASH = b"+#"  # searching bytes for an int is ten times faster than for a substring


def is_wild(topic_filter: bytes) -> bool:
    """Return whether a filter has wildcards."""
    return _PLUS in topic_filter or _HASH in topic_filter


def pattern_of(topic_filter: bytes) -> bytes:
    """Return a filter without its names: only slashes and wildcards are left.

    >>> pattern_of(b"site/+/temp/#")
    b'/+//#'
    """
    return _LITERALS.sub(b"", topic_filter)


class _FilterPattern(NamedTuple):
    """A compiled pattern. The only filter of this pattern that can match a topic is ``template %
    literals(topic_levels)``.

    levels: the number of levels in the pattern, without '#'.
    is_open: the filters end with '#'.
    """

    template: bytes
    literals: Callable[[list[bytes]], object]
    levels: int
    is_open: bool


@lru_cache(maxsize=4096)
def _compile_pattern(pattern: bytes) -> _FilterPattern:
    levels = pattern.split(b"/")
    places = [i for i, level in enumerate(levels) if not level]
    is_open = levels[-1] == b"#"
    return _FilterPattern(
        b"/".join(level or b"%b" for level in levels),
        itemgetter(*places) if places else lambda _: (),
        len(levels) - is_open,
        is_open,
    )


class Filters[T](dict[bytes, T]):
    """A dictionary of topic filter -> value (not None), which finds the values for a topic.

    A match costs one look-up for each pattern, however many filters there are. ``drop`` removes a
    filter.

    patterns: how many wildcard filters have each pattern (``pattern_of``).
    """

    __slots__ = ("_looks", "patterns")

    def __init__(self) -> None:
        super().__init__()
        self.patterns: dict[bytes, int] = {}
        self._looks: dict[tuple[int, bool], list[_FilterPattern]] = {}

    def __setitem__(self, topic_filter: bytes, value: T) -> None:
        if topic_filter not in self and is_wild(topic_filter):
            pattern = pattern_of(topic_filter)
            count = self.patterns.get(pattern, 0)
            self.patterns[pattern] = count + 1
            if not count:
                self._looks.clear()
        super().__setitem__(topic_filter, value)

    def drop(self, topic_filter: bytes) -> bool:
        """Remove a filter. Returns whether it was there."""
        if self.pop(topic_filter, None) is None:
            return False
        if is_wild(topic_filter):
            pattern = pattern_of(topic_filter)
            self.patterns[pattern] -= 1
            if not self.patterns[pattern]:
                del self.patterns[pattern]
                self._looks.clear()
        return True

    def copy(self) -> Self:
        """Return a copy that can be changed independently."""
        other = type(self)()
        dict.update(other, self)
        other.patterns = self.patterns.copy()
        return other

    def may_overlap(self) -> bool:
        """Return whether some topic may match two of the filters."""
        if not self.patterns or len(self) < 2:
            return False
        wild = list(filter(is_wild, self))
        if any(len(self.match(name)) > 1 for name in self if not is_wild(name)):
            return True
        if len(self.patterns) == 1:  # a topic matches one filter of a pattern at most
            return False
        return len(wild) ** 2 > PAIRS_MAX or any(starmap(overlap, combinations(wild, 2)))

    def match(self, topic: bytes) -> list[T]:
        """Return the values of all filters that match a topic."""
        exact = self.get(topic)
        found = [] if exact is None else [exact]
        if self.patterns:
            levels = topic.split(b"/")
            kind = (len(levels), topic[:1] == b"$")
            patterns = self._looks.get(kind)
            if patterns is None:
                patterns = self._looks[kind] = self._patterns_for(*kind)
            for template, literals, _, _ in patterns:
                value = self.get(template % literals(levels))
                if value is not None:
                    found.append(value)
        return found

    def _patterns_for(self, levels: int, is_special: bool) -> list[_FilterPattern]:
        """Return the patterns that can match a topic with this number of levels.

        is_special: the topics begin with '$'.
        """
        return [
            pattern
            for pattern in map(_compile_pattern, self.patterns)
            if (pattern.levels == levels or (pattern.is_open and pattern.levels < levels))
            and not (is_special and pattern.template[:1] in (b"+", b"#"))
        ]
