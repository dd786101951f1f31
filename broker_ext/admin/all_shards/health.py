"""The health checks of a sharded broker.

The result has each shard's own checks, a check that all shards are up, and a check of the shared
log.
"""

import asyncio
import json
from collections.abc import Sequence
from typing import Any, Final

from broker_ext.admin.all_shards.link import SocketLink, Unreachable
from broker_ext.admin.all_shards.processes import shard_report
from broker_ext.admin.all_shards.shard_set import ShardSet
from broker_ext.admin.health import Check
from broker_ext.admin.shards import ShardReport, ShardRow
from broker_ext.retention.urgent_sessions import NEAR

NO_CHECKS: Final = Check("process", "failing", "its health checks do not answer").as_json()


class HealthOfShards:
    """The ``Readiness`` of a sharded broker, which is ready if every shard serves its clients.

    links: The link to each shard in ``shards``.
    """

    def __init__(self, shards: ShardSet, links: Sequence[SocketLink]) -> None:
        self._shards = shards
        self._links = links

    async def ready(self, *, names_clients: bool = False) -> tuple[bool, dict[str, Any]]:
        del names_clients  # only the check of commands names clients, and shards refuse commands
        report, own = await asyncio.gather(
            shard_report(self._shards), asyncio.gather(*map(_checks_of, self._links))
        )
        checks = merged_checks(report, own)
        is_ready = all(check["state"] != "failing" for check in checks)
        return is_ready, {"ready": is_ready, "checks": checks}

    async def stop(self) -> None:
        """Do nothing: no query outlasts a check."""


def merged_checks(
    report: ShardReport, own: Sequence[list[dict[str, Any]] | None]
) -> list[dict[str, Any]]:
    """Return the supervisor's checks, followed by the checks of each shard.

    own: The checks of each shard, or None for a shard that has not answered.
    """
    checks = [_shards(report["shards"]).as_json(), _shared_log(report).as_json()]
    for row, found in zip(report["shards"], own, strict=True):
        if found is not None:
            checks += [check | {"shard": row["number"]} for check in found]
        elif not row["trouble"]:  # the check "shards" already reports an unreachable shard
            checks.append(NO_CHECKS | {"shard": row["number"]})
    return checks


async def _checks_of(link: SocketLink) -> list[dict[str, Any]] | None:
    """Return the checks of one shard, or None if it does not answer."""
    try:
        _, body = await link.get("/health/ready")
        checks: list[dict[str, Any]] = json.loads(body)["checks"]
    except Unreachable, ValueError, LookupError:
        return None
    return checks


def _shards(rows: Sequence[ShardRow]) -> Check:
    """Check that all shards are up.

    A given-up shard, or a stalled shard that still answers, only causes a warning.
    """
    unwell = [row for row in rows if row["state"] != "up"]
    if not unwell:
        return Check("shards", "ok", f"all {len(rows)} are up")
    is_failing = any(
        row["state"] != "given-up" and (row["trouble"] or row["state"] != "stalled")
        for row in unwell
    )
    reason = "; ".join(f"shard {row['number']} is {row['state']}" for row in unwell)
    return Check("shards", "failing" if is_failing else "warning", reason)


def _shared_log(report: ShardReport) -> Check:
    log = report["log"]
    pinning = [f"shard {row['number']} pins it" for row in report["shards"] if row["pins_log"]]
    if log["trouble"]:
        return Check("shared log", "failing", "; ".join([log["trouble"], *pinning]))
    share = log["bytes"] / log["bytes_max"] if log["bytes_max"] else 0
    reason = "; ".join([f"the log uses {share:.0%} of log_max_bytes", *pinning])
    return Check("shared log", "warning" if pinning or share >= NEAR else "ok", reason)
