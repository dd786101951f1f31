"""Common steps of the admin tests: cause a problem, and read metrics and traces."""

import asyncio
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from broker_ext.admin.metrics import exposition
from broker_ext.admin.operations import Operations
from broker_ext.admin.trace import trace
from broker_ext.history.followers import expire_unconfigured, store_filters
from broker_ext.history.record import acquire
from storage.api import SINK_PREFIX, Entry
from storage.api.outbox import Failure
from storage.commit.queues import Producer, Worker
from tests.support.mqtt import Broker


async def samples(broker: Broker) -> dict[tuple[str, ...], float]:
    """Return the Prometheus samples, keyed by (metric name, *label values)."""
    text, _ = await exposition(broker.core, "", await broker.core.retention.urgent())
    return {
        (one.name.removeprefix("amqtt_durable_"), *one.labels.values()): one.value
        for family in text_string_to_metric_families(text.decode())
        for one in family.samples
    }


async def dead_letter(broker: Broker, topic: bytes) -> None:
    """Create a dead letter in the outbox queue "erp"."""
    committer = broker.core.committer
    await Producer(committer, b"erp").enqueue(Entry(0, topic, b"1", 1))
    worker = Worker(committer, b"erp")
    (message,) = (await worker.claim()).messages
    await worker.failed(message, Failure.REJECTED)


def delay_operation(monkeypatch, delayed: str, seconds: float) -> None:
    """Make an admin operation take longer, after it has been carried out."""
    answer = Operations.answer

    async def slowly(self, name, *arguments):
        response = await answer(self, name, *arguments)
        await asyncio.sleep(seconds if name == delayed else 0)
        return response

    monkeypatch.setattr(Operations, "answer", slowly)


async def refused(broker, client_id, **options):
    client = await broker.dial()
    assert (await client.connect(client_id, **options)).reason != 0


async def traced(broker: Broker, topic: str = "", **where: int) -> dict[str, Any]:
    await broker.core.committer.drain()
    return await trace(broker.core, topic=topic, **where)


def outcomes(told: dict[str, Any]) -> dict[str, str]:
    return {row["client_id"]: row["outcome"] for row in told["subscribers"]}


async def park(broker: Broker, name: bytes, topic_filter: str, prefix: bytes = SINK_PREFIX) -> None:
    """Store a sink or bridge as if it had been removed from the configuration."""
    router, head = broker.core.router, broker.core.committer.last
    acquired = await acquire(router, prefix + name, bytes(16), b"")
    await store_filters(router, acquired.snapshot, [topic_filter], begin=head, at=head)
    await expire_unconfigured(router, prefix, ())
