"""Operations on shards. One shard answers, and knows the other shards from their heartbeats."""

import asyncio
from typing import Final, Literal, TypedDict

from broker_ext.admin.errors import OperationRefused
from broker_ext.broker import Broker
from broker_ext.metrics.shards import ShardView

CATCH_UP_S: Final = 10.0


class ShardRow(TypedDict):
    """A shard.

    state: A shard is "starting" until it serves clients, and "stalled" while its store accepts no
        messages. A shard that does not answer is never "up".
    load: The share of one core that its process has used lately.
    lag: The number of records of the shared log that the shard has not read.
    lag_s: The age of the oldest unread record.
    pins_log: Whether the shared log cannot be trimmed because of this shard.
    node: The node of the cluster that owns the shard, or "" if that is not known.
    trouble: Why the shard does not answer admin requests. Meanwhile, merged results omit this
        shard.
    """

    number: int
    state: Literal["up", "starting", "stalled", "down", "given-up"]
    connections: int
    load: float
    lag: int
    lag_s: float
    pins_log: bool
    node: str
    trouble: str


class SharedLogRow(TypedDict):
    """The log that all shards share.

    trouble: Why no message is acknowledged now, or "" if messages are.
    """

    bytes: int
    bytes_max: int
    trouble: str


class ShardReport(TypedDict):
    """The shards, by number, and their shared log."""

    shards: list[ShardRow]
    log: SharedLogRow


class GivenUp(TypedDict):
    """The shared log is no longer kept for this shard."""

    shard: int


async def shards(broker: Broker) -> ShardReport:
    """Get the state, the load and the lag of each shard."""
    own = _shard_of(broker)
    node = "" if broker.cluster is None else broker.cluster.name
    log = own.log_state()
    return {
        "shards": [
            {
                "number": one.number,
                "state": one.state,
                "connections": one.connections,
                "load": one.load,
                "lag": one.lag,
                "lag_s": one.lag_s,
                "pins_log": one.pins_log,
                "node": node if one.number == own.index else "",
                "trouble": "",
            }
            for one in own.states()
        ],
        "log": {"bytes": log.bytes, "bytes_max": log.bytes_max, "trouble": log.trouble},
    }


async def shard_give_up(broker: Broker, *, shard: int) -> GivenUp:
    """Stop keeping the shared log for a shard that is down, or is stalled and pins the log.

    If the shard returns and misses a record, its sessions are reset (410).
    """
    own = _shard_of(broker)
    check_shard(shard, own.count)
    try:
        await own.give_up(shard)
    except ValueError:
        state = own.states()[shard].state
        reason = f"shard {shard} is not down: it is {state}"
        if state == "stalled":
            reason += ", but does not pin the shared log"
        raise OperationRefused(409, reason) from None
    return {"shard": shard}


async def shard_catch_up(broker: Broker) -> None:
    """Wait until this shard has stored all that any shard has acknowledged, as a backup needs."""
    try:
        async with asyncio.timeout(CATCH_UP_S):
            await _shard_of(broker).store_all()
    except TimeoutError:
        reason = f"the shard has not stored the shared log within {CATCH_UP_S:g} s"
        raise OperationRefused(503, reason) from None


def check_shard(shard: int, count: int) -> None:
    """Raise OperationRefused unless ``shard`` is the number of one of ``count`` shards."""
    if shard >= count:
        raise OperationRefused(404, f"there is no shard {shard}; there are 0 to {count - 1}")


def _shard_of(broker: Broker) -> ShardView:
    if broker.shard is None:
        raise OperationRefused(409, "the broker has no shards")
    return broker.shard
