"""What operators see of the shards. The shards tell each other this twice a second."""

from __future__ import annotations

from typing import Literal, NamedTuple, Protocol


class ShardState(NamedTuple):
    """One shard, as another one knows it.

    state: "starting" until it serves clients. "stalled" while its store takes no messages, so that
        it does not read the log. "down" if it is silent. "given-up" if the log is not kept for it.
    connections: its connected clients.
    load: the share of one core that its process has used lately, from 0 to 1 and a little more.
    lag: the records of the log that it has not read.
    lag_s: the age of the oldest of these.
    pins_log: the log cannot be trimmed because of this shard.
    """

    number: int
    state: Literal["up", "starting", "stalled", "down", "given-up"]
    connections: int
    load: float
    lag: int
    lag_s: float
    pins_log: bool


class SharedLogState(NamedTuple):
    """The shared log.

    trouble: why no message is acknowledged now, "" = messages are.
    """

    bytes: int
    bytes_max: int
    trouble: str


class ShardView(Protocol):
    """The shard that a broker is (``broker_ext.shards.shard``).

    index: the number of this shard.
    count: how many shards there are.
    """

    index: int
    count: int

    def states(self) -> list[ShardState]:
        """Return all shards, in the order of their numbers."""
        ...

    def log_state(self) -> SharedLogState:
        """Return the state of the shared log."""
        ...

    async def store_all(self) -> None:
        """Wait until the store has all that the log has now. Raises StoreUnavailable."""
        ...

    async def give_up(self, number: int) -> None:
        """Stop keeping the log for a shard that is down, or is stalled and pins the log. If it
        returns and misses a record, its sessions are reset (410).

        Raises ValueError for a shard in another state, StoreUnavailable.
        """
        ...
