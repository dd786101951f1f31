"""Divides a host's disk between the histories of its shards and the shared log.

The default of ``max_bytes`` applies to all shards of a host together. Backlogs are seldom even,
because a backend's whole backlog is on one shard. So a shard may use the space that other shards
leave unused. If the total is too large, only shards above their equal share delete messages.
"""

import shutil
from pathlib import Path
from typing import Final

from broker_ext.broker import Broker
from broker_ext.config.settings import Settings
from broker_ext.config.shards import LOG_BYTES_MIN
from broker_ext.shards.directory import NATS
from broker_ext.shards.log.log_disk import file_bytes

LOG_PARTS: Final = 4
"""If the disk is too small for ``log_max_bytes``, the log gets 1/LOG_PARTS of the space.

Half of the space is for the histories, and NATS keeps deleted records in its files for minutes.
"""


def history_bytes(broker: Broker) -> int:
    """Return the size of a shard's history, as of its last compaction."""
    return (broker.retention.compaction.state or broker.opened.log).bytes


def fit_limit(broker: Broker, count: int, others_bytes: int) -> None:
    """Set the size limit of a shard's history, unless ``max_bytes`` is configured.

    others_bytes: the total size of the other histories. A shard without a heartbeat counts as 0.
    """
    if broker.settings.max_bytes is None:
        share = broker.bytes_max
        broker.retention.compaction.bytes_max = share and max(share, count * share - others_bytes)


def log_directory(settings: Settings) -> Path:
    """Return the NATS directory, next to the shard's directory. It is absent with a cluster."""
    return Path(settings.data).expanduser().absolute().parent / NATS


def log_limit(settings: Settings) -> int:
    """Return the log's size limit: ``log_max_bytes``, or less if the disk is too small."""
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
