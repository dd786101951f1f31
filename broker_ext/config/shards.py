"""The options under ``shards``."""

from dataclasses import dataclass, field
from typing import Annotated, Any, Final

from broker_ext.config.validation import (
    Bytes,
    Seconds,
    ValueFormat,
    check_number,
    option_types,
    read_values,
)

SHARDS_MAX: Final = 64
LOG_BYTES_MIN: Final = 1 << 20
TOPIC_BYTES_MAX: Final = 65_000
"""Below MQTT's limit, to leave room for the prefix on a group's private copy of a message."""


@dataclass(frozen=True, slots=True)
class ShardSettings:
    """The options of a sharded broker.

    count: the number of shards, from 2 to 64. To raise it later, you must split the store.
    port_step: gives each shard its own ports. Unless this is 0, shard K also listens on each
        listener's port plus (K + 1) times `port_step`.
    log_max_bytes: the size of the shared log, which determines how long a shard can be down. It
        must be at least `count` times `max_packet_bytes`. If the disk is too small at startup, the
        log gets a quarter of the available space. A lowered value takes effect once the log's
        content fits into half of the new size.
    index: the number of this shard, which the supervisor sets. None in the supervisor itself.
    servers: the URLs of NATS, which the supervisor sets. In a cluster, ``cluster.servers`` is used
        instead. A URL may contain a password, so the repr leaves them out.
    give_up_after: when the log is full, a shard that has stored nothing for this long is given up.
        With 0, all publishers wait for that shard instead.
    """

    count: int
    port_step: int = 0
    log_max_bytes: Bytes = 1 << 30
    index: int | None = None
    servers: tuple[str, ...] = field(default=(), repr=False)
    give_up_after: Seconds = 60.0

    def __post_init__(self) -> None:
        """Raises ValueError."""
        check_number("count", self.count, 2, SHARDS_MAX)
        check_number("port_step", self.port_step, 0, 10_000)
        check_number("log_max_bytes", self.log_max_bytes, LOG_BYTES_MIN, None, Bytes)
        check_number("give_up_after", self.give_up_after, 0, None, Seconds)
        if self.index is not None:
            check_number("index", self.index, 0, self.count - 1)

    def check_limits(self, packet_bytes_max: int, topic_bytes_max: int) -> None:
        """Raise ValueError if the packet or topic size limit is too large for these shards."""
        if self.log_max_bytes < (least := self.count * packet_bytes_max):
            raise ValueError(
                f"shards: log_max_bytes must be at least {least}, max_packet_bytes for each shard"
            )
        if topic_bytes_max > TOPIC_BYTES_MAX:
            raise ValueError(f"with shards, max_topic_bytes must be at most {TOPIC_BYTES_MAX}")


ShardsSection = Annotated[ShardSettings, ValueFormat((dict, int), "a number or a mapping")]


def shard_settings(configured: dict[str, Any] | int) -> ShardSettings:
    """Read the option ``shards``; a number is its ``count``. Raises ValueError."""
    given: dict[str, Any] = configured if isinstance(configured, dict) else {"count": configured}
    try:
        given = read_values(option_types(ShardSettings), given)
        if "count" not in given:
            raise ValueError("count is missing")  # noqa: TRY301 - it gets the prefix
        given["servers"] = tuple(given.get("servers", ()))
        return ShardSettings(**given)
    except ValueError as error:
        raise ValueError(f"shards: {error}") from None
