"""A running shard that has lagged does not overrun its clean subscribers.

Such a shard could read the shared log much faster than the messages were published. Clean sessions
have only a limited queue in memory, so they would lose messages.
"""

import asyncio

import pytest

from broker_ext.shards.log import pacing
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers  # noqa: F401

pytestmark = pytest.mark.thorough

PAYLOADS = [b"%d" % number for number in range(60)]
SMALL = {"max_inflight": 2, "max_queued_messages": 10}


async def lag(shards, gap_ms):
    """Shard 1 reads nothing while records of five messages are written, ``gap_ms`` apart."""
    publisher, committer = await shards.connect(0), shards[1].core.committer
    committer.bytes_max = -1  # its store seems to be busy
    for begin in range(0, len(PAYLOADS), 5):
        shards[0].clock.advance(ms=gap_ms)
        await publisher.deliver(b"t", *PAYLOADS[begin : begin + 5])
    committer.bytes_max = 1 << 20


@pytest.mark.parametrize("name", [b"t", b"$share/g/t"])
async def test_a_subscriber_that_keeps_up_with_the_publisher_loses_nothing(
    tmp_path, monkeypatch, name
):
    monkeypatch.setattr(pacing, "GAP_S_MAX", 20)
    async with sharded(tmp_path, **SMALL) as shards:
        subscriber = await shards.subscriber(1, name, clean=True)
        await lag(shards, gap_ms=20_000)
        assert await subscriber.payloads(len(PAYLOADS)) == PAYLOADS


@pytest.mark.parametrize(("gap_ms", "queue"), [(1, 100), (20_000, 1)])
async def test_a_subscriber_that_never_acknowledges_does_not_block_other_subscribers(
    tmp_path, monkeypatch, gap_ms, queue
):
    """The shard stops waiting once the queue is full, or the original gap between the records has
    passed.
    """
    monkeypatch.setattr(pacing, "GAP_S_MAX", 20)
    async with sharded(tmp_path, max_inflight=2, max_queued_messages=queue) as shards:
        await shards.subscriber(1, b"t", clean=True)
        bystander = await shards.subscriber(1, b"t")
        await lag(shards, gap_ms)
        async with asyncio.timeout(14):  # less than one wait for the full queue
            assert await bystander.payloads(len(PAYLOADS)) == PAYLOADS
