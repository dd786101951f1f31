"""Operations on the shards themselves: their state, their nodes in a cluster, and their keys."""

from collections.abc import Sequence
from typing import Any, Final

from broker_ext.admin.all_shards.shard_set import Result, ShardSet
from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.shards import ShardReport, ShardRow, SharedLogRow

NO_LOG: Final[SharedLogRow] = {"bytes": 0, "bytes_max": 0, "trouble": "no shard answers"}
REKEY_STATES: Final = ("running", "failed", "idle", "done")
"""The overall state of re-encryption is the first of these states that any shard reports."""


async def shard_report(shards: ShardSet) -> ShardReport:
    """Report the state of each shard and of the shared log.

    An unreachable shard is described by another shard, which knows its heartbeats.
    """
    found = await shards.gather("shards", {shard: {} for shard in range(shards.count)})
    reports: dict[int, ShardReport] = {}
    for shard, result in found.results.items():
        if isinstance(result, OperationRefused):
            found.missing[shard] = str(result)
        else:
            reports[shard] = result
    any_report = next(iter(reports.values()), None)
    rows: list[ShardRow] = []
    for shard in range(shards.count):
        report = reports.get(shard, any_report)
        row = _unknown(shard) if report is None else report["shards"][shard]
        row["trouble"] = found.missing.get(shard, "")
        if row["trouble"] and row["state"] == "up":  # the others miss its heartbeats only later
            row["state"] = "down"
        rows.append(row)
    logs = [report["log"] for report in reports.values()]
    worst = max(logs, key=lambda log: (bool(log["trouble"]), log["bytes"]), default=NO_LOG)
    return {"shards": rows, "log": worst}


def _unknown(shard: int) -> ShardRow:
    return {
        "number": shard,
        "state": "down",
        "connections": 0,
        "load": 0,
        "lag": 0,
        "lag_s": 0,
        "pins_log": False,
        "node": "",
        "trouble": "",
    }


async def shard_states(shards: ShardSet, _: Result) -> ShardReport:
    """Implement the operation ``shards``, which succeeds even if no shard answers."""
    return await shard_report(shards)


async def about(shards: ShardSet, given: Result) -> Any:
    """Return the version and uptime of the oldest shard, since others may have restarted."""
    found = await shards.ask_all("about", given)
    return max(found.results.values(), key=lambda one: one["uptime_s"])


async def cluster(shards: ShardSet, given: Result) -> Any:
    """List the cluster nodes of all shards, or of the shard that the request names."""
    if (only := given.get("shard")) is not None:
        return await shards.ask(only, "cluster", {})
    found = await shards.ask_all("cluster", {})
    owners = found.each("owner")
    return found.marked(
        {
            "node": found.each("node")[0],
            "owner": ", ".join(sorted(set(owners))) if all(owners) and not found.missing else "",
            "nodes": [
                node | {"shard": shard}
                for shard, status in found.results.items()
                for node in status["nodes"]
            ],
            "servers": _worst_servers(found.each("servers")),
        }
    )


def _worst_servers(lists: Sequence[list[Result]]) -> list[Result]:
    """Return each NATS server with its worst state: every shard has a stream of its own."""
    order = ("away", "behind", "current", "leader")
    by_name: dict[str, Result] = {}
    servers = [server for servers in lists for server in servers]
    for server in sorted(servers, key=lambda server: order.index(server["state"])):
        by_name.setdefault(server["name"], server)
    return [by_name[name] for name in sorted(by_name)]


async def cluster_move(shards: ShardSet, given: Result) -> Any:
    """Move the sessions of one shard to another node."""
    if (shard := given.get("shard")) is None:
        raise OperationRefused(400, "each shard has its own owner: name the shard, too")
    arguments = {key: value for key, value in given.items() if key != "shard"}
    return await shards.ask(shard, "cluster_move", arguments)


async def rekey(name: str, shards: ShardSet, given: Result) -> Result:
    """Carry out ``rekey`` or ``rekey_progress`` on every shard.

    The operation fails if any shard is unreachable, because "done" lets the operator delete the old
    keys.
    """
    found = await shards.ask_all(name, given)
    found.require_all()
    return rekey_total(list(found.results.values()))


def rekey_total(progress: Sequence[Result]) -> Result:
    """Return the progress of the slowest shard, with the row counts and keys of all shards."""
    slowest = min(progress, key=lambda one: (REKEY_STATES.index(one["state"]), one["through"]))
    return {
        **slowest,
        **{
            key: sum(one[key] for one in progress) for key in ("looked_at", "written", "unreadable")
        },
        "key_ids": list(dict.fromkeys(key_id for one in progress for key_id in one["key_ids"])),
        "waits_because": next(filter(None, (one["waits_because"] for one in progress)), ""),
    }
