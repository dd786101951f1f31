"""Simulates the free space on the disk of the shards' shared log."""

from broker_ext.shards.log.log_disk import LogDisk
from storage.disk.space import DiskSpace
from tests.simulation.loop import CURRENT
from tests.simulation.machine import DISK_BYTES


def space(_directory):
    """Return the disk's space. The log has no room left at the plan's ``log_disk_bytes``."""
    nats = CURRENT.get().machine.nats
    if not (most := nats.world.plan.speeds.get("log_disk_bytes")):
        return DiskSpace(DISK_BYTES, DISK_BYTES // 2)
    used = sum(stream.bytes for stream in nats.streams.values())
    return DiskSpace(4 * most, max(2 * most - used, most // 2))


class WatchedLogDisk(LogDisk):
    """Reports each record that is refused for lack of disk space."""

    def takes(self, size):
        if not (is_taken := super().takes(size)):
            machine = CURRENT.get().machine
            machine.nats.on_full(int(machine.directory.name.rpartition("-")[2]))
        return is_taken
