"""Merges the counters, history sizes, losses and shared subscriptions of all shards."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from operator import itemgetter
from typing import Any, Final

from broker_ext.admin.all_shards.paging import page_size
from broker_ext.admin.all_shards.shard_set import Result, ShardSet
from broker_ext.admin.loss_list import LossCandidate, listed


def _earliest(times: Sequence[int]) -> int:
    return min(filter(None, times), default=0)


NOT_SUMMED: Final[dict[str, Callable[[Sequence[Any]], Any]]] = {
    # every shard has all retained messages
    "retained": max,
    "refused_retained": max,
    "retained_full": max,
    "writing": all,
    "commit_hangs_s": max,
    "age_max_s": max,
    "full_ms": _earliest,
    "next_due_ms": _earliest,
    "trouble_since_ms": _earliest,
    "oldest_ms": max,
    "last_done_ms": max,
    "newest_dead_ms": max,
    "lag": max,
}
"""The function that combines the shards' values, for each key that must not be summed."""


def total(results: Sequence[Mapping[str, Any]]) -> Result:
    """Merge mappings key by key.

    Numbers are summed unless NOT_SUMMED lists their key. Among strings, the first non-empty string
    wins.
    """
    by_key: defaultdict[str, list[Any]] = defaultdict(list)
    for result in results:
        for key, value in result.items():
            by_key[key].append(value)
    return {key: _one_value(key, values) for key, values in by_key.items()}


def _one_value(key: str, values: list[Any]) -> Any:
    if isinstance(values[0], dict):
        return total(values)
    if isinstance(values[0], str):
        return next(filter(None, values), "")
    return NOT_SUMMED.get(key, any if isinstance(values[0], bool) else sum)(values)


def _position(of_shard_0: Mapping[str, Any] | None) -> Result:
    """Return the generation and the offsets of shard 0, whose history followers read."""
    unknown = {"generation": "", "head": 0, "floor": 0}
    return {key: (of_shard_0 or unknown)[key] for key in unknown}


async def figures(shards: ShardSet, given: Result) -> Result:
    """Sum the counters."""
    found = await shards.ask_all("figures", given)
    merged = total(list(found.results.values()))
    merged["history"] |= _position(found.results.get(0, {}).get("history"))
    return found.marked(merged)


async def history(shards: ShardSet, given: Result) -> Result:
    """Sum the sizes and limits of the histories. ``full_ms`` is the earliest of any shard."""
    found = await shards.ask_all("history", given)
    return found.marked(total(list(found.results.values())) | _position(found.results.get(0)))


async def hour(shards: ShardSet, given: Result) -> Result:
    """Sum the samples, aligned at the newest, because a restarted shard has fewer samples."""
    found = await shards.ask_all("hour", given)
    longest = max(found.results.values(), key=lambda columns: len(columns["at_ms"]))
    merged = {
        name: [
            sum(column[-back] for column in found.each(name) if len(column) >= back)
            for back in range(len(longest["at_ms"]), 0, -1)
        ]
        for name in longest
        if name != "at_ms"
    }
    return found.marked({"at_ms": longest["at_ms"], **merged})


async def groups(shards: ShardSet, given: Result) -> Result:
    """Merge the groups by name. The lag of a group is that of its slowest shard."""
    pages, limit = await shards.ask_all("groups", given), page_size(given)
    by_name: defaultdict[str, list[Result]] = defaultdict(list)
    for rows in pages.each("groups"):
        for row in rows:
            by_name[row["name"]].append(row)
    names = sorted(by_name)[:limit]
    has_more = len(by_name) > limit or any(pages.each("next"))
    merged = [total(by_name[name]) for name in names]
    return pages.marked({"groups": merged, "next": names[-1] if has_more else ""})


async def losses(shards: ShardSet, given: Result) -> Result:
    """Merge the loss reports. Each category names its top subscriber, and counts the rest."""
    reports = await shards.ask_all("losses", given)
    largest = max(reports.results.values(), key=itemgetter("largest_bytes"))
    recent = [row for rows in reports.each("recent") for row in rows]
    certain = [one for one in reports.each("last") if one["client_id"] and one["is_certain"]]
    return reports.marked(
        {
            "last": _first(certain or reports.each("last"), lambda one: -one["at_ms"]),
            "next": _first(reports.each("next"), itemgetter("at_ms")),
            "near_limit": _first(
                reports.each("near_limit"), lambda one: -one["used"] / one["maximum"]
            ),
            "largest": largest["largest"],
            "largest_bytes": largest["largest_bytes"],
            "counted_ms": min(reports.each("counted_ms")),
            "recent": listed(map(LossCandidate.of_row, recent)),
            "parked": [row for rows in reports.each("parked") for row in rows],
            "full_queues": sum(reports.each("full_queues")),
            "dropped": total(reports.each("dropped")),
        }
    )


def _first(reported: Sequence[Result | None], rank: Callable[[Result], float]) -> Any:
    """Return the subscriber with the lowest ``rank`` among those that the shards report.

    The remaining subscribers of all shards are counted in ``others``.
    """
    named = [one for one in reported if one and one["client_id"]]
    if not named:
        return reported[0]
    return min(named, key=rank) | {"others": sum(one["others"] + 1 for one in named) - 1}
