"""What the admin API reports about a session: its backlog, risks and resume forecast.

In a response, `waits` is the backlog in messages, `holds` is its size, `under_way` lists the
messages in flight, and `now` is the outcome of a CONNECT at this moment.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.losses import losses
from broker_ext.admin.sessions import session, sessions
from broker_ext.wire import Puback, Publish
from broker_ext.wire.properties import Properties, Property
from storage.api import Prune
from tests.storage import faults
from tests.storage.model.memory import MemoryStore
from tests.support.mqtt import Broker, running
from tests.support.retention import run_retention
from tests.support.waiting import REPLY_TIMEOUT_S


async def told(broker: Broker, client_id: str) -> dict[str, Any]:
    await broker.core.committer.drain()
    return await session(broker.core, client_id=client_id)


async def test_the_backlog_is_counted_by_topic(durable_broker: Broker) -> None:
    broker = durable_broker
    publisher = await broker.connect(b"p", clean=True)
    await broker.offline_session(b"all", (b"#", 1))
    await publisher.deliver(b"a/1", b"before")
    await broker.offline_session(b"dev", (b"a/#", 1), (b"b", 0))
    broker.clock.advance(ms=5_000)
    for topic in (b"a/1", b"other", b"a/2", b"b", b"a/1"):
        await publisher.deliver(topic, b"12345")
    publisher.publish(b"a/1", b"at most once", qos=0)
    await publisher.quiet()
    row = await told(broker, "dev")
    assert (row["connected"], row["waits"], row["holds"]) == (False, 4, 3 * 5 + 12 + 4 * 13)
    assert [(one["topic"], one["waits"]) for one in row["topics"]] == [("a/1", 3), ("a/2", 1)]
    assert row["oldest_ms"] == row["since_ms"] + 5_000
    assert [s["filter"] for s in row["subscriptions"]] == ["a/#", "b"]
    again = await broker.connect(b"dev")
    assert len(await again.publishes(3)) == 3


async def test_deliveries_that_are_not_acknowledged_are_listed(broker: Broker) -> None:
    client = await broker.subscriber(b"dev", b"a")
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1", b"2")
    first, second = await client.next(Publish), await client.next(Publish)
    row = await told(broker, "dev")
    assert (row["connected"], row["waits"], row["under_way_count"]) == (True, 2, 2)
    assert [(d["topic"], d["packet_id"], d["state"]) for d in row["under_way"]] == [
        ("a", first.packet_id, "sent"),
        ("a", second.packet_id, "sent"),
    ]
    client.send(Puback(first.packet_id), Puback(second.packet_id))
    await client.quiet()
    assert (await told(broker, "dev"))["waits"] == 0


async def test_a_large_backlog_is_counted_whole(
    durable_broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = durable_broker
    monkeypatch.setattr("broker_ext.admin.session_backlog.READ_MAX", 10)
    await broker.offline_session(b"dev", b"a")
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", *(b"%d" % n for n in range(1500)))
    row = await told(broker, "dev")
    assert row["waits"] == 1500
    assert row["topics"][0]["waits"] < 1500


async def test_sessions_are_ordered_by_next_loss_and_then_by_backlog_size(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    publisher = await broker.connect(b"p", clean=True)
    for name, seconds in ((b"calm", None), (b"most", None), (b"soon", 3_700), (b"next", 3_600)):
        client = await broker.connect(name, version=5, expiry=seconds)
        await client.subscribe(name)
        await client.disconnect()
    await publisher.deliver(b"most", b"x" * 1000)
    await publisher.deliver(b"next", b"1")
    await publisher.deliver(b"soon", b"1", b"2")
    await broker.core.committer.drain()
    broker.clock.advance(ms=3_000_000)
    found = (await sessions(broker.core))["sessions"]
    assert [row["client_id"] for row in found] == ["next", "soon", "most", "calm", "p"]
    assert found[0]["expires_ms"] == found[0]["since_ms"] + 3_600_000


async def test_losses_reports_the_next_and_the_last_loss_for_each_cause() -> None:
    async with running(max_age_s=90_000.0, max_held_messages=3) as broker:
        publisher = await broker.connect(b"p", clean=True)
        await broker.offline_session(b"old", b"a")
        await broker.offline_session(b"idle", b"b")
        await publisher.deliver(b"a", b"1")
        assert (await losses(broker.core))["next"]["client_id"] == ""
        broker.clock.advance(ms=71_000_000)
        client = await broker.connect(b"leaving", version=5, expiry=3_600)
        await client.subscribe(b"c")
        await client.disconnect()
        await broker.offline_session(b"full", b"d")
        await publisher.deliver(b"c", b"1")
        await publisher.deliver(b"d", b"1", b"2", b"3", b"4")
        assert (await losses(broker.core))["next"]["client_id"] == ""
        broker.clock.advance(ms=2_880_000)
        now_ms = broker.clock.now_ms()
        told = await losses(broker.core)
        assert told["next"] == {"client_id": "leaving", "at_ms": now_ms + 720_000, "others": 1}
        assert told["last"]["client_id"] == ""
        await run_retention(broker.core)
        told = await losses(broker.core)
        assert told["last"] == {
            "client_id": "full",
            "at_ms": now_ms,
            "others": 0,
            "is_certain": True,
        }
        rows = (await sessions(broker.core))["sessions"]
        assert [row["client_id"] for row in rows[:4]] == ["leaving", "old", "full", "idle"]
        assert rows[1]["loses_ms"] == now_ms + 90_000_000 - 73_880_000
        assert rows[2]["now"]["text"] == (
            "is reset: queued messages were deleted (max_held_messages)"
        )
        await broker.connect(b"full")


@pytest.mark.parametrize(("expiry_h", "calm_h"), [(24, 19), (240, 215)])
async def test_a_sleeping_device_is_at_risk_only_near_its_expiry(broker, expiry_h, calm_h):
    client = await broker.connect(b"sleepy", version=5, expiry=expiry_h * 3600)
    await client.subscribe(b"a")
    await client.disconnect()
    await (await broker.connect(b"p", clean=True)).deliver(b"a", b"1")
    broker.clock.advance(ms=calm_h * 3_600_000)
    assert (await losses(broker.core))["next"]["client_id"] == ""
    broker.clock.advance(ms=2 * 3_600_000)
    assert (await losses(broker.core))["next"]["client_id"] == "sleepy"


async def test_a_cached_backlog_count_follows_new_expired_and_delivered_messages(
    durable_broker: Broker,
) -> None:
    """The session list and the session details must agree after each step."""
    broker = durable_broker
    publisher = await broker.connect(b"p", clean=True, version=5)
    await broker.offline_session(b"dev", b"a", b"short")

    async def waits() -> int:
        await broker.core.committer.drain()
        listed = (await sessions(broker.core))["sessions"][0]
        assert (await told(broker, "dev"))["waits"] == listed["waits"]
        count: int = listed["waits"]
        return count

    for number in range(1, 4):
        await publisher.deliver(b"a", b"1")
        assert await waits() == number
    publisher.publish(b"short", properties=Properties([(Property.MESSAGE_EXPIRY_INTERVAL, 1)]))
    await publisher.until_ping()
    assert await waits() == 4
    broker.clock.advance(ms=1_000)
    assert await waits() == 3
    client = await broker.connect(b"dev")
    await client.publishes(2)
    await client.disconnect()
    assert await waits() == 1


async def test_sessions_are_listed_while_a_commit_hangs(broker: Broker) -> None:
    await broker.offline_session(b"dev", b"a")
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1")
    gate = broker.store.hang_submit()
    publisher.publish(b"a", b"2")
    await publisher.quiet()
    async with asyncio.timeout(REPLY_TIMEOUT_S):
        assert (await sessions(broker.core))["sessions"][0]["waits"] == 1
    gate.release()
    await broker.core.committer.drain()


async def test_a_clean_session_is_shown_and_an_unknown_session_is_404(broker: Broker) -> None:
    await broker.connect(b"t", clean=True)
    row = await told(broker, "t")
    assert (row["kind"], row["events"][0]["kind"]) == ("transient", "connected")
    for name in ("nobody", "\0share/x"):
        with pytest.raises(OperationRefused) as refused:
            await told(broker, name)
        assert refused.value.code == 404


def nothing(store: MemoryStore) -> None:
    del store


def lose_the_beginning(store: MemoryStore) -> None:
    store._prune(Prune(4, 0, 10))


def lose_the_end(store: MemoryStore) -> None:
    faults.lose_tail(store, 1)


@pytest.mark.parametrize(
    ("settings", "fault", "code", "is_present"),
    [
        ({}, nothing, 200, True),
        ({}, lose_the_beginning, 410, False),
        ({"on_history_pruned": "skip"}, lose_the_beginning, 410, True),
        ({}, faults.restore, 409, True),
        ({"on_generation_change": "reset"}, faults.restore, 409, False),
        ({}, lose_the_end, 409, False),
    ],
)
async def test_the_resume_forecast_matches_the_real_connack(
    settings: dict[str, Any], fault: Callable[[MemoryStore], None], code: int, is_present: bool
) -> None:
    async with running(**settings) as broker:
        publisher = await broker.connect(b"p", clean=True)
        await broker.offline_session(b"all", b"a")
        await publisher.deliver(b"a", b"1")
        await publisher.deliver(b"a", b"2")
        await broker.offline_session(b"dev", b"a")
        for payload in (b"3", b"4", b"5"):
            await publisher.deliver(b"a", payload)
        await broker.core.committer.drain()
        await run_retention(broker.core)
        await broker.stop()
        fault(broker.store.inner)
        await broker.start()
        now = (await told(broker, "dev"))["now"]
        assert (now["code"], now["session_present"]) == (code, is_present), now
        page = await sessions(broker.core)
        assert now in [row["now"] for row in page["sessions"]]
        client = await broker.connect(b"dev")
        assert client.connack.session_present is is_present


async def test_the_forecast_for_a_deleted_session_is_a_reset(broker: Broker) -> None:
    await broker.offline_session(b"dev", b"a")
    assert await broker.core.forget(b"dev")
    now = (await told(broker, "dev"))["now"]
    assert now["session_present"] is False
    assert (now["code"], now["text"]) == (
        410,
        "is reset: an operator has deleted the session",
    )


async def test_a_repeated_report_is_not_described_as_another_reset(broker: Broker) -> None:
    await broker.offline_session(b"dev", b"a")
    assert await broker.core.forget(b"dev")
    await broker.offline_session(b"dev", b"a")
    now = (await told(broker, "dev"))["now"]
    assert (now["code"], now["session_present"]) == (410, False)
    assert now["text"].startswith("is kept, but the client gets Session Present 0 again")
    assert now["text"].endswith("an earlier reset (deleted)")
