"""Ids and page tokens that are valid across all shards.

Each shard numbers its events, outbox messages and audit records from 1, so the supervisor adds a
base per shard to make the numbers unique. To continue a merged list, the supervisor needs a
position in each shard's list. A text token joins the shards' tokens with commas. A numeric token is
a *bookmark*, for which the supervisor remembers the positions.
"""

import heapq
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, Final

from broker_ext.admin.arguments import PAGE_MAX
from broker_ext.admin.errors import OperationRefused
from broker_ext.config.shards import SHARDS_MAX

NUMBERS_PER_SHARD: Final = 10**13
"""Enough for 10,000 ids a second over 30 years, while every id stays exact in JavaScript."""
BOOKMARKS_MAX: Final = 10_000
FIRST_BOOKMARK: Final = SHARDS_MAX * NUMBERS_PER_SHARD
"""Bookmarks are larger than all ids, so that an id is never mistaken for a bookmark."""

type Places = tuple[int, ...]
"""For each shard, the number of the row at which a list continues, or 0."""


def number_among_all(shard: int, number: int) -> int:
    """Convert a shard's own number to a number that is unique among all shards.

    0 means "none" and stays 0. Shard 0 keeps its numbers, because webhook receivers know them.
    """
    return number and shard * NUMBERS_PER_SHARD + number


def shard_and_number(number: int) -> tuple[int, int]:
    """Split a result of ``number_among_all`` into the shard and the shard's own number."""
    return divmod(number, NUMBERS_PER_SHARD)


def page_size(arguments: Mapping[str, Any]) -> int:
    """Return the number of rows that a request asks for."""
    return min(max(int(arguments.get("limit", 100)), 1), PAGE_MAX)


def bad_token() -> OperationRefused:
    """Return the error for an ``after`` that is not a valid page token."""
    return OperationRefused(400, "'after' must be the 'next' of the previous page")


def expired_bookmark(argument: str) -> OperationRefused:
    """Return the error for an argument whose bookmark is unknown."""
    return OperationRefused(
        410, f"{argument!r} has expired, or is from before a restart; request the first page again"
    )


def tokens_of(after: str, count: int, first: str = "") -> list[str]:
    """Split ``after`` into one page token per shard. Raises OperationRefused.

    first: The token of a shard's first page.
    """
    tokens = after.split(",") if after else [first] * count
    if len(tokens) != count:
        raise bad_token()
    return tokens


def oldest_first(
    rows: Mapping[int, Sequence[dict[str, Any]]],
    time: str,
    limit: int | None = None,
    *,
    reverse: bool = False,
) -> list[tuple[int, dict[str, Any]]]:
    """Merge the shards' rows by time into (shard, row) pairs, keeping each shard's order.

    time: The key of a row's time.
    reverse: The shards' rows and the result have the newest first.
    """
    lists = [[(shard, row) for row in own] for shard, own in rows.items()]
    merged = heapq.merge(*lists, key=lambda placed: placed[1][time], reverse=reverse)
    return list(islice(merged, limit))


class Bookmarks:
    """Maps the list positions of all shards to one number, for lists whose ``next`` is a number.

    Beyond BOOKMARKS_MAX, the least recently issued bookmark is forgotten.

    now_ms: The start time. Numbering begins there, so that a bookmark from before a restart is not
        mistaken for a new bookmark.
    """

    def __init__(self, now_ms: int) -> None:
        self._last = FIRST_BOOKMARK + now_ms
        self._places: dict[int, Places] = {}
        self._numbers: dict[Places, int] = {}

    def number_of(self, places: Places) -> int:
        """Return the bookmark for these positions, creating the bookmark if needed."""
        number = self._numbers.pop(places, None)
        if number is None:
            number = self._last = self._last + 1
        self._numbers[places], self._places[number] = number, places
        if len(self._numbers) > BOOKMARKS_MAX:
            del self._places[self._numbers.pop(next(iter(self._numbers)))]
        return number

    def places_of(self, number: int) -> Places | None:
        """Return the positions of a bookmark, or None if the bookmark is unknown.

        Raises OperationRefused if the number cannot be a bookmark.
        """
        if number < FIRST_BOOKMARK:
            raise bad_token()
        return self._places.get(number)
