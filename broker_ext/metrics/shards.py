"""The interface through which the admin API sees the shards and their shared log.

Each shard knows the states of the other shards from their heartbeats, which come twice a second.
"""

from typing import Literal, NamedTuple, Protocol


class ShardState(NamedTuple):
    """The last known state of one shard.

    state: "starting" until the shard serves clients. "stalled" while its store accepts no messages,
        so that the shard does not read the log. "down" if the shard sends no heartbeats. "given-up"
        if the log is no longer kept for the shard.
    connections: The number of connected clients.
    load: The recent CPU use, as a share of one core. It can be slightly above 1.
    lag: The number of log records that the shard has not read.
    lag_s: The age of the oldest unread record.
    pins_log: Whether this shard prevents the log from being trimmed.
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

    trouble: Why messages currently cannot be acknowledged, or "" if the log works.
    """

    bytes: int
    bytes_max: int
    trouble: str


class ShardView(Protocol):
    """What the admin API needs from this process's shard (``broker_ext.shards.shard``).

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
        """Wait until the store has caught up with the shared log. Raises StoreUnavailable."""
        ...

    async def give_up(self, number: int) -> None:
        """Stop keeping the log for a shard that is down, or is stalled and pins the log.

        If the shard returns and has missed a record, its sessions are reset (410). Raises
        ValueError for a shard in any other state, and StoreUnavailable.
        """
        ...
