"""The events of all shards, in the order of their times."""

from __future__ import annotations

import asyncio
import math
from typing import Final

from broker_ext.admin.all_shards.paging import number_among_all, oldest_first, page_size
from broker_ext.admin.all_shards.shard_set import Result, ShardSet
from broker_ext.admin.arguments import NUMBER_MAX
from broker_ext.admin.overview import WAIT_S_MAX

LOOK_S: Final = 0.25
"""The pause between two looks for a new event. A request that waited on each shard would keep its
turn there, also after another shard has answered."""
OLDEST: Final = NUMBER_MAX
"""A shard takes this ``after`` for one of an earlier process, and begins at its oldest event."""


async def events(shards: ShardSet, given: Result) -> Result:
    """Merge the events. The ``next`` of a page is a bookmark."""
    page = await _look(shards, given)
    for _ in range(math.ceil(min(given.get("wait_s", 0), WAIT_S_MAX) / LOOK_S)):
        if page["events"]:
            break
        await asyncio.sleep(LOOK_S)
        page = await _look(shards, given)
    return page


def event_among_all(shard: int, event: Result) -> Result:
    """Return a shard's event as operators see it."""
    return event | {"number": number_among_all(shard, event["number"]), "shard": shard}


async def _look(shards: ShardSet, given: Result) -> Result:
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
