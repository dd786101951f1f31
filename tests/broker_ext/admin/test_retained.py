"""Retained messages, as an operator lists and deletes them."""

from typing import Any

import pytest

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.overview import retained, retained_delete
from broker_ext.routing import topics
from storage.api.errors import StoreUnavailable
from tests.support.mqtt import Broker


async def listed(broker: Broker, topic_filter: str, limit: int = 100) -> list[str]:
    found: list[str] = []
    after = ""
    while True:
        page: dict[str, Any] = await retained(
            broker.core, topic_filter=topic_filter, after=after, limit=limit
        )
        found += [row["topic"] for row in page["retained"]]
        after = page["next"]
        if not after:
            return found


async def test_retained_messages_are_listed_by_filter_in_pages(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topics, "LOOKS_MAX", 2)
    publisher = await broker.connect(b"p", clean=True)
    for number in range(7):
        publisher.publish(b"a/%d/x" % number, b"1", retain=True)
        publisher.publish(b"a/%d/y" % number, b"1", qos=0, retain=True)
    await publisher.until_ping()
    for limit in (1, 3, 7, 100):
        assert await listed(broker, "a/+/x", limit) == [f"a/{n}/x" for n in range(7)]
    assert len(await listed(broker, "#")) == 14
    assert await listed(broker, "a/3/y") == ["a/3/y"]
    with pytest.raises(OperationRefused, match="not a valid topic filter"):
        await listed(broker, "a/#/b")


async def test_a_deletion_survives_a_crash_and_needs_a_writable_store(broker: Broker) -> None:
    publisher = await broker.connect(b"p", clean=True)
    publisher.publish(b"a", b"1", retain=True)
    await publisher.until_ping()
    assert await retained_delete(broker.core, topic="a") == {"deleted": True}
    assert await retained_delete(broker.core, topic="a") == {"deleted": False}
    await broker.crash_and_restart()
    assert await listed(broker, "#") == []
    broker.core.committer.failing_since = 1.0
    with pytest.raises(StoreUnavailable):
        await retained_delete(broker.core, topic="a")
    broker.core.committer.failing_since = None
