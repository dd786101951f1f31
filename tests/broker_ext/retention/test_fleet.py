"""``max_bytes`` resets a fleet whose sessions are all owed the same messages."""

import asyncio

import pytest

from broker_ext.retention.consumers import Consumers
from tests.support.mqtt import running, will
from tests.support.retention import run_retention

DEVICES = 120


async def overfill(broker):
    await asyncio.gather(*(broker.offline_session(b"%d" % n, b"all") for n in range(DEVICES)))
    await (await broker.connect(b"backend", clean=True)).deliver(b"all", bytes(200_000))


@pytest.mark.thorough
async def test_the_resets_share_their_commits():
    async with running(max_bytes=100_000) as broker:
        await overfill(broker)
        before = broker.core.committer.batches
        await run_retention(broker.core)
        assert await broker.history() == []
        assert sum(one.notice.is_reset for one in await broker.store.consumers()) == DEVICES
        assert broker.core.committer.batches - before < DEVICES / 2


@pytest.mark.thorough
async def test_small_messages_and_wills_pass_during_the_resets(monkeypatch):
    reset, begun, may_go_on = Consumers.reset, [], asyncio.Event()

    async def slow_reset(*arguments):
        begun.append(arguments)
        if len(begun) > 10:
            await may_go_on.wait()
        await reset(*arguments)

    monkeypatch.setattr(Consumers, "reset", slow_reset)
    async with running(max_bytes=100_000) as broker:
        witness = await broker.subscriber(b"witness", b"state")
        sensor = await broker.connect(b"sensor", will=will(b"state"))
        await overfill(broker)
        pruning = asyncio.create_task(run_retention(broker.core))
        await broker.turns(lambda: len(begun) > 10)
        for payload in (b"1", b"2", b"3"):
            await sensor.deliver(b"state", payload)
        await sensor.cut()
        assert (await broker.connect(b"sensor")).connack.session_present
        assert await witness.payloads(4) == [b"1", b"2", b"3", b"gone"]
        may_go_on.set()
        await pruning
        assert len(begun) == DEVICES
