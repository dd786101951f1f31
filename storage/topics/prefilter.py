"""Finds the few topics among many that may match a reader's filters, by substring search.

Matching one topic in Python takes as long as searching a thousand for a literal part of a filter.
So a device pays next to nothing for the topics of other devices.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from storage.topics.filters import unshared

FILTERS_MAX: Final = 256
"""With more filters, matching each topic is cheaper."""
HITS_MAX: Final = 64
"""A literal that occurs more often in one text is not selective."""


def text_of(topics: Iterable[bytes]) -> bytes:
    """Join topics for ``Prefilter.sift``. No topic contains NUL [MQTT-4.7.3-2]."""
    return b"\0%b\0" % b"\0".join(topics)


def _alternatives(topic_filter: bytes) -> Iterator[list[bytes]]:
    """Yield lists of literals. The text of a matching topic contains all of one list."""
    text = b"\0" + unshared(topic_filter)
    if text.endswith(b"/#"):  # it matches its parent, too
        yield (text[:-2] + b"\0").split(b"+")
    yield (text[:-1] if text.endswith(b"#") else text + b"\0").split(b"+")


class Prefilter:
    """The literal parts of some filters. Without filters it lets everything through."""

    __slots__ = ("_alternatives",)

    def __init__(self, filters: Collection[bytes]) -> None:
        self._alternatives = [
            sorted(literals, key=len, reverse=True)
            for topic_filter in (filters if len(filters) <= FILTERS_MAX else ())
            for literals in _alternatives(topic_filter)
        ]

    def excludes(self, packed: bytes) -> bool:
        """Return whether no topic in ``packed`` can match, whatever stands between the topics."""
        return bool(self._alternatives) and not any(
            all(literal.strip(b"\0") in packed for literal in literals)
            for literals in self._alternatives
        )

    def sift(self, text: bytes) -> set[bytes] | None:
        """Return the topics in a ``text_of`` that may match, or None if the search cannot narrow
        them down."""
        if not self._alternatives:
            return None
        found: set[bytes] = set()
        for literals in self._alternatives:
            for literal in literals:
                if literal != b"\0" and (hits := text.count(literal)) <= HITS_MAX:
                    break
            else:
                return None
            at = -1
            for _ in range(hits):
                at = text.find(literal, at + 1)
                if at < 0:
                    break
                end = text.index(b"\0", at + 1)
                found.add(text[text.rindex(b"\0", 0, at + 1) + 1 : end])
                at = end - 1
        found.discard(b"")  # between two texts
        return found
