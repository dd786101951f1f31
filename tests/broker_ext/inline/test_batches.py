"""``batch`` collects the messages of an inline subscription, and loses none."""

import asyncio

import pytest

from broker_ext import MessagesLost
from tests.broker_ext.inline.programs import CLIENT_ID, numbers, publish, subscribe
from tests.support.waiting import REPLY_TIMEOUT_S

NEVER_S = 3600


async def batch(messages, limit, timeout_s=NEVER_S):
    async with asyncio.timeout(REPLY_TIMEOUT_S):
        taken = await messages.batch(limit, timeout_s)
    for message in taken:
        message.ack()
    return [int(message.payload) for message in taken]


async def test_a_batch_ends_at_its_limit_or_its_timeout(broker):
    async with subscribe(broker) as messages:
        waiting = asyncio.create_task(batch(messages, 3, 0))
        await broker.settled()
        assert not waiting.done()
        await publish(broker, 0)
        assert await waiting == [0]
        await publish(broker, 1, 2, 3, 4)
        assert await batch(messages, 3) == [1, 2, 3]
        assert await batch(messages, 3, 0.01) == [4]


@pytest.mark.parametrize(("max_inflight", "size"), [(None, 100), (300, 300), (2, 2)])
async def test_a_batch_does_not_wait_beyond_max_inflight(broker, max_inflight, size):
    async with subscribe(broker, max_inflight=max_inflight) as messages:
        await publish(broker, *range(600))
        assert await batch(messages, 1000) == list(range(size))


async def test_a_cancelled_batch_loses_no_message(broker):
    async with subscribe(broker) as messages:
        await publish(broker, 1, 2, 3, qos=0)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(messages.batch(10, NEVER_S), 0.02)
        assert await numbers(messages, 1) == [1]
        assert await batch(messages, 2) == [2, 3]


async def test_the_messages_before_a_loss_are_returned_before_the_loss_is_raised(broker):
    async with subscribe(broker) as messages:
        await publish(broker, 1, 2)
        collecting = asyncio.create_task(batch(messages, 10))
        await broker.turns(lambda: broker.session(CLIENT_ID).subscriber.window.sent == 2)
        await broker.core.forget(CLIENT_ID)
        assert await collecting == [1, 2]
        with pytest.raises(MessagesLost, match="410"):
            await batch(messages, 10)


async def test_a_batch_is_empty_after_a_shutdown(broker):
    async with subscribe(broker) as messages:
        waiting = asyncio.create_task(batch(messages, 10))
        await broker.restart()
        assert await waiting == []


async def test_invalid_sizes_are_refused(broker):
    with pytest.raises(ValueError, match="max_inflight"):
        subscribe(broker, max_inflight=0)
    async with subscribe(broker) as messages:
        with pytest.raises(ValueError, match="limit"):
            await messages.batch(0, 1)
