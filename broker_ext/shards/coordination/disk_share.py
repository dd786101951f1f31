"""The default of ``max_bytes``, which the shards of a host have together, and the log's limit.

Backlogs are seldom even: that of one backend is all on one shard. So a shard may use what the
others leave. When the histories together are too large, those above their equal share give way.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from broker_ext.broker import Broker
from broker_ext.config.settings import Settings
from broker_ext.config.shards import LOG_BYTES_MIN
from broker_ext.shards.directory import NATS
from broker_ext.shards.log.log_disk import file_bytes

LOG_PARTS: Final = 4
"""A log that its disk is too small for gets one part in so many. Half is for the histories, and the
files of NATS keep deleted records for minutes."""


def history_bytes(broker: Broker) -> int:
    """Return the size of a shard's history, as of its last compaction."""
    return (broker.retention.compaction.state or broker.opened.log).bytes


def fit_limit(broker: Broker, count: int, others_bytes: int) -> None:
    """Set the limit of a shard's history, unless it is configured.

    others_bytes: the histories of the other shards. One that was never heard counts as empty.
    """
    if broker.settings.max_bytes is None:
        share = broker.bytes_max
        broker.retention.compaction.bytes_max = share and max(share, count * share - others_bytes)


def log_directory(settings: Settings) -> Path:
    """Return the directory of NATS beside that of a shard. A cluster has none."""
    return Path(settings.data).expanduser().absolute().parent / NATS


def log_limit(settings: Settings) -> int:
    """Return the size of the shared log: ``log_max_bytes``, if the disk of the log has the room."""
    shards = settings.shards
    assert shards is not None
    directory = log_directory(settings)
    try:
        room = shutil.disk_usage(directory).free
    except OSError:  # the log is on other servers
        return shards.log_max_bytes
    room += file_bytes(directory)
    if room >= shards.log_max_bytes:
        return shards.log_max_bytes
    least = max(shards.count * settings.max_packet_bytes, LOG_BYTES_MIN)
    return min(max(room // LOG_PARTS, least), shards.log_max_bytes)
