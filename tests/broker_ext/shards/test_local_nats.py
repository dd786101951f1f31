"""The supervisor's local nats-server recovers from a full disk and from a hang."""

import asyncio
import errno
import os
import resource
import signal
from contextlib import closing, suppress

import nats
import pytest

from broker_ext.shards.hosting import child_process, local_nats
from broker_ext.shards.hosting.local_nats import LocalNats
from tests.broker_ext.shards.local_nats import watched
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(local_nats, "LOOK_S", 0.05)


def fill_disk(patch, *, spared=lambda: False):
    """Make allocations fail with ENOSPC, except while ``spared()`` is true."""

    def allocate(*_):
        if not spared():
            raise OSError(errno.ENOSPC, "No space left on device")

    patch.setattr(os, "posix_fallocate", allocate)


@pytest.mark.promise("P11")
async def test_after_a_failed_write_nats_is_restarted_once_the_disk_has_space(tmp_path, caplog):
    async def append():
        with suppress(nats.errors.Error):
            return (await client.jetstream().publish("t", bytes(20_000), timeout=1)).seq

    async with watched(tmp_path) as (server, child):
        client = await nats.connect(server.url, reconnect_time_wait=0.05)
        await client.jetstream().add_stream(name="log", subjects=["t"])
        assert await append() == 1
        with pytest.MonkeyPatch.context() as patch:
            fill_disk(patch)
            resource.prlimit(child._process.pid, resource.RLIMIT_FSIZE, (30_000, 30_000))
            assert not await append()
            await until(lambda: "the shared log cannot be written" in caplog.text)
            await asyncio.sleep(0.2)
            assert not child.restarts
        assert await until(append) == 2
        assert child.restarts == 1
        await client.close()


async def test_a_hung_nats_server_is_restarted(tmp_path, monkeypatch):
    monkeypatch.setattr(child_process, "LOOK_S", 0.05)
    async with watched(tmp_path, silence_s_max=0.5) as (_, child):
        child.signal(signal.SIGSTOP)
        await until(lambda: child.restarts)
        assert "silent" in child.failure


async def test_on_a_full_disk_nats_starts_only_if_deleting_the_reserve_frees_space(
    tmp_path, monkeypatch
):
    reserve = tmp_path / "reserve"
    async with watched(tmp_path):
        await until(reserve.exists)
    fill_disk(monkeypatch, spared=lambda: not reserve.exists())
    with closing(LocalNats(tmp_path)) as server:
        launch = server.launch("nats-server")
        assert not reserve.exists()
        fill_disk(monkeypatch)
        with pytest.raises(OSError, match="nothing can be written"):
            launch.before()
