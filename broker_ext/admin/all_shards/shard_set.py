"""Calls an admin operation on one shard or on several, and records which shards fail."""

import asyncio
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, NamedTuple

from broker_ext.admin.all_shards.link import ShardLink, Unreachable
from broker_ext.admin.all_shards.paging import Bookmarks
from broker_ext.admin.arguments import name_of
from broker_ext.admin.errors import OperationRefused, ShardUnanswered
from broker_ext.admin.shards import check_shard
from broker_ext.metrics.events import Events
from broker_ext.wire.home import home_of
from storage.system.clock import Clock

type Result = dict[str, Any]
"""A result as JSON. ``broker_ext.admin.responses`` has its keys."""


class Gathered(NamedTuple):
    """The answers of several shards to one operation.

    results: The result of each shard that answered, by shard number.
    missing: The error text for each shard that was unreachable or failed.
    """

    results: dict[int, Any]
    missing: dict[int, str]

    def each(self, key: str) -> list[Any]:
        """Return the value of ``key`` from each shard's result."""
        return [result[key] for result in self.results.values()]

    def marked(self, merged: Mapping[str, Any]) -> Result:
        """Return a copy of ``merged``, with ``missing_shards`` added if any shard is missing."""
        return {**merged, "missing_shards": sorted(self.missing)} if self.missing else {**merged}

    def require_all(self) -> None:
        """Raise OperationRefused if a shard is missing."""
        if self.missing:
            raise _unavailable(self.missing)


class ShardSet:
    """The shards of one broker.

    bookmarks: The shards' positions in merged lists whose page token is a number.
    events: The events of the supervisor.
    """

    def __init__(self, links: Sequence[ShardLink], clock: Clock) -> None:
        self.count = len(links)
        self.bookmarks = Bookmarks(clock.wall_ms())
        self.clock = clock
        self.events = Events(clock)
        self._links = links

    def home(self, client_id: str) -> int:
        """Return the shard of a client. Raises OperationRefused."""
        return home_of(name_of(client_id), self.count)

    async def ask(self, shard: int, name: str, arguments: Mapping[str, Any]) -> Any:
        """Carry out an operation on one shard. Raises OperationRefused."""
        check_shard(shard, self.count)
        try:
            return await self._links[shard].call(name, arguments)
        except Unreachable as error:
            kind = ShardUnanswered if error.was_asked else OperationRefused
            raise kind(503, f"shard {shard}: {error}") from None
        except OperationRefused as refusal:
            if refusal.code < HTTPStatus.INTERNAL_SERVER_ERROR:
                raise
            raise OperationRefused(refusal.code, f"shard {shard}: {refusal}") from None

    async def any_up(self) -> int:
        """Return the first shard that is up, or else the responsive shard with the least lag.

        The shard is probed first because a change cannot be retried on another shard after a
        timeout: the first shard might still apply the change. Raises OperationRefused.
        """
        lags: dict[int, int] = {}
        missing: dict[int, str] = {}
        for shard, link in enumerate(self._links):
            try:
                report = await link.call("shards", {})
            except (Unreachable, OperationRefused) as error:
                missing[shard] = str(error)
                continue
            if report["shards"][shard]["state"] == "up":
                return shard
            lags[shard] = report["shards"][shard]["lag"]
        if not lags:
            raise _unavailable(missing)
        return min(lags, key=lags.__getitem__)

    async def ask_all(self, name: str, arguments: Mapping[str, Any]) -> Gathered:
        """Carry out an operation on all shards. Raises as ``ask_each``."""
        return await self.ask_each(name, dict.fromkeys(range(self.count), arguments))

    async def ask_each(self, name: str, arguments: Mapping[int, Mapping[str, Any]]) -> Gathered:
        """Carry out an operation on some shards, with arguments for each.

        Raises OperationRefused if a shard refuses the arguments, or if none has a result.
        """
        gathered = await self.gather(name, arguments)
        for result in gathered.results.values():
            if isinstance(result, OperationRefused):
                raise result
        if not gathered.results:
            gathered.require_all()
        return gathered

    async def gather(self, name: str, arguments: Mapping[int, Mapping[str, Any]]) -> Gathered:
        """Call the shards concurrently, without raising OperationRefused.

        A refusal with a 4xx status becomes the shard's result. A shard that is unreachable or
        returns a 5xx status is recorded as missing.
        """
        calls = (self._links[shard].call(name, given) for shard, given in arguments.items())
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        gathered = Gathered({}, {})
        for shard, outcome in zip(arguments, outcomes, strict=True):
            match outcome:
                case OperationRefused() if outcome.code < HTTPStatus.INTERNAL_SERVER_ERROR:
                    gathered.results[shard] = outcome
                case OperationRefused() | Unreachable():
                    gathered.missing[shard] = str(outcome)
                case BaseException():
                    raise outcome
                case _:
                    gathered.results[shard] = outcome
        return gathered


def _unavailable(missing: Mapping[int, str]) -> OperationRefused:
    reasons = "; ".join(f"shard {shard}: {reason}" for shard, reason in missing.items())
    return OperationRefused(503, reasons)
