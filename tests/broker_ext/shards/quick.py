"""Fixtures for tests of shards in this process.."""

import pytest

from broker_ext.shards import groups, heartbeats, membership, writer
from tests.broker_ext.shards.rig import sharded


@pytest.fixture(autouse=True)
def _quick_timers(monkeypatch):
    for name in ("TICK_S", "HEARTBEAT_S", "SAVE_S", "TRIM_S"):
        monkeypatch.setattr(membership, name, 0.05)
    monkeypatch.setattr(writer, "SEND_AGAIN_S", 0.1)


@pytest.fixture
def impatient(monkeypatch):
    """Shards soon take another one for down, and a member for stuck."""
    monkeypatch.setattr(heartbeats, "SILENT_S", 0.5)
    monkeypatch.setattr(heartbeats, "BEHIND_S", 0.3)
    monkeypatch.setattr(groups, "STUCK_S", 0.3)


@pytest.fixture
async def shards(tmp_path):
    async with sharded(tmp_path) as running:
        yield running
