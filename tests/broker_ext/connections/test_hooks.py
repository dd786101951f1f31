"""Order and delivery guarantees hold when an asynchronous ACL plugin checks every packet.

The mock plugin denies receiving "secret", and publishing or subscribing to "forbidden".
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from broker_ext.sessions.session import Session
from broker_ext.wire import Puback, Pubcomp, Publish, Pubrec, Pubrel, Suback
from tests.support.mqtt import Broker, running


@pytest.fixture
async def broker() -> AsyncIterator[Broker]:
    """A broker that asks the ACL plugin about every incoming packet and every delivery."""

    def prepare(broker: Broker) -> None:
        broker.slow = True

    async with running(prepare=prepare) as broker:
        broker.core.router.checks_acl = True
        yield broker


@pytest.mark.thorough
async def test_permitted_messages_arrive_in_order_and_denied_messages_are_skipped(
    broker: Broker,
) -> None:
    subscriber = await broker.subscriber(b"s", (b"#", 2))
    publisher = await broker.connect(b"p", clean=True)
    for n in range(600):
        publisher.publish(b"secret" if n % 3 else b"a", b"%d" % n, 1 + n % 2)
    expected = [b"%d" % n for n in range(0, 600, 3)]
    assert await subscriber.payloads(200) == expected
    await subscriber.quiet()
    assert broker.is_idle(b"s")


@pytest.mark.thorough
async def test_a_backlog_arrives_in_order_without_its_denied_messages(
    broker: Broker,
) -> None:
    await broker.offline_session(b"s", b"#")
    publisher = await broker.connect(b"p", clean=True)
    for n in range(1200):
        publisher.publish(b"secret" if n % 2 else b"a", b"%d" % n)
    for _ in range(1200):
        await publisher.next(Puback)
    await broker.restart()
    broker.core.router.checks_acl = True
    subscriber = await broker.connect(b"s")
    assert await subscriber.payloads(600) == [b"%d" % n for n in range(0, 1200, 2)]
    await subscriber.quiet()


async def test_a_message_that_may_not_be_published_is_acknowledged_and_dropped(
    broker: Broker,
) -> None:
    await broker.offline_session(b"s", b"#")
    publisher = await broker.connect(b"p")
    publisher.publish(b"forbidden", b"1", 1, packet_id=1)
    publisher.publish(b"forbidden", b"2", 2, packet_id=2)
    publisher.publish(b"a", b"3", 1, packet_id=3)
    assert (await publisher.next(Puback)).packet_id == 1
    assert (await publisher.next(Pubrec)).packet_id == 2
    assert (await publisher.next(Puback)).packet_id == 3
    publisher.send(Pubrel(2))
    await publisher.next(Pubcomp)
    assert await broker.history() == [b"3"]
    await publisher.quiet()


async def test_packets_are_handled_in_order_while_a_plugin_is_slow(broker: Broker) -> None:
    broker.slow_filters[b"slow"] = asyncio.Event()
    client = await broker.connect(b"c")
    client.send_bytes(b"\x82\x09\x00\x01\x00\x04slow\x01")
    client.publish(b"slow", b"1", 1)
    await client.quiet()
    broker.slow_filters[b"slow"].set()
    await client.next(Suback)
    got = {type(await client.any()), type(await client.any())}
    assert got == {Puback, Publish}


async def test_the_acl_also_checks_qos_0_and_clean_sessions(broker: Broker) -> None:
    subscriber = await broker.connect(b"s", clean=True)
    await subscriber.subscribe((b"#", 1))
    publisher = await broker.connect(b"p", clean=True)
    for n in range(40):
        publisher.publish(b"secret" if n % 2 else b"a", b"%d" % n, n // 2 % 2)
    got = await subscriber.payloads(20)
    assert sorted(got, key=int) == [b"%d" % n for n in range(0, 40, 2)]
    await subscriber.quiet()


async def test_a_client_that_leaves_while_a_plugin_is_asked_loses_nothing(
    broker: Broker,
) -> None:
    subscriber = await broker.subscriber(b"s", b"#")
    publisher = await broker.connect(b"p", clean=True)
    session = broker.session(b"s")
    asked, answer = asyncio.Event(), asyncio.Event()

    async def slow_check(topic: bytes) -> bool:
        del topic
        asked.set()
        await answer.wait()
        return True

    session.peer.hooks.may_receive = slow_check  # type: ignore[attr-defined]
    await publisher.deliver(b"a", b"1", b"2")
    await asked.wait()
    await subscriber.cut()
    again = await broker.connect(b"s")
    answer.set()
    assert await again.payloads(2) == [b"1", b"2"]
    await again.quiet()


# ------------------------------------------------------------------- rights that were revoked


@asynccontextmanager
async def blocked_acl(session: Session) -> AsyncIterator[asyncio.Event]:
    """Block a session's delivery checks. Yield an event that is set when a check begins."""
    answer, asked = asyncio.Event(), asyncio.Event()

    async def slow_check(topic: bytes) -> bool:
        asked.set()
        await answer.wait()
        return not topic.startswith(b"secret")

    session.peer.hooks.may_receive = slow_check  # type: ignore[attr-defined]
    yield asked
    answer.set()


