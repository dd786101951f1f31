"""Followers: clean MQTT 5 clients that read the history from a position of their choice.

The User Properties of the SUBSCRIBE give the start: ``after`` a position, or the ``last`` n
messages. Each delivery carries its position.

``place`` returns a delivery's position. ``verdict`` returns a SUBACK's Reason String and User
Properties.
"""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from broker_ext.sessions.follower import FOLLOWER_SUBSCRIPTIONS_MAX
from broker_ext.wire import Disconnect, Properties, Puback
from broker_ext.wire.properties import Property
from storage.api.errors import StoreUnavailable
from tests.broker_ext.sessions.followers import (
    REFUSED,
    after,
    ask,
    asking,
    last,
    place,
    reader,
    verdict,
)
from tests.support.mqtt import Broker, publisher, running
from tests.support.retention import run_retention


@pytest.fixture
async def history_broker() -> AsyncIterator[Broker]:
    """A broker that stores all messages of k/#, even without subscribers."""
    async with running(history_filters=("k/#",), retain_for_s=1000.0) as broker:
        yield broker


async def test_a_follower_resumes_from_its_own_position(history_broker: Broker) -> None:
    broker = history_broker
    sender = await publisher(broker)
    for number in range(10):
        await sender.deliver(b"k/%d" % (number % 3), b"%d" % number, qos=1 + number % 2)
    client = await reader(broker)
    suback = await ask(client, last(4), (b"k/#", 2))
    assert suback.reasons == b"\2"
    got = await client.publishes(4)
    assert [p.payload for p in got] == [b"6", b"7", b"8", b"9"]
    assert [p.qos for p in got] == [1, 2, 1, 2]
    generation = broker.core.opened.log.generation
    assert [place(p) for p in got] == [(generation, n) for n in (7, 8, 9, 10)]
    await client.cut()
    await sender.deliver(b"k/0", b"while away")
    client = await reader(broker)
    assert (await ask(client, after((generation, 8)), (b"k/#", 2))).reasons == b"\2"
    await sender.deliver(b"k/0", b"live")
    got = await client.publishes(4)
    assert [(p.payload, place(p)) for p in got] == [
        (b"8", (generation, 9)),
        (b"9", (generation, 10)),
        (b"while away", (generation, 11)),
        (b"live", (generation, 12)),
    ]
    assert not any(p.retain or p.dup for p in got)
    await client.quiet()


async def test_a_position_stays_valid_after_a_crash(disk: Any) -> None:
    async with running(disk, history_filters=("k/#",), retain_for_s=1000.0) as broker:
        sender = await publisher(broker)
        await sender.deliver(b"k/1", *(b"%d" % n for n in range(5)))
        client = await reader(broker)
        await ask(client, last(5), b"k/#")
        got = await client.publishes(5, ack=False)
        position = place(got[2])
        assert position is not None
        await broker.crash_and_restart()
        client = await reader(broker)
        assert (await ask(client, after(position), b"k/#")).reasons == b"\1"
        assert await client.payloads(2) == [b"3", b"4"]


async def test_an_ordinary_subscription_gets_no_position_properties(history_broker: Broker) -> None:
    client = await reader(history_broker)
    unrelated = asking((b"resume", b"maybe"), (b"position", b"7"))
    assert (await ask(client, unrelated, (b"k/#", 1))).reasons == b"\1"
    sender = await publisher(history_broker)
    await sender.deliver(b"k/1", b"m")
    (packet,) = await client.publishes(1)
    assert packet.properties is None


async def test_a_delivery_keeps_its_properties_identifiers_and_options(
    history_broker: Broker,
) -> None:
    client = await reader(history_broker)
    properties = last(0, identifier=5)
    assert (await ask(client, properties, (b"k/#", 1 | 0x08))).reasons == b"\1"
    sender = await publisher(history_broker)
    sent = Properties(
        ((Property.MESSAGE_EXPIRY_INTERVAL, 60), (Property.USER_PROPERTY, (b"position", b"theirs")))
    )
    sender.publish(b"k/1", b"m", 1, retain=True, properties=sent)
    (packet,) = await client.publishes(1)
    assert packet.retain
    assert packet.properties is not None
    assert packet.properties.get(Property.SUBSCRIPTION_IDENTIFIER) == 5
    assert packet.properties.get(Property.MESSAGE_EXPIRY_INTERVAL) == 60
    assert packet.properties.all(Property.USER_PROPERTY) == (
        (b"position", b"1"),
        (b"generation", history_broker.core.opened.log.generation.encode()),
        (b"position", b"theirs"),
    )


async def test_qos_0_messages_come_live_without_a_position(history_broker: Broker) -> None:
    client = await reader(history_broker)
    await ask(client, last(0), (b"k/#", 2))
    sender = await publisher(history_broker)
    await sender.deliver(b"k/1", b"0", qos=0)
    await sender.deliver(b"k/1", b"1", qos=1)
    got = sorted(await client.publishes(2), key=lambda p: p.payload)
    assert [(p.qos, place(p) is None) for p in got] == [(0, True), (1, False)]
    await client.quiet()


