"""The scenarios of ``test_log_disk.py``, in which the disk of the shared log fills up.

They run in a mount namespace: ``python -m tests.broker_ext.shards.full_log SCENARIO FOLDER DISK``.
"""

import asyncio
import shutil
import sys
from pathlib import Path

from broker_ext.shards.coordination import giving_up, heartbeats, joining, lifecycle
from broker_ext.shards.hosting import local_nats
from broker_ext.shards.log import writer
from broker_ext.wire import Puback
from tests.broker_ext.shards.in_process import Shards
from tests.broker_ext.shards.local_nats import watched
from tests.shards import disks
from tests.support.waiting import until

SIZE = 200_000


def hurry():
    for name in ("TICK_S", "HEARTBEAT_S", "SAVE_S", "TRIM_S"):
        setattr(lifecycle, name, 0.05)
    joining.HEARTBEAT_S = 0.05
    local_nats.LOOK_S = 0.05
    writer.SEND_AGAIN_S, writer.STUCK_S = 0.1, 0.3
    heartbeats.SILENT_S, heartbeats.BEHIND_S = 1, 0.3
    giving_up.TRIMMED_S = 0.3


async def flood(shards, count):
    publisher = await shards.connect(0)
    for _ in range(count):
        await publisher.deliver(b"flood", bytes(SIZE))


async def is_refused(shards):
    await until(lambda: "its disk is nearly full" in shards[0].shard.log_state().trouble)


async def log_fills_the_disk_of_the_shards(shards, disk, nats):
    """The log fills the remaining space while a shard is down. That shard loses nothing."""
    name = await shards.offline_session(1, b"kept")
    await shards[1].crash()
    await (await shards.connect(0)).deliver(b"kept", b"m")
    (disk / "other").write_bytes(bytes(shutil.disk_usage(disk).free - (70 << 20)))
    flooding = asyncio.ensure_future(flood(shards, 400))
    await is_refused(shards)
    await shards[1].start()
    await flooding
    assert await (await shards.connect(name)).payloads(1) == [b"m"]
    assert not nats.restarts


async def others_fill_the_disk_of_the_log(shards, disk, nats):
    """NATS fails to write. The shard is given up, and the other files stay."""
    await shards[1].crash()
    await flood(shards, 200)
    publisher, log_disk = await shards.connect(0), shards[0].member.stream.disk
    with disks.filled(disk):
        log_disk.takes = lambda _: True  # as if the free space had not been checked yet
        publisher.publish(b"t", bytes(SIZE))
        await until(lambda: nats.restarts)
        del log_disk.takes
        await publisher.next(Puback)
        await flood(shards, 60)  # more than the reserve has freed
        assert shards[0].member.watch.given_up == {1}


async def main(scenario, folder, disk):
    hurry()
    async with watched(folder / "nats") as (server, nats):
        await until((folder / "nats" / "reserve").exists)
        give_up_after = 0 if scenario is log_fills_the_disk_of_the_shards else 0.3
        options = {"log_max_bytes": 100 << 20, "give_up_after": give_up_after}
        shards = Shards(folder, 2, url=server.url, data=str(folder / "0"), **options)
        await shards.start()
        await scenario(shards, disk, nats)
        await shards.stop()


if __name__ == "__main__":
    asyncio.run(main(globals()[sys.argv[1]], *map(Path, sys.argv[2:])))
