"""A bridge between two real amqtt-durable brokers, a gateway (`edge`) and a `hub`."""

import pytest

from broker_ext.history.followers import UNUSED_S
from broker_ext.wire import Properties, Property, Puback, Publish
from tests.broker_ext.bridges.steps import (
    IN,
    OUT,
    SESSION,
    bridge,
    bridged,
    connected,
    events,
    gateway,
    in_time,
    losses,
    publish,
)
from tests.support.mqtt import running
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

BOTH = {"pattern": "#", "direction": "both", "qos": 2, "remote_prefix": "site/"}
VERSIONS = pytest.mark.parametrize("version", [3, 4, 5])


@pytest.fixture
def hub(broker):
    return broker


@pytest.mark.main_path
@VERSIONS
@pytest.mark.parametrize("qos", [0, 1, 2])
async def test_messages_cross_both_ways_once_and_do_not_come_back(hub, version, qos):
    async with gateway(hub, BOTH, version=version) as edge:
        await connected(edge)
        here, there = await edge.subscriber(b"a", (b"#", 2)), await hub.subscriber(b"b", (b"#", 2))
        for payload in (b"1", b"2"):  # an echo of the first round would come before the second
            await publish(edge, b"up", payload, qos=qos)
            crossed = await there.publishes(1) + await here.publishes(1)
            await publish(hub, b"site/down", payload, qos=qos)
            crossed += await here.publishes(1) + await there.publishes(1)
            assert [one.topic for one in crossed] == [b"site/up", b"up", b"down", b"site/down"]
            assert {(one.payload, one.qos) for one in crossed} == {(payload, qos)}
        assert bridge(edge).metrics.received == 2


async def test_the_pattern_limits_the_qos(hub):
    async with gateway(hub, OUT | {"qos": 0}, IN | {"qos": 1}) as edge:
        await connected(edge)
        here, there = (
            await edge.subscriber(b"a", (b"in", 2)),
            await hub.subscriber(b"b", (b"out", 2)),
        )
        await publish(edge, b"out", b"x", qos=2)
        await publish(hub, b"in", b"x", qos=2)
        assert [one.qos for one in await there.publishes(1) + await here.publishes(1)] == [0, 1]


@VERSIONS
async def test_retained_messages_cross_once_and_are_deleted_across(hub, version):
    await publish(hub, b"site/theirs", b"t", retain=True)
    async with running() as edge:
        await publish(edge, b"ours", b"o", retain=True)
        await edge.restart(bridges=bridged(hub.port, BOTH, version=version))
        await until(
            lambda: hub.core.retained.get(b"site/ours") and edge.core.retained.get(b"theirs")
        )
        await until(lambda: bridge(edge).metrics.sent == 1)
        bridge(edge).link.connection.abort("cut")
        await connected(edge, 2)
        await publish(edge, b"ours", b"", retain=True)
        await publish(hub, b"site/theirs", b"", retain=True)
        await until(lambda: not len(hub.core.retained) and not len(edge.core.retained))
        await until(lambda: bridge(edge).metrics.sent >= 2)
        assert bridge(edge).metrics.sent == 2
        assert bridge(edge).metrics.received <= 3, "only an unacknowledged one may come again"


async def test_properties_cross_both_ways(hub):
    pairs = (
        (Property.MESSAGE_EXPIRY_INTERVAL, 60),
        (Property.RESPONSE_TOPIC, b"reply"),
        (Property.CORRELATION_DATA, b"\xff\x00"),
        (Property.USER_PROPERTY, (b"unit", b"kWh")),
    )
    async with gateway(hub, OUT, IN) as edge:
        await connected(edge)
        for source, target, topic in ((edge, hub, b"out/a"), (hub, edge, b"in/a")):
            subscriber = await target.subscriber(b"s", topic, version=5)
            (await source.connect(version=5)).publish(topic, b"x", properties=Properties(pairs))
            assert set((await subscriber.next(Publish)).properties.pairs) == set(pairs)


@pytest.mark.parametrize("asks_plugins", [False, True])
async def test_clients_may_publish_to_a_reserved_topic_that_is_bridged(hub, asks_plugins):
    shadow = {"pattern": "+/update", "local_prefix": "$shadow/", "remote_prefix": "things/"}
    async with gateway(hub, shadow) as edge:
        edge.slow = asks_plugins
        there, pump = await hub.subscriber(b"b", b"#"), await edge.connect(version=5)
        pump.publish(b"$shadow/pump/delete", b"no")
        pump.publish(b"$shadow/pump/update", b"yes")
        assert [(await pump.next(Puback)).reason for _ in range(2)] == [0x90, 0]
        assert (await there.next(Publish)).topic == b"things/pump/update"


