"""Events and receipts with bridges, webhooks and the ACL.

``edge`` is a broker with a bridge to the fake broker ``remote``. ``listen`` subscribes a backend to
events. ``send`` publishes one command for each given id. ``heard`` returns the backend's new
events. ``receipts`` returns new receipts as (subscriber, command id, outcome). ``answering`` runs
the HTTP endpoint of a webhook. ``done`` waits until the sink has delivered a number of messages.
"""

import json

from broker_ext.wire import Puback, Publish, Reason
from tests.broker_ext.bridges.conftest import remote  # noqa: F401 - a fixture
from tests.broker_ext.bridges.steps import bridged, connected
from tests.broker_ext.events.backend import (
    OPTIONS,
    assert_nothing_is_left,
    heard,
    listen,
    receipts,
    send,
    settled,
)
from tests.broker_ext.sinks.receiver import answering
from tests.broker_ext.sinks.steps import done
from tests.broker_ext.sinks.webhooks import bodies, hook
from tests.support.mqtt import Variant, running
from tests.support.waiting import until

COMMANDS = {"pattern": "cmd/#", "qos": 1}


async def test_a_bridge_gets_receipts_and_its_lost_session_is_an_event(files, remote):  # noqa: F811
    async with running(files, **OPTIONS, bridges=bridged(remote.port, COMMANDS, version=5)) as edge:
        await listen(edge)
        await send(edge, b"cmd/a", b"1", b"2")
        end = await remote.accept()
        first, second = await end.next(Publish), await end.next(Publish)
        end.send(Puback(first.packet_id), Puback(second.packet_id, Reason.NOT_AUTHORIZED))
        await until(lambda: edge.core.bridges.bridges[0].metrics.dead)
        assert await receipts(edge) == [
            ("$bridge/up", b"1", "delivered"),
            ("$bridge/up", b"2", "rejected"),
        ]
        end.abort()
        await remote.accept()
        await connected(edge, 2)
        await settled(edge)
        await edge.stop()
        await edge.start(**OPTIONS)
        (event,) = await heard(edge)
        assert event["on"] == b"$events/bridge_session_lost/up"
        assert (event["bridge"], event["code"], event["reason"]) == (
            "up",
            410,
            "remote-session-lost",
        )


async def test_a_bridge_that_forwards_events_lets_no_client_forge_one(files, remote):  # noqa: F811
    events = {"pattern": "$events/#", "qos": 1}
    async with running(files, **OPTIONS, bridges=bridged(remote.port, events)) as edge:
        client = await edge.connect(b"dev", clean=True, version=5)
        client.publish(b"$events/reset/other")
        assert (await client.next(Puback)).reason == Reason.TOPIC_NAME_INVALID
        end = await remote.accept()
        assert (await end.next(Publish)).topic == b"$events/connected/dev"


async def test_a_webhook_receives_crash_events_and_does_not_count_as_a_subscriber(files):
    async with answering() as receiver:
        sinks = hook(receiver, filters=("$events/+/dev", "$events/dropped/+", "cmd/#"), workers=1)
        async with running(files, **OPTIONS, sinks=sinks) as broker:
            await broker.connect(b"dev")
            await done(broker, 1)
            await broker.crash_and_restart()
            await send(broker, b"cmd/dev", b"{}")
            await done(broker, 4)
            reasons = [json.loads(body).get("reason") for body in bodies(receiver)]
            assert reasons == [None, "crash", "no_subscriber", None]


async def test_a_removed_webhook_does_not_affect_no_subscriber_receipts(files):
    async with answering() as receiver, running(files, **OPTIONS) as broker:
        await listen(broker)
        await broker.restart(**OPTIONS, sinks=hook(receiver, filters=("cmd/#",)))
        await broker.restart(**OPTIONS)
        await send(broker, b"cmd/dev", b"1")
        assert await receipts(broker) == [(None, b"1", "no_subscriber")]
        await broker.offline_session(b"dev", b"cmd/#")
        broker.clock.advance(ms=8 * 86_400_000)
        await broker.core._expire()
        await send(broker, b"cmd/dev", b"2")
        assert await receipts(broker) == []


async def test_a_message_that_the_acl_denies_has_a_forbidden_receipt(files, monkeypatch):
    monkeypatch.setattr(Variant, "has_plugin", True)
    async with running(files, receipts=("#",), denial_grace_s=10) as broker:
        await listen(broker)
        await broker.subscriber(b"one", b"+/a")
        await send(broker, b"secret/a", b"topic")
        await until(lambda: broker.core.metrics.forbidden)
        await broker.offline_session(b"two", b"cmd/two")
        await send(broker, b"cmd/two", b"backlog")
        broker.revoked.add(b"cmd/two")
        await broker.connect(b"two")
        await settled(broker)
        broker.clock.advance(ms=11_000)
        broker.session(b"two").denials.recheck()
        await until(lambda: broker.core.losses.recent)
        assert await receipts(broker) == [
            ("one", b"topic", "forbidden"),
            ("two", b"backlog", "forbidden"),
        ]
        await assert_nothing_is_left(broker)
