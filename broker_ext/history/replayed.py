"""The ranges of the history that replays have passed to a handler. This module does no I/O."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from storage.topics.filters import covers, matches

RANGES_MAX: Final = 100
"""How many separate ranges are kept for a handler. The least recent range is forgotten first."""


class ReplayedRange(NamedTuple):
    """A handler has been passed the messages of these filters between two offsets."""

    after: int
    through: int
    filters: tuple[bytes, ...] = ()

    def includes(self, after: int, through: int, filters: Iterable[bytes]) -> bool:
        """Return whether this range has all messages of some filters between two offsets."""
        has_topics = all(any(covers(own, name) for own in self.filters) for name in filters)
        return has_topics and self.after <= after and through <= self.through

    def has(self, offset: int, topic: bytes) -> bool:
        """Return whether this range has a message."""
        is_within = self.after < offset <= self.through
        return is_within and any(matches(name, topic) for name in self.filters)


def with_range(ranges: Iterable[ReplayedRange], new: ReplayedRange) -> list[ReplayedRange]:
    """Return the ranges with a new range at the end, which absorbs the ranges that it touches."""
    separate = []
    for old in ranges:
        if old.filters == new.filters and old.after <= new.through and new.after <= old.through:
            after, through = min(old.after, new.after), max(old.through, new.through)
            new = ReplayedRange(after, through, new.filters)
        else:
            separate.append(old)
    return [*separate, new][-RANGES_MAX:]
