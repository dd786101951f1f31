"""Operations on delayed messages and silent sources."""

import asyncio
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from broker_ext.admin import timer_responses as responses
from broker_ext.admin.arguments import PAGE_MAX, Unsigned, name_of, number_of
from broker_ext.admin.errors import OperationRefused
from broker_ext.broker import Broker
from broker_ext.metrics.events import text_of
from broker_ext.timers.delayed import PendingMessage
from broker_ext.timers.silent_sources import SilentSource
from storage.api import RETAINED

SEARCHED_MAX: Final = 5000
"""The most rows that a search reads without giving the clients a turn."""
TRACED_MAX: Final = 10
"""The most pending messages that a trace lists."""
EXACT_MARK: Final = "="
"""Begins the ``next`` of a page that ends in the first pass of a search."""


class _Listed[Item](NamedTuple):
    """An item of a list, with the ``after`` that continues from it and the names to search."""

    item: Item
    place: str
    names: tuple[str, ...]

    def has(self, text: str) -> bool:
        return any(text in name.casefold() for name in self.names)

    def has_levels(self, text: str) -> bool:
        return any(f"/{text}/" in f"/{name.casefold()}/" for name in self.names)


type _Following[Item] = Callable[[str], Iterator[_Listed[Item]]]
"""Yields the items after a place, or all items for ""."""


async def delayed(
    broker: Broker, *, search: str = "", key: str | None = None, after: str = "", limit: int = 100
) -> responses.DelayedPage:
    """List the pending delayed messages, in the order in which they are due.

    search: Only messages whose key or topic contains this text, in any case, are listed. Those
        come first in which it is the key or whole topic levels. A page can then be short or empty,
        and still have a next page.
    key: Only the message with exactly this key is listed.
    """
    if key is not None:
        pending = broker.delayed.of_key(key)
        return {"delayed": [] if pending is None else [_delayed_row(pending)], "next": ""}

    def following(place: str) -> Iterator[_Listed[PendingMessage]]:
        due, _, number = place.partition("/")
        for one in broker.delayed.pending((number_of(due), number_of(number)) if place else None):
            yield _Listed(one, f"{one.due_ms}/{one.number}", (one.key, one.message.topic.decode()))

    rows, last = _page(following, search, after, limit)
    return {"delayed": [_delayed_row(one) for one in rows], "next": last}


async def delayed_cancel(
    broker: Broker,
    *,
    key: str | None = None,
    number: Unsigned | None = None,
    due_ms: Unsigned | None = None,
) -> responses.Cancelled:
    """Cancel one delayed message, by its key or by its number. The response follows the commit.

    due_ms: With `number`, the message must also have this time. A restart can reuse a number.
    """
    if number is not None and key is None:
        if due_ms is not None and pending_at(broker, due_ms, number) is None:
            return {"cancelled": False}
        return {"cancelled": await broker.publisher.cancel_number(number)}
    if number is not None or key is None or due_ms is not None:
        raise OperationRefused(
            400, "give either 'key' or 'number', and 'due_ms' only with 'number'"
        )
    try:
        return {"cancelled": await broker.publisher.cancel(key)}
    except ValueError as error:
        raise OperationRefused(400, str(error)) from None


def pending_at(broker: Broker, due_ms: int, number: int) -> PendingMessage | None:
    """Return the message of a row of `delayed`, if that message is still pending."""
    found = next(broker.delayed.pending((due_ms, number - 1)), None)
    return found if found and (found.due_ms, found.number) == (due_ms, number) else None


async def pending_of_topic(broker: Broker, topic: bytes) -> responses.TracedDelays | None:
    """Return the pending messages of a topic for ``trace``, or None if there are none."""
    first: list[PendingMessage] = []
    count, after = 0, None
    while searched := list(islice(broker.delayed.pending(after), SEARCHED_MAX)):
        found = [one for one in searched if one.message.topic == topic]
        first += found[: TRACED_MAX - len(first)]
        count, after = count + len(found), (searched[-1].due_ms, searched[-1].number)
        await asyncio.sleep(0)
    return {"count": count, "first": [_delayed_row(one) for one in first]} if count else None


def _delayed_row(pending: PendingMessage) -> responses.DelayedRow:
    message = pending.message
    return {
        "number": pending.number,
        "key": pending.key,
        "topic": text_of(message.topic),
        "due_ms": pending.due_ms,
        "expires_ms": pending.due_ms + round(pending.expiry_s * 1000) if pending.expiry_s else 0,
        "qos": message.qos,
        "retain": message.flags == RETAINED,
        "payload_bytes": len(message.payload),
    }


async def silent(
    broker: Broker, *, search: str = "", after: str = "", limit: int = 100
) -> responses.SilentPage:
    """List the silent sources, the most recent silence first. Without `silence`, there are none.

    search: Only sources that contain this text, in any case, are listed. Those come first in which
        it is whole topic levels. A page can then be short or empty, and still have a next page.
    """
    if (silence := broker.silence) is None:
        return {"silent": [], "next": ""}

    def following(place: str) -> Iterator[_Listed[SilentSource]]:
        for one in silence.silent(number_of(place) if place else None):
            yield _Listed(one, str(one.row), (one.name.decode(),))

    sources, last = _page(following, search, after, limit)
    rows: list[responses.SilentRow] = [
        {
            "source": text_of(one.name),
            "silent_ms": one.silent_ms,
            "period_s": min(silence.period_ms(one.name), one.quiet_ms) / 1000,
            "quiet_s": one.quiet_ms / 1000,
        }
        for one in sources
    ]
    return {"silent": rows, "next": last}


def _page[Item](
    following: _Following[Item], search: str, after: str, limit: int
) -> tuple[list[Item], str]:
    """Return the first wanted items and, if more may follow, the place of the last one read."""
    name_of(search)  # refuses text that is not Unicode
    limit = min(max(limit, 1), PAGE_MAX)
    found: list[Item] = []
    last = ""
    for searched, (item, place) in enumerate(_searched(following, search.casefold(), after)):
        if searched == SEARCHED_MAX or (len(found) == limit and item is not None):
            return found, last
        if item is not None:
            found.append(item)
        last = place
    return found, ""


def _searched[Item](
    following: _Following[Item], text: str, after: str
) -> Iterator[tuple[Item | None, str]]:
    """Yield each item that is read, or None if it is unwanted, with the place to continue from.

    A first pass finds the names in which the text is whole levels, and a second pass the others.
    """
    if text and (not after or after.startswith(EXACT_MARK)):
        for one in following(after.removeprefix(EXACT_MARK)):
            yield one.item if one.has_levels(text) else None, EXACT_MARK + one.place
        after = ""
    for one in following(after):
        is_wanted = not text or (one.has(text) and not one.has_levels(text))
        yield one.item if is_wanted else None, one.place
