"""Publishes messages, and reads them from the history."""

import asyncio

from broker_ext.history.subscription import HistoryMessage, HistorySubscription
from tests.support.mqtt import Broker


async def take(messages: HistorySubscription, number: int) -> list[HistoryMessage]:
    async def some() -> list[HistoryMessage]:
        return [await anext(messages) for _ in range(number)]

    return await asyncio.wait_for(some(), 30)


async def publish(broker: Broker, topic: bytes, *payloads: bytes) -> None:
    client = await broker.connect()
    await client.deliver(topic, *payloads)