@pytest.mark.parametrize("qos", [1, 2])
async def test_deliveries_claimed_before_a_crash_are_checked_again(qos: int) -> None:
    """Of two messages one was sent and not acknowledged, and one was not sent."""
    async with running(max_inflight=1) as broker:
        client = await broker.subscriber(b"c", (b"#", 2))
        broker.session(b"c").subscriber.window.ahead = 2
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"secret", b"1", b"2", qos=qos)
        await publisher.deliver(b"open", b"3", qos=qos)
        await client.publishes(1, ack=False)
        await broker.core.committer.drain()
        await broker.crash_and_restart(max_inflight=1)
        broker.core.router.checks_acl = True
        client = await broker.connect(b"c")
        for _ in range(2 if qos == 2 else 0):  # the client may hold these ids, so PUBREL frees them
            client.send(Pubcomp((await client.next(Pubrel)).packet_id))
        assert await client.payloads(1) == [b"3"]
        await client.quiet()
        assert await broker.unsettled(b"c") == []
        assert broker.core.metrics.forbidden == 2


async def test_a_retained_message_is_checked_again_before_it_is_resent() -> None:
    async with running() as broker:
        publisher = await broker.connect(b"p", clean=True)
        for topic in (b"open", b"secret"):
            publisher.publish(topic, topic, retain=True)
            await publisher.next(Puback)
        client = await broker.subscriber(b"c", (b"#", 1))
        assert len(await client.publishes(2, ack=False)) == 2
        await client.cut()
        broker.core.router.checks_acl = True
        client = await broker.connect(b"c")
        assert await client.payloads(1) == [b"open"]
        await client.quiet()
        assert await broker.unsettled(b"c") == []


