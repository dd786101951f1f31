"""Publishes, prunes and resumes on a broker in this process, with each kind of store."""

from collections.abc import Iterator

import pytest

from tests.storage.harness import Backend, OnDisk, scratch
from tests.support.mqtt import Broker
from tests.support.retention import run_retention


@pytest.fixture(params=["lmdb", "sqlite"])
def backend(request: pytest.FixtureRequest) -> Iterator[Backend]:
    with scratch() as path:
        yield OnDisk(request.param, path)


async def publish(broker: Broker, topic: bytes, count: int, size: int = 10) -> None:
    """Publish numbered messages one at a time, so that each has its own commit and block."""
    publisher = await broker.connect(b"publisher", clean=True)
    for number in range(count):
        await publisher.deliver(topic, b"%03d" % number + bytes(size))
    await publisher.disconnect()


async def prune(broker: Broker) -> None:
    """Run a checkpoint and retention, as the broker's timers do, and check the store."""
    broker.core._checkpoint()
    await broker.core.committer.drain()
    broker.clock.advance(ms=1)
    await run_retention(broker.core)
    assert await broker.store.inner.check() == []


async def resumes(broker: Broker, client_id: bytes, count: int) -> bool:
    """Connect and return Session Present. A resumed session must receive ``count`` messages."""
    client = await broker.connect(client_id)
    if client.connack.session_present:
        numbers = [int(payload[:3]) for payload in await client.payloads(count)]
        assert numbers == list(range(count))
    await client.quiet()
    await client.disconnect()
    return client.connack.session_present