async def test_a_granted_qos_0_reads_the_history_too(history_broker: Broker) -> None:
    sender = await publisher(history_broker)
    await sender.deliver(b"k/1", b"1", qos=2)
    client = await reader(history_broker)
    assert (await ask(client, last(1), (b"k/#", 0))).reasons == b"\0"
    (packet,) = await client.publishes(1)
    assert (packet.qos, place(packet)) == (0, (history_broker.core.opened.log.generation, 1))


async def test_no_local_applies_to_messages_from_the_history(history_broker: Broker) -> None:
    client = await reader(history_broker)
    await client.deliver(b"k/1", b"own")
    sender = await publisher(history_broker)
    await sender.deliver(b"k/1", b"other")
    await ask(client, last(2), (b"k/#", 1 | 0x04))
    assert await client.payloads(1) == [b"other"]
    await client.deliver(b"k/1", b"own again")
    await client.quiet()


@pytest.mark.thorough
async def test_the_backlog_of_a_slow_follower_stays_in_the_store(history_broker: Broker) -> None:
    sender = await publisher(history_broker)
    for _ in range(20):
        await sender.deliver(b"k/1", *(bytes(100) for _ in range(100)))
    client = await reader(history_broker, properties=Properties(((Property.RECEIVE_MAXIMUM, 2),)))
    await ask(client, last(2_000), b"k/#")
    got = await client.publishes(2, ack=False)
    await client.quiet()
    session: Any = history_broker.core.registry.owners[b"r"]
    assert not session.subscriber.window.ready
    for packet in got:
        client.send(Puback(packet.packet_id))
    got += await client.publishes(1_998)
    offsets = [found[1] for p in got if (found := place(p)) is not None]
    assert offsets == list(range(1, 2_001))


# ----------------------------------------------------------------------------------- refusals


async def test_0x83_a_position_whose_messages_are_gone_is_refused() -> None:
    async with running(history_filters=("k/#",), max_messages=3) as broker:
        sender = await publisher(broker)
        for number in range(10):
            await sender.deliver(b"k/1", b"%d" % number)
        await run_retention(broker.core)
        await broker.restart()  # so that none is left in memory
        client = await reader(broker)
        generation = broker.core.opened.log.generation
        suback = await ask(client, after((generation, 3)), b"k/#", b"k/2")
        assert suback.reasons == bytes((REFUSED, REFUSED))
        text, pairs = verdict(suback)
        assert text == b"resume: 410 history-pruned"
        assert pairs == {b"resume": b"410 history-pruned", b"position": b"3", b"floor": b"7"}
        assert (await ask(client, after((generation, 3)), b"k/2")).reasons == b"\1"  # lost nothing
        assert (await ask(client, after((generation, 7)), b"k/#")).reasons == b"\1"
        assert await client.payloads(3) == [b"7", b"8", b"9"]
        assert broker.core.metrics.feeds_refused == 1


async def test_a_position_of_another_generation_or_ahead_is_refused(history_broker: Broker) -> None:
    client = await reader(history_broker)
    generation = history_broker.core.opened.log.generation
    suback = await ask(client, after(("0" * 32, 0)), b"k/#")
    assert suback.reasons == bytes((REFUSED,))
    text, pairs = verdict(suback)
    assert text == b"resume: 409 generation-changed"
    assert pairs[b"generation"] == generation.encode()
    suback = await ask(client, after((generation, 1)), b"k/#")
    assert verdict(suback)[0] == b"resume: 409 position-ahead"
    assert not history_broker.core.registry.owners[b"r"].subscriber.subscriptions


async def test_a_filter_outside_history_filters_cannot_be_resumed(history_broker: Broker) -> None:
    await history_broker.offline_session(b"s", b"#")
    sender = await publisher(history_broker)
    await sender.deliver(b"other", b"m")
    client = await reader(history_broker)
    suback = await ask(client, after((history_broker.core.opened.log.generation, 0)), b"other")
    assert verdict(suback)[0] == b"resume: 410 history-pruned"
    assert (await ask(client, last(1), b"other")).reasons == b"\1"  # a count is still allowed
    assert await client.payloads(1) == [b"m"]


@pytest.mark.parametrize(
    ("pairs", "what"),
    [
        (((b"resume-position", b"7"),), b"incomplete"),
        (((b"resume-generation", b"0"),), b"incomplete"),
        (((b"previous-count", b"1"), (b"resume-position", b"7")), b"incomplete"),
        (((b"previous-count", b"1"), (b"previous-count", b"1")), b"asked-twice"),
        (((b"previous-count", b"-1"),), b"not-a-number"),
        (((b"previous-count", b""),), b"not-a-number"),
        (((b"previous-count", "٣".encode()),), b"not-a-number"),
        (((b"previous-count", b"9" * 500),), b"not-a-number"),
        (((b"previous-count", b"100001"),), b"previous-count-too-large"),
        (((b"resume-generation", b"0"), (b"resume-position", b"0x7")), b"not-a-number"),
    ],
)
async def test_a_malformed_start_position_is_refused_with_400(
    history_broker: Broker, pairs: tuple[tuple[bytes, bytes], ...], what: bytes
) -> None:
    client = await reader(history_broker)
    suback = await ask(client, asking(*pairs), b"k/#", b"forbidden")
    assert suback.reasons == bytes((REFUSED, 0x87))
    assert verdict(suback)[0] == b"resume: 400 " + what
    await client.quiet()