async def test_a_revoked_subscription_is_paused_until_it_is_permitted_again(
    broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    """The pause includes the subscription's unacknowledged messages."""
    caplog.set_level("INFO", "amqtt_durable")
    client = await broker.subscriber(b"c", (b"a/#", 1), (b"b", 1), (b"$share/g/s", 1))
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a/1", b"claimed")
    await client.publishes(1, ack=False)
    await client.cut()
    broker.revoked = {b"a/#", b"s"}
    await publisher.deliver(b"a/1", b"while it was away")
    client = await broker.connect(b"c")
    assert client.connack.session_present
    for topic in (b"a/1", b"s", b"b"):
        await publisher.deliver(topic, topic)
    assert await client.payloads(1) == [b"b"]
    await client.quiet()
    assert "subscription $share/g/s and 1 more" in caplog.text
    await client.disconnect()
    broker.revoked = set()
    client = await broker.connect(b"c")
    await publisher.deliver(b"a/1", b"again")
    await publisher.deliver(b"s", b"shared")
    got = await client.publishes(6)
    own = [b"claimed", b"while it was away", b"a/1", b"again"]
    assert [p.payload for p in got if p.topic == b"a/1"] == own
    assert [p.payload for p in got if p.topic == b"s"] == [b"s", b"shared"]
    await client.quiet()


async def test_a_revoked_filter_can_be_unsubscribed_and_subscribed_again(broker: Broker) -> None:
    client = await broker.connect(b"c", version=5)
    await client.subscribe(b"a", b"b")
    await client.disconnect()
    broker.revoked = {b"a", b"b"}
    client = await broker.connect(b"c", version=5)
    assert await client.subscribe(b"a") == b"\x87"
    broker.revoked = set()
    assert await client.subscribe(b"a") == b"\x01"
    assert await client.unsubscribe(b"b", b"c") == b"\x00\x11"
    await client.deliver(b"a", b"1")
    assert await client.payloads(1) == [b"1"]
    assert len(broker.core.router._places) == 1


async def test_a_delivery_acknowledged_during_its_acl_check_is_not_resent(
    broker: Broker,
) -> None:
    """A client repeats the PUBREC that got lost with its last connection."""
    client = await broker.subscriber(b"c", (b"a", 2))
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1", qos=2)
    (sent,) = await client.publishes(1, ack=False)
    await client.cut()
    gate = broker.store.hang_read()  # before it is sent again
    client = await broker.connect(b"c")
    async with blocked_acl(broker.session(b"c")) as asked:
        gate.release()
        await asked.wait()
        client.send(Pubrec(sent.packet_id))
        assert await client.next(Pubrel) == Pubrel(sent.packet_id)
        client.send(Pubcomp(sent.packet_id))
        await client.quiet()
    await publisher.deliver(b"a", b"2", qos=2)
    assert await client.payloads(1) == [b"2"]


async def test_a_delivery_whose_acl_check_is_pending_at_disconnect_counts_as_unsent(
    broker: Broker,
) -> None:
    """So the message has no DUP flag later, and a group may reassign it even with QoS 2."""
    client = await broker.subscriber(b"c", (b"a", 2), (b"$share/g/s", 2))
    publisher = await broker.connect(b"p", clean=True)
    async with blocked_acl(broker.session(b"c")) as asked:
        await publisher.deliver(b"a", b"1", qos=2)
        await publisher.deliver(b"s", b"2", qos=2)
        await asked.wait()
        await broker.turns(lambda: len(broker.session(b"c").subscriber.window.inflights) == 2)
        await broker.core.committer.drain()
        await client.cut()
    other = await broker.subscriber(b"d", (b"$share/g/s", 2))
    assert await other.payloads(1) == [b"2"]
    client = await broker.connect(b"c")
    (first,) = await client.publishes(1)
    assert (first.payload, first.dup) == (b"1", False)
    await client.quiet()


async def test_retained_messages_beyond_the_queue_limit_wait_for_a_slow_plugin() -> None:
    """Retained messages with QoS 0 are not dropped, though they come faster than the answers."""

    def prepare(broker: Broker) -> None:
        broker.slow = True

    async with running(prepare=prepare, max_queued_messages=5) as broker:
        publisher = await broker.connect(b"p", clean=True)
        for n in range(50):
            publisher.publish(b"%d" % n, b"%d" % n, 0, retain=True)
        await publisher.quiet()
        broker.core.router.checks_acl = True
        client = await broker.connect(b"c", clean=True)
        await client.subscribe((b"#", 0))
        assert len(await client.publishes(50)) == 50
        await client.quiet()
        assert broker.core.metrics.dropped_qos0 == 0


async def test_a_topic_plugin_that_fails_loses_nothing(broker: Broker) -> None:
    client = await broker.subscriber(b"c", b"a")
    publisher = await broker.connect(b"p", clean=True)

    async def fails(topic: bytes) -> bool:
        raise RuntimeError(topic)

    broker.session(b"c").peer.hooks.may_receive = fails  # type: ignore[attr-defined]
    await publisher.deliver(b"a", b"1")
    await client.closed()
    client = await broker.connect(b"c")
    assert await client.payloads(1) == [b"1"]
