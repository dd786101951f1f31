"""Merges the events of all shards and of their supervisor into one list, ordered by time."""

import asyncio
import math
from typing import Any, Final

from broker_ext.admin.all_shards.paging import (
    expired_bookmark,
    number_among_all,
    oldest_first,
    page_size,
)
from broker_ext.admin.all_shards.shard_set import Result, ShardSet
from broker_ext.admin.arguments import NUMBER_MAX
from broker_ext.admin.overview import WAIT_S_MAX, event_page
from broker_ext.admin.responses import EventPage

POLL_S: Final = 0.25
"""The pause between two polls for new events. Long polling would occupy a request slot on every
shard, even after another shard has returned an event.
"""
OLDEST: Final = NUMBER_MAX
"""The ``after`` that makes a shard begin at its oldest event. The shard has not reached this
number, and therefore assumes that the number is from before a restart.
"""


async def events(shards: ShardSet, given: Result) -> Result:
    """Return a page of events, waiting up to ``wait_s`` if there are none.

    The ``next`` of the page is a bookmark, which stands for the last listed event of each shard.
    Likewise, ``earlier`` stands for the first listed event of each shard.
    """
    page = await _poll(shards, given)
    for _ in range(math.ceil(min(given.get("wait_s", 0), WAIT_S_MAX) / POLL_S)):
        if page["events"]:
            break
        await asyncio.sleep(POLL_S)
        page = await _poll(shards, given)
    return page


def event_among_all(shard: int, event: Result) -> Result:
    """Return an event with its shard, and with a number that is unique among all shards."""
    return event | {"number": number_among_all(shard, event["number"]), "shard": shard}


async def _poll(shards: ShardSet, given: Result) -> Result:
    after, before, limit = given.get("after", 0), given.get("before", 0), page_size(given)
    supervisor = shards.count  # its position follows those of the shards
    known = shards.bookmarks.places_of(after or before) if after or before else None
    if before and known is None:
        raise expired_bookmark("before")
    places = list(known or [0] * (supervisor + 1))

    def arguments(source: int) -> Result:
        if before:
            return given | {"before": places[source]}
        return given | {"after": (places[source] or OLDEST) if after else 0, "wait_s": 0}

    asked = [shards.home(given["client_id"])] if given.get("client_id") else range(shards.count)
    found = await shards.ask_each("events", {shard: arguments(shard) for shard in asked})
    pages = found.results | {supervisor: _own_page(shards, arguments(supervisor))}
    by_source: dict[int, Any] = {source: page["events"] for source, page in pages.items()}
    passed = oldest_first(by_source, "at_ms", limit if after else None)
    listed, bounds = passed[-limit:], [1] * len(places)
    for source, event in passed:
        places[source] = event["number"]
        bounds[source] = event["number"] + 1
    for source, event in reversed(listed):
        bounds[source] = event["number"]
    has_earlier = len(passed) > limit or any(page.get("earlier") for page in pages.values())
    rows = [event_among_all(source, event) for source, event in listed]
    for row in rows:
        if row["shard"] == supervisor:
            del row["shard"]
    number_of = shards.bookmarks.number_of
    return found.marked(
        {
            "events": rows,
            "next": number_of(tuple(places)),
            "earlier": number_of(tuple(bounds)) if has_earlier else 0,
        }
    )


def _own_page(shards: ShardSet, given: Result) -> EventPage:
    """List the supervisor's events, with wall-clock times as the shards report theirs."""
    after, shift_ms = given.get("after", 0), shards.clock.wall_ms() - shards.clock.now_ms()
    found = shards.events.after(after, given.get("client_id", ""), given.get("kind", ""))
    dated = [event._replace(at_ms=event.at_ms + shift_ms) for event in found]
    return event_page(dated, after, given.get("before", 0), page_size(given))
