"""``plugin.producer`` and ``plugin.worker``, which give other plugins their own outbox queues."""

from pathlib import Path

import pytest

from storage.api import Entry
from storage.api.outbox import Failure, State
from tests.support.amqtt_broker import running

SINK = {"bridge1": {"type": "bridge", "filters": ["a/#"], "host": "127.0.0.1", "port": 1}}


async def test_a_plugin_has_a_queue_of_its_own(tmp_path: Path) -> None:
    async with running(tmp_path) as broker:
        plugin = broker.plugin
        producer, worker = plugin.producer("mail"), plugin.worker("mail")
        sent = await producer.enqueue(Entry(0, b"alarm", b"on fire", 1), key=b"alarm-1")
        assert not (
            await producer.enqueue(Entry(0, b"alarm", b"on fire", 1), key=b"alarm-1")
        ).is_new
        (one,) = (await worker.claim()).messages
        assert one.id == sent.id
        assert one.message is not None
        assert one.message.payload == b"on fire"
        assert await worker.failed(one, Failure.REJECTED) is State.DEAD
        assert not await worker.done(one)


@pytest.mark.parametrize("queue", ["", "$sessions", "$mine", "x" * 256])
async def test_a_reserved_or_invalid_queue_name_is_refused(tmp_path: Path, queue: str) -> None:
    async with running(tmp_path) as broker:
        with pytest.raises(ValueError, match="queue"):
            broker.plugin.producer(queue)
        with pytest.raises(ValueError, match="queue"):
            broker.plugin.worker(queue)


async def test_a_plugin_cannot_consume_the_queue_of_a_sink(tmp_path: Path) -> None:
    async with running(tmp_path, options={"sinks": SINK}) as broker:
        with pytest.raises(ValueError, match="sink"):
            broker.plugin.worker("bridge1")
