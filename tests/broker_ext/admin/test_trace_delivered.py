"""`trace` reports a past message as delivered, unless it may have been dropped for that client.

The admin operation `trace` tells what became of a message for each subscriber. The store keeps no
settled deliveries, so `trace` infers a delivery from the subscriber's position.
"""

import pytest

from broker_ext.access.acl import read_acl
from broker_ext.events.outcomes import DROPS_MAX
from broker_ext.wire import Properties, Puback, Publish, Reason
from broker_ext.wire.properties import Property
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.steps import outcomes, traced
from tests.support.retention import run_retention

BRIEF = Properties([(Property.MESSAGE_EXPIRY_INTERVAL, 1)])


async def test_an_acknowledged_message_is_delivered_after_compaction(durable_broker):
    broker = durable_broker
    broker.core.router.checks_acl = True
    client = await broker.subscriber(b"dev", b"a")
    await (await broker.connect(b"p", clean=True)).deliver(b"a", b"1")
    await client.publishes(1)
    await client.disconnect()
    assert outcomes(await traced(broker, "a")) == {"dev": "delivered"}
    broker.clock.advance(ms=60_000)
    await run_retention(broker.core)
    told = await traced(broker, "a")
    assert "stored_ms" not in told["message"]
    assert outcomes(told) == {"dev": "delivered"}


async def refuse_one(broker):
    """Publish a message that the subscriber ``dev`` answers with an error."""
    client = await broker.subscriber(b"dev", b"a", version=5)
    await (await broker.connect(b"p", clean=True)).deliver(b"a", b"1")
    publish = await client.next(Publish)
    client.send(Puback(publish.packet_id, Reason.UNSPECIFIED_ERROR))
    await client.disconnect()


async def test_a_message_that_was_dropped_before_the_start_is_not_called_delivered(durable_broker):
    broker = durable_broker
    await refuse_one(broker)
    assert outcomes(await traced(broker, "a")) == {"dev": "lost"}
    await broker.restart()
    (row,) = (await traced(broker, "a"))["subscribers"]
    assert row["outcome"] == "delivered or given up"
    assert "cannot tell" in row["why"]


@pytest.mark.parametrize("reason", ["rejected", "too_large", "never_acknowledged", "sink_failed"])
async def test_a_drop_that_is_no_longer_remembered_is_not_called_delivered(broker, reason):
    client = await broker.subscriber(b"dev", b"a")
    await (await broker.connect(b"p", clean=True)).deliver(b"a", b"1")
    await client.publishes(1)
    await client.disconnect()
    remember = broker.core.event_service.outcomes.remember
    remember(b"dev", 1, reason)
    for offset in range(DROPS_MAX):
        remember(b"other", 2 + offset, reason)
    assert outcomes(await traced(broker, "a")) == {"dev": "delivered or given up"}


async def test_a_message_that_expires_after_its_delivery_stays_delivered(durable_broker):
    broker = durable_broker
    client = await broker.subscriber(b"dev", b"a")
    (await broker.connect(b"p", clean=True, version=5)).publish(b"a", properties=BRIEF)
    await client.publishes(1)
    await client.disconnect()
    broker.clock.advance(ms=1000)
    assert outcomes(await traced(broker, "a")) == {"dev": "delivered"}
    await broker.restart()  # after a restart, the broker no longer knows that nothing was dropped
    assert outcomes(await traced(broker, "a")) == {"dev": "delivered or given up"}


async def test_an_acl_drop_affects_only_the_trace_of_the_denied_client(durable_broker, tmp_path):
    broker = durable_broker
    file = tmp_path / "acl"
    file.write_text("user ok\ntopic read #\nuser barred\ntopic read #\ntopic deny a/1\n")
    broker.core.router.checks_acl = True
    clients = {}
    for name in (b"ok", b"barred"):
        clients[name] = await broker.subscriber(name, b"a/#")
        broker.session(name).peer.acl = read_acl(file).of(name, name)
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a/1", b"1")
    await publisher.deliver(b"a/2", b"2")
    assert await clients[b"ok"].payloads(2) == [b"1", b"2"]
    assert await clients[b"barred"].payloads(1) == [b"2"]
    for client in clients.values():
        await client.quiet()
    told = await traced(broker, "a/1")
    assert outcomes(told) == {"ok": "delivered", "barred": "lost"}
    assert told["subscribers"][0]["why"].endswith("dropped: forbidden")
    broker.core.event_service.outcomes.drops.clear()  # as after many further drops
    told = await traced(broker, "a/1")
    assert outcomes(told) == {"ok": "delivered", "barred": "delivered or given up"}
    assert "cannot name them all: forbidden" in told["subscribers"][-1]["why"]


@pytest.mark.parametrize(
    ("topic", "offset", "outcome", "is_assumed"),
    [
        ("cmd/pump", 2, "delivered", False),
        ("cmd/pump", 1, "delivered", True),
        ("cmd/pmup", 2, "delivered or given up", True),
        ("cmd/pump", 3, "delivered or given up", True),
    ],
)
@pytest.mark.unix_socket
async def test_the_topic_of_a_deleted_message_is_not_taken_on_trust(
    durable_broker, tmp_path, topic, offset, outcome, is_assumed
):
    broker = durable_broker
    client = await broker.subscriber(b"dev", b"cmd/#")
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"cmd/pump", b"1", b"2")
    await publisher.deliver(b"cmd/valve", b"3")
    await client.publishes(3)
    await client.disconnect()
    broker.clock.advance(ms=60_000)
    await run_retention(broker.core)
    told = await traced(broker, topic, offset=offset)
    assert outcomes(told) == {"dev": outcome}
    assert told["message"].get("is_topic_assumed", False) == is_assumed
    async with controlled(broker, tmp_path):
        printed = (await command(tmp_path, "trace", topic, str(offset))).output
    assert ("topic cannot be checked" in printed) == is_assumed


async def test_a_deleted_message_of_another_topic_is_not_called_lost(durable_broker):
    broker = durable_broker
    await (await broker.subscriber(b"offline", b"a")).disconnect()
    client = await broker.subscriber(b"dev", b"b")
    await (await broker.connect(b"p", clean=True)).deliver(b"b", b"1")
    await client.publishes(1)
    await client.disconnect()
    broker.clock.advance(ms=60_000)
    await run_retention(broker.core)
    told = await traced(broker, "a", offset=1)
    assert told["message"]["is_topic_assumed"]
    assert outcomes(told) == {"offline": "delivered or given up"}
