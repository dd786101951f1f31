"""Decides whether a backup contains every message that was acknowledged before the backup began.

A single broker stores a message before it acknowledges the message, so every copy is complete.
Shards and cluster nodes acknowledge a message when a log in NATS has it, and their stores follow
that log. Before such a store is copied, its process is therefore asked to catch up:

1. The owner of a shard stores the shared log up to its end.
2. This host's node applies the cluster's log up to its end, and returns the last record's number.

The copy of a replica is complete if it contains that record. Only a running node can reach NATS, so
the copy of a stopped replica never counts as complete.
"""

import time
from pathlib import Path
from typing import Final, NamedTuple

from broker_ext.admin.client import call
from broker_ext.admin.errors import CannotOperate, NoBroker
from broker_ext.shards.directory import has_log
from storage.commit.policy import UNAWAITED_S
from storage.maintenance.backup import Summary

CATCH_UP_S: Final = 15.0
"""How long a backup waits for an answer. A responsive broker gives up sooner, and says why."""


class LogEnd(NamedTuple):
    """The record of the cluster's log that a complete copy must contain.

    record: the number of the record, or None if the node could not tell.
    failure: why the node could not tell.
    """

    record: int | None
    failure: str = ""

    def why_incomplete(self, copy: Summary) -> str:
        """Return why a copy may lack acknowledged messages, or "" if the copy is complete."""
        # a node that waits for its first snapshot has a store that was never opened
        is_replica = copy.log_record > 0 or copy.identity.boot == 0
        if not is_replica or (self.record is not None and copy.log_record >= self.record):
            return ""
        reason = self.failure or f"the log ends at record {self.record}"
        return f"the copy ends at record {copy.log_record} of the cluster's log, and {reason}"


def wait_for_qos0(data: Path) -> None:
    """Give a running broker the time to commit the QoS 0 messages that it has already received."""
    try:
        call(data, "about", timeout_s=UNAWAITED_S)
    except NoBroker:
        return
    except CannotOperate:
        pass  # a broker that does not answer may still commit
    time.sleep(UNAWAITED_S)


def catch_up_replica(data: Path) -> LogEnd:
    """Ask the node that serves a data directory to apply the cluster's log up to its end."""
    try:
        return LogEnd(call(data, "cluster_catch_up", timeout_s=CATCH_UP_S))
    except NoBroker:
        return LogEnd(None, "the end of the log is unknown because this node is not running")
    except CannotOperate as error:
        return LogEnd(None, str(error))


def catch_up_shard(shard: Path) -> str:
    """Ask a shard to store the shared log up to its end. Returns why that failed, or ""."""
    try:
        call(shard, "shard_catch_up", timeout_s=CATCH_UP_S)
    except NoBroker:
        # Without a local shared log, the shard has either never run or is a replica. ``LogEnd``
        # checks replicas.
        return "the shard is not running" if has_log(shard.absolute().parent) else ""
    except CannotOperate as error:
        return str(error)
    return ""
