"""The receipts for a deleted backlog are paced, so that subscribers on other shards stay within
their limits.
"""

import pytest

from broker_ext.shards.messages import receipt_quota
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers  # noqa: F401
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

COMMANDS = 16


@pytest.fixture
async def shards(tmp_path):
    async with sharded(tmp_path, 2, receipts=("cmd/#",), max_held_messages=20) as running:
        yield running


async def queue_commands(shards):
    """Return a device of shard 0 that has a backlog."""
    device = await shards.offline_session(0, b"cmd/a")
    await (await shards.connect(0)).deliver(b"cmd/a", *[b"x"] * COMMANDS)
    return device


async def test_a_reader_that_is_offline_gets_half_its_limit_and_then_the_rest(shards):
    backend = await shards.offline_session(1, b"$events/dropped/#")
    await shards[0].core.forget(await queue_commands(shards))
    await until(lambda: shards[1].core.retention.report_pace._full)
    assert len(await shards[1].history()) == 10
    await (await shards.connect(backend)).publishes(COMMANDS)


@pytest.mark.campaign
async def test_a_shard_that_is_down_holds_receipts_back_only_for_a_while(shards, monkeypatch):
    backend = await shards.subscriber(0, b"$events/dropped/#")
    device = await queue_commands(shards)
    await shards[1].stop()
    await shards[0].core.forget(device)
    await backend.publishes(2)
    await until(lambda: not shards[0].core.event_service.reports.is_busy)
    await backend.quiet()
    monkeypatch.setattr(receipt_quota, "READER_TIMEOUT_S", 0)
    await backend.publishes(COMMANDS - 2)