async def test_a_persistent_session_cannot_request_a_start_position(history_broker: Broker) -> None:
    client = await history_broker.connect(b"d", version=5)
    suback = await ask(client, last(0), b"k/#")
    assert suback.reasons == bytes((REFUSED,))
    assert verdict(suback)[0] == b"resume: 400 stored-session"


async def test_the_acl_applies_to_followers(history_broker: Broker) -> None:
    history_broker.core.router.checks_acl = True
    sender = await publisher(history_broker)
    await history_broker.offline_session(b"s", b"#")
    await sender.deliver(b"secret", b"m")
    await sender.deliver(b"open", b"m")
    client = await reader(history_broker)
    suback = await ask(client, last(2), b"#", b"forbidden/x")
    assert suback.reasons == b"\1\x87"
    assert [p.topic for p in await client.publishes(1)] == [b"open"]
    await client.quiet()


async def test_0x97_follower_subscriptions_per_client_are_limited(history_broker: Broker) -> None:
    client = await reader(history_broker)
    for number in range(FOLLOWER_SUBSCRIPTIONS_MAX):
        assert (await ask(client, last(0), b"k/%d" % number)).reasons == b"\1"
    assert (await ask(client, last(0), b"k/x")).reasons[0] == 0x97
    assert await client.unsubscribe(b"k/0") == b"\0"
    assert (await ask(client, last(0), b"k/x")).reasons == b"\1"


# ------------------------------------------------------------------ the end of a subscription


async def test_pruning_during_a_read_disconnects_the_follower_with_410() -> None:
    async with running(history_filters=("k/#",), max_messages=20) as broker:
        sender = await publisher(broker)
        await sender.deliver(b"k/1", *(bytes(100_000) for _ in range(10)))
        await broker.restart()
        sender = await publisher(broker)
        client = await reader(broker, properties=Properties(((Property.RECEIVE_MAXIMUM, 1),)))
        await ask(client, last(10), b"k/#")
        (packet,) = await client.publishes(1, ack=False)
        for _ in range(60):  # more than is kept in memory
            await sender.deliver(b"k/1", *(bytes(10_000) for _ in range(10)))
        await run_retention(broker.core)
        client.send(Puback(packet.packet_id))
        while not isinstance(packet := await client.any(), Disconnect):
            client.send(Puback(packet.packet_id))
        assert packet.reason == REFUSED
        assert packet.properties is not None
        assert packet.properties.get(Property.REASON_STRING) == b"resume: 410 history-pruned"
        await client.closed()


async def test_a_failed_store_read_refuses_the_subscribe(history_broker: Broker) -> None:
    sender = await publisher(history_broker)
    await sender.deliver(b"k/1", b"m")
    await history_broker.restart()
    client = await reader(history_broker)
    history_broker.store.fail_read(StoreUnavailable("I/O error"))
    suback = await ask(client, after((history_broker.core.opened.log.generation, 0)), b"k/#")
    assert suback.reasons == b"\x80"
    history_broker.store.heal()
    assert (await ask(client, last(1), b"k/#")).reasons == b"\1"
    assert await client.payloads(1) == [b"m"]


async def test_a_filter_is_served_by_the_newest_subscribe(history_broker: Broker) -> None:
    client = await reader(history_broker)
    sender = await publisher(history_broker)
    await client.subscribe(b"k/1")
    await ask(client, last(0), b"k/1", b"k/2")
    await sender.deliver(b"k/1", b"by position")
    (packet,) = await client.publishes(1)
    assert place(packet) is not None
    await client.subscribe(b"k/1")
    await sender.deliver(b"k/1", b"as ever")
    (packet,) = await client.publishes(1)
    assert place(packet) is None
    await sender.deliver(b"k/2", b"by position")
    (packet,) = await client.publishes(1)
    assert place(packet) is not None
    assert await client.unsubscribe(b"k/2", b"k/1", b"k/1") == b"\0\0\x11"
    await sender.deliver(b"k/1", b"to nobody")
    await sender.deliver(b"k/2", b"to nobody")
    await client.quiet()


async def test_a_closed_connection_removes_its_follower_subscriptions(broker: Broker) -> None:
    for end in ("disconnect", "cut", "takeover"):
        client = await reader(broker)
        await ask(client, last(0), b"a/#", b"b")
        assert len(broker.core.router._places) == 2
        if end == "takeover":
            await broker.connect(b"r", clean=True)
            await client.closed()
        else:
            await getattr(client, end)()
        assert len(broker.core.router._places) == 0
        assert not broker.core.history._open
