"""Operations on sessions in a sharded broker.

A request for one client goes to that client's shard. Lists and counts are merged from all shards.
``broker_ext.admin.session_list`` explains the order and the page tokens of the session list.
"""

import heapq
import math
from collections import Counter
from collections.abc import Iterator
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple

from broker_ext.admin.all_shards.events import event_among_all
from broker_ext.admin.all_shards.overview import total
from broker_ext.admin.all_shards.paging import bad_token, page_size, tokens_of
from broker_ext.admin.all_shards.shard_set import Result, ShardSet
from broker_ext.admin.arguments import number_of
from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.problems import heaviest
from broker_ext.admin.session_list import ONLINE, STORED, URGENT
from broker_ext.metrics.problem_kinds import ProblemKind

_PARTS: Final = (URGENT, STORED, ONLINE)
_KINDS: Final = tuple(ProblemKind)


class _Place(NamedTuple):
    """A position in one shard's session list.

    key: The sort key for merging the lists of all shards.
    after: The page token with which the shard continues after this position.
    row: The session, or None at the end of the shard's page. The merge must stop there, because the
        shard's next session is unknown.
    """

    key: tuple[Any, ...]
    shard: int
    after: str
    row: Result | None


async def sessions(shards: ShardSet, given: Result) -> Result:
    """Merge the shards' session lists into the order that a single broker uses.

    Within the urgent sessions, a page token contains a token for each shard. The remaining sessions
    are sorted by client id, so the same token is valid for all shards.
    """
    after, limit = given.get("after", ""), page_size(given)
    is_urgent = after[:1] in {"", URGENT}
    tokens = tokens_of(after, shards.count, URGENT) if is_urgent else [after] * shards.count
    pages = await shards.ask_each(
        "placed_sessions", {shard: given | {"after": token} for shard, token in enumerate(tokens)}
    )
    lists = [_places(shard, page) for shard, page in pages.results.items()]
    rows: list[Result] = []
    following = ""
    for place in heapq.merge(*lists, key=attrgetter("key")):
        if len(rows) == limit:
            break
        tokens[place.shard] = place.after
        following = ",".join(tokens) if place.after.startswith(URGENT) else place.after
        if place.row is None:
            break
        rows.append(place.row | {"shard": place.shard})
    else:
        following = ""
    return pages.marked({"sessions": rows, "next": following})


def _places(shard: int, page: Result) -> Iterator[_Place]:
    urgency = [0, -math.inf]
    for placed in page["sessions"]:
        urgency = placed["urgency"] or urgency
        yield _Place(_key(placed["after"], urgency), shard, placed["after"], placed["row"])
    if page["next"]:
        yield _Place(_key(page["next"], urgency), shard, page["next"], None)


def _key(token: str, urgency: list[float]) -> tuple[Any, ...]:
    return _PARTS.index(token[0]), urgency if token[0] == URGENT else token[1:]


async def session(shards: ShardSet, given: Result) -> Result:
    """Get one session from the client's shard."""
    shard = shards.home(given["client_id"])
    row: Result = await shards.ask(shard, "session", given)
    events = [event_among_all(shard, event) for event in row["events"]]
    return row | {"events": events, "shard": shard}


async def kick(shards: ShardSet, given: Result) -> Any:
    """Have the client's shard disconnect the client."""
    return await shards.ask(shards.home(given["client_id"]), "kick", given)


async def gap_dismiss(shards: ShardSet, given: Result) -> Any:
    """Have the handler's shard end the report."""
    return await shards.ask(shards.home(given["client_id"]), "gap_dismiss", given)


async def _change(name: str, shards: ShardSet, given: Result) -> Any:
    """Apply ``forget`` or ``assign`` to one session, or to one page of a shard's sessions.

    The shards are processed one after another, so a page token has the form SHARD:TOKEN.
    """
    if given.get("client_id") is not None:
        return await shards.ask(shards.home(given["client_id"]), name, given)
    number, colon, after = (given.get("after") or "0:").partition(":")
    shard = number_of(number)
    if not colon or shard >= shards.count:
        raise bad_token()
    page = await shards.ask(shard, name, given | {"after": after or None})
    if page["next"] is not None:
        return page | {"next": f"{shard}:{page['next']}"}
    return page | {"next": f"{shard + 1}:" if shard + 1 < shards.count else None}


async def forget(shards: ShardSet, given: Result) -> Any:
    """Delete sessions, and add what the other shards have of the sessions' groups."""
    page = await _change("forget", shards, given)
    if "groups" not in page:
        return page
    groups = {row["name"]: row for row in page["groups"]}
    own = shards.home(page["sessions"][0]["client_id"])
    others = {shard: {"names": list(groups)} for shard in range(shards.count) if shard != own}
    found = await shards.gather("group_backlogs", others)
    for shard, rows in found.results.items():
        if isinstance(rows, OperationRefused):  # during an upgrade, a shard may lack the operation
            found.missing[shard] = str(rows)
            continue
        for row in rows:
            groups[row["name"]] = total([groups[row["name"]], row])
    return found.marked(page | {"groups": list(groups.values())})


assign: Final = partial(_change, "assign")


async def session_counts(shards: ShardSet, given: Result) -> Result:
    """Sum the session counts, and report the time of the oldest count."""
    counts = await shards.ask_all("session_counts", given)
    return counts.marked(
        {
            **{key: sum(counts.each(key)) for key in ("online", "clean", "offline")},
            "counted_ms": min(counts.each("counted_ms")),
            "is_counting": any(counts.each("is_counting")),
        }
    )


async def problems(shards: ShardSet, given: Result) -> Any:
    """Merge the client problems of all shards.

    As on a single broker, the page is filled round-robin by kind, so that a frequent kind of
    problem hides no other kind.
    """
    if given.get("client_id"):  # clients with an empty id can be on any shard
        return await shards.ask(shards.home(given["client_id"]), "problems", given)
    reports, limit = await shards.ask_all("problems", given), page_size(given)
    rows = [row for own in reports.each("problems") for row in own]
    turns: Counter[str] = Counter()
    places: list[tuple[int, int, Result]] = []
    for row in sorted(rows, key=lambda row: (-row["times"], row["client_id"])):
        places.append((turns[row["kind"]], _KINDS.index(row["kind"]), row))
        turns[row["kind"]] += 1
    chosen = sorted(sorted(places)[:limit], key=lambda place: place[1])
    # during an upgrade, an older shard may know fewer kinds
    counts = {
        kind.value: sum(own.get(kind, 0) for own in reports.each("counts")) for kind in _KINDS
    }
    return reports.marked(
        {
            "counts": counts,
            "problems": [row for _, _, row in chosen],
            "more": sum(counts.values()) > limit,
            "publishers": heaviest([row for own in reports.each("publishers") for row in own]),
            "publishers_since_ms": min(reports.each("publishers_since_ms")),
            "followers": [row for own in reports.each("followers") for row in own],
        }
    )