async def test_other_dollar_topics_cross_both_ways_and_are_queued_with_any_qos(hub, remote):
    patterns = {"pattern": "$aws/#", "direction": "both"}, {"pattern": "#"}
    async with gateway(remote, *patterns) as edge:  # it never answers
        await publish(edge, b"$other/a", b"no pattern")
        for qos in (0, 1):
            await publish(edge, b"$aws/up", b"%d" % qos, qos=qos)
        there = await hub.subscriber(b"b", b"$aws/up", b"$other/#")
        await edge.restart(bridges=bridged(hub.port, *patterns))
        assert await there.payloads(2) == [b"0", b"1"]
        here = await edge.subscriber(b"a", b"$aws/down")
        await there.deliver(b"$aws/down", b"command")
        assert await here.payloads(1) == [b"command"]


async def test_the_backlog_from_before_the_first_connection_crosses_in_order(hub, remote, disk):
    async with gateway(remote, backend=disk) as edge:  # it never answers
        for qos in (1, 0, 2):
            await publish(edge, b"out/a", b"%d" % qos, qos=qos)
        there = await hub.subscriber(b"b", b"#")
        await edge.restart(bridges=bridged(hub.port))
        assert await there.payloads(3) == [b"1", b"0", b"2"]
        assert await losses(edge) == []


async def test_state_topics_follow_the_connection(hub):
    async with gateway(hub, state_topic="site/state", local_state_topic="out/state") as edge:
        there = await hub.subscriber(b"b", b"#")
        await connected(edge)
        here = await edge.subscriber(b"a", b"out/state")
        assert await here.payloads(1) == [b"1"]
        bridge(edge).link.connection.abort("cut")
        assert await here.payloads(2) == [b"0", b"1"]
    states = await there.publishes(4)
    assert [(one.topic, one.payload) for one in states] == 2 * [
        (b"site/state", b"1"),
        (b"site/state", b"0"),
    ]
    assert hub.core.retained.get(b"site/state").payload == b"0"


@pytest.mark.parametrize(("version", "reason"), [(4, "remote-session-lost"), (5, "remote-deleted")])
async def test_a_session_that_the_remote_broker_lost_is_a_recorded_loss(hub, version, reason):
    async with gateway(hub, IN, client_id="edge", version=version) as edge:
        await connected(edge)
        assert await hub.core.forget(b"edge")
        await connected(edge, 2)
        (event,) = events(edge, "bridge_session_lost")
        assert (event["bridge"], event["code"], event["reason"]) == ("up", 410, reason)
        here = await edge.subscriber(b"a", b"in/a")
        await publish(hub, b"in/a", b"subscribed again")
        assert await here.payloads(1) == [b"subscribed again"]
        await until(lambda: hub.is_idle(b"edge"))
        await edge.restart()
        await connected(edge)
        assert await losses(edge) == [(SESSION, 410, reason)]


async def test_removed_patterns_are_unsubscribed_on_both_brokers(hub):
    async with gateway(hub, OUT, IN, client_id="edge") as edge:
        await connected(edge)
        other = {"pattern": "other", "direction": "both"}
        await edge.restart(bridges=bridged(hub.port, other, client_id="edge"))
        await connected(edge)
        await in_time(edge, lambda: not bridge(edge).session.outdated, hub)
        assert [one.filter for one in (await hub.snapshot(b"edge")).subscriptions] == [b"other"]
        await until(lambda: len(bridge(edge).link.session.subscriber.subscriptions) == 2)
        stored = (await edge.snapshot(SESSION)).subscriptions
        assert [one.filter for one in stored if one.qos] == [b"other"]


async def test_a_bridge_that_leaves_the_configuration_keeps_its_backlog_for_a_week(hub):
    async with gateway(hub) as edge:
        await edge.restart(bridges=())
        await publish(edge, b"out/a", b"kept")
        assert (await edge.snapshot(SESSION)).consumer.expiry_s == UNUSED_S
        there = await hub.subscriber(b"b", b"#")
        await edge.restart(bridges=bridged(hub.port))
        assert await there.payloads(1) == [b"kept"]
        assert (await edge.snapshot(SESSION)).consumer.expiry_s is None
