"""The shared log recovers when its disk fills up while a shard is down. See ``full_log.py``.

``trimmed`` waits until a record has been deleted from the shared log.
"""

import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest

from broker_ext.shards.log import log_disk
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers  # noqa: F401
from tests.broker_ext.shards.steps import trimmed
from tests.support.processes import IN_MOUNT_NAMESPACE

pytestmark = [pytest.mark.thorough, pytest.mark.promise("P11")]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("scenario", "mounted"),
    [("log_fills_the_disk_of_the_shards", ""), ("others_fill_the_disk_of_the_log", "nats")],
)
def test_the_log_is_trimmed_although_nobody_frees_space(tmp_path, scenario, mounted):
    disk = tmp_path / mounted
    disk.mkdir(exist_ok=True)
    mount = f"mount -t tmpfs -o size=160m tmpfs {disk} && exec"
    if subprocess.call([*IN_MOUNT_NAMESPACE, f"{mount} true"], stderr=subprocess.DEVNULL):
        pytest.skip("no file system can be mounted here")
    program = f"{sys.executable} -m tests.broker_ext.shards.full_log {scenario} {tmp_path} {disk}"
    subprocess.run([*IN_MOUNT_NAMESPACE, f"{mount} {program}"], check=True, timeout=120)


async def test_a_trim_is_limited_by_the_disk_space_for_its_delete_markers(tmp_path, monkeypatch):
    space = SimpleNamespace(total=1 << 30, free=1 << 29)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: space)
    monkeypatch.setattr(log_disk, "MARKER_BYTES", space.free // 15)
    async with sharded(tmp_path) as shards:
        await shards[1].crash()
        publisher, stream = await shards.connect(0), shards[0].member.stream
        for _ in range(30):
            await publisher.deliver(b"t", b"m")
        ask, purged = stream._ask, []

        async def counted(subject, question):
            answer = await ask(subject, question)
            purged.append(answer.get("purged", 0))
            return answer

        stream._ask = counted
        last = shards[0].member.writer.last
        await shards[1].start()
        await trimmed(shards, 0, last - 1)
        assert max(purged) == 5
