"""Merges the events of all shards into one list, ordered by time."""

from __future__ import annotations

import asyncio
import math
from typing import Final

from broker_ext.admin.all_shards.paging import number_among_all, oldest_first, page_size
from broker_ext.admin.all_shards.shard_set import Result, ShardSet
from broker_ext.admin.arguments import NUMBER_MAX
from broker_ext.admin.overview import WAIT_S_MAX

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
    after, limit = given.get("after", 0), page_size(given)
    places = list((after and shards.bookmarks.places_of(after)) or [0] * shards.count)
    asked = [shards.home(given["client_id"])] if given.get("client_id") else range(shards.count)
    pages = await shards.ask_each(
        "events",
        {
            shard: given | {"after": (places[shard] or OLDEST) if after else 0, "wait_s": 0}
            for shard in asked
        },
    )
    by_shard = {shard: page["events"] for shard, page in pages.results.items()}
    passed = oldest_first(by_shard, "at_ms", limit if after else None)
    for shard, event in passed:
        places[shard] = event["number"]
    return pages.marked(
        {
            "events": [event_among_all(shard, event) for shard, event in passed[-limit:]],
            "next": shards.bookmarks.number_of(tuple(places)),
        }
    )
