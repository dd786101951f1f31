"""Operations on delayed messages and silent sources."""

import asyncio
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from broker_ext.admin import timer_responses as responses
from broker_ext.admin.arguments import PAGE_MAX, Unsigned, name_of, number_of
from broker_ext.admin.errors import OperationRefused
from broker_ext.broker import Broker
from broker_ext.metrics.events import text_of
from broker_ext.timers.delayed import PendingMessage
from storage.api import RETAINED

SEARCHED_MAX: Final = 5000
"""The most rows that a search reads without giving the clients a turn."""
TRACED_MAX: Final = 10
"""The most pending messages that a trace lists."""


async def delayed(
    broker: Broker, *, search: str = "", key: str | None = None, after: str = "", limit: int = 100
) -> responses.DelayedPage:
    """List the pending delayed messages, in the order in which they are due.

    search: Only messages whose key or topic contains this text are listed. A page can then be
        short or empty, and still have a next page.
    key: Only the message with exactly this key is listed.
    """
    if key is not None:
        pending = broker.delayed.of_key(key)
        return {"delayed": [] if pending is None else [_delayed_row(pending)], "next": ""}
    text, (due, _, number) = name_of(search), after.partition("/")
    rows, last = _page(
        broker.delayed.pending((number_of(due), number_of(number)) if after else None),
        lambda one: search in one.key or text in one.message.topic,
        limit,
    )
    following = "" if last is None else f"{last.due_ms}/{last.number}"
    return {"delayed": [_delayed_row(one) for one in rows], "next": following}


async def delayed_cancel(
    broker: Broker, *, key: str | None = None, number: Unsigned | None = None
) -> responses.Cancelled:
    """Cancel one delayed message, by its key or by its number. The response follows the commit."""
    if number is not None and key is None:
        return {"cancelled": await broker.publisher.cancel_number(number)}
    if number is not None or key is None:
        raise OperationRefused(400, "give either 'key' or 'number'")
    try:
        return {"cancelled": await broker.publisher.cancel(key)}
    except ValueError as error:
        raise OperationRefused(400, str(error)) from None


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

    search: Only sources that contain this text are listed. A page can then be short or empty, and
        still have a next page.
    """
    if broker.silence is None:
        return {"silent": [], "next": ""}
    text = name_of(search)
    sources, last = _page(
        broker.silence.silent(number_of(after) if after else None),
        lambda one: text in one.name,
        limit,
    )
    rows: list[responses.SilentRow] = [
        {
            "source": text_of(one.name),
            "silent_ms": one.silent_ms,
            "period_s": min(broker.silence.period_ms(one.name), one.quiet_ms) / 1000,
            "quiet_s": one.quiet_ms / 1000,
        }
        for one in sources
    ]
    return {"silent": rows, "next": "" if last is None else str(last.row)}


def _page[Item](
    items: Iterator[Item], is_wanted: Callable[[Item], bool], limit: int
) -> tuple[list[Item], Item | None]:
    """Return the first wanted items and, if more may follow, the last item that was read."""
    limit = min(max(limit, 1), PAGE_MAX)
    found: list[Item] = []
    last = None
    for searched, item in enumerate(items):
        if searched == SEARCHED_MAX or (len(found) == limit and is_wanted(item)):
            return found, last
        if is_wanted(item):
            found.append(item)
        last = item
    return found, None
