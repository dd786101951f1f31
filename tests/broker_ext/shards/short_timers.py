"""Fixtures for shards that run in the test's process: short timers and a simulated disk."""

import shutil
from types import SimpleNamespace

import pytest

from broker_ext.shards.coordination import heartbeats, joining, lifecycle
from broker_ext.shards.log import writer
from broker_ext.shards.messages import groups
from storage.api import SaveTimeline
from tests.broker_ext.shards.in_process import sharded


@pytest.fixture(autouse=True)
def _quick_timers(monkeypatch):
    for name in ("TICK_S", "HEARTBEAT_S", "SAVE_S", "TRIM_S"):
        monkeypatch.setattr(lifecycle, name, 0.05)
    monkeypatch.setattr(joining, "HEARTBEAT_S", 0.05)
    monkeypatch.setattr(writer, "SEND_AGAIN_S", 0.1)


@pytest.fixture
def short_timeouts(monkeypatch):
    """Shorten the timeouts after which a shard counts as down, and a group member as stuck."""
    monkeypatch.setattr(heartbeats, "SILENT_S", 0.5)
    monkeypatch.setattr(heartbeats, "BEHIND_S", 0.3)
    monkeypatch.setattr(groups, "STUCK_S", 0.3)


@pytest.fixture
def patient(monkeypatch):
    """Prevent the shards from ever considering another shard down."""
    monkeypatch.setattr(heartbeats, "SILENT_S", 3600)


@pytest.fixture
def disk(monkeypatch, tmp_path):
    """Sets the free space on the disk of shard 1. ``leave`` does so while the shard is down."""
    free = {"bytes": 1 << 29}

    def usage(directory):
        is_small = directory.is_relative_to(tmp_path / "1")
        return SimpleNamespace(total=1 << 30, free=free["bytes"] if is_small else 1 << 29)

    async def set_free(shard, size):
        free["bytes"] = size
        committer = shard.core.committer
        await committer.apply(SaveTimeline(committer.timeline))
        assert committer.is_nearly_full == (size < 1 << 25)

    monkeypatch.setattr(shutil, "disk_usage", usage)
    return SimpleNamespace(
        fill=lambda shard: set_free(shard, 1 << 24),
        free=lambda shard: set_free(shard, 1 << 29),
        leave=lambda size: free.update(bytes=size),
    )


@pytest.fixture
async def shards(tmp_path):
    async with sharded(tmp_path) as running:
        yield running
