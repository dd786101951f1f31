"""Numbers and page tokens that hold for all shards.

Each shard counts its events, outbox messages and audit records from 1, and has its own place in a
list that is read in pages.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, Final, TypeAlias

from broker_ext.admin.arguments import PAGE_MAX
from broker_ext.admin.errors import OperationRefused
from broker_ext.config.shards import SHARDS_MAX

NUMBERS_PER_SHARD: Final = 10**13
"""Enough for 10,000 a second over 30 years, and all shards' numbers are exact in JavaScript."""
BOOKMARKS_MAX: Final = 10_000
FIRST_BOOKMARK: Final = SHARDS_MAX * NUMBERS_PER_SHARD
"""Bookmarks are above all other numbers, so that a number is never taken for one."""

Places: TypeAlias = tuple[int, ...]
"""For each shard, the number of its last row that was listed, or 0."""


def number_among_all(shard: int, number: int) -> int:
    """Return a shard's number as operators see it. 0 stays "none", and shard 0 keeps its numbers,
    which the receivers of webhooks know."""
    return number and shard * NUMBERS_PER_SHARD + number


def shard_and_number(number: int) -> tuple[int, int]:
    """Undo ``number_among_all``."""
    return divmod(number, NUMBERS_PER_SHARD)


def page_size(arguments: Mapping[str, Any]) -> int:
    """Return the number of rows that a request asks for."""
    return min(max(int(arguments.get("limit", 100)), 1), PAGE_MAX)


def bad_token() -> OperationRefused:
    """Return the refusal of an ``after`` that no page has returned."""
    return OperationRefused(400, "'after' must be the 'next' of the previous page")


def tokens_of(after: str, count: int, first: str = "") -> list[str]:
    """Return the page token of each shard, which ``after`` lists. Raises OperationRefused.

    first: The token of a shard's first page.
    """
    tokens = after.split(",") if after else [first] * count
    if len(tokens) != count:
        raise bad_token()
    return tokens


def oldest_first(
    rows: Mapping[int, Sequence[dict[str, Any]]], time: str, limit: int | None = None
) -> list[tuple[int, dict[str, Any]]]:
    """Merge the rows of shards, and keep the order of each. Returns each row with its shard.

    time: The key of a row's time.
    """
    lists = [[(shard, row) for row in own] for shard, own in rows.items()]
    return list(islice(heapq.merge(*lists, key=lambda placed: placed[1][time]), limit))


class Bookmarks:
    """Names the places of all shards with one number, for lists whose ``next`` is a number.

    The least recently used are forgotten.

    now_ms: The time of the start. It keeps the bookmarks of an earlier process unknown.
    """

    def __init__(self, now_ms: int) -> None:
        self._last = FIRST_BOOKMARK + now_ms
        self._places: dict[int, Places] = {}
        self._numbers: dict[Places, int] = {}

    def number_of(self, places: Places) -> int:
        """Return the bookmark of some places."""
        number = self._numbers.pop(places, None)
        if number is None:
            number = self._last = self._last + 1
        self._numbers[places], self._places[number] = number, places
        if len(self._numbers) > BOOKMARKS_MAX:
            del self._places[self._numbers.pop(next(iter(self._numbers)))]
        return number

    def places_of(self, number: int) -> Places | None:
        """Return the places of a bookmark, None = it is forgotten. Raises OperationRefused."""
        if number < FIRST_BOOKMARK:
            raise bad_token()
        return self._places.get(number)
