"""A subscription that the ACL denies is paused, and keeps its backlog for a grace period.

The denial may be caused by an outage of the ACL's server, so the broker checks again later.
"""

import asyncio
import random

import pytest

from broker_ext.admin.session_backlog import queued_topics
from broker_ext.admin.trace import trace
from broker_ext.sessions import subscriber
from broker_ext.sessions.denials import CONFIRM_MS
from broker_ext.wire import Puback, Publish
from tests.broker_ext.sessions.acl import HOUR_MS, Acl, topics
from tests.broker_ext.sessions.followers import last
from tests.support.cases import nightly_except
from tests.support.mqtt import Hooks, running
from tests.support.receiver import Receiver


@pytest.fixture
def acl(broker, monkeypatch):
    return Acl(broker, monkeypatch)


@pytest.mark.thorough
async def test_a_backlog_outlives_a_denial_while_other_subscriptions_flow(
    durable_broker, monkeypatch
):
    broker, acl = durable_broker, Acl(durable_broker, monkeypatch)
    await broker.offline_session(b"c", b"a/#", b"b/#")
    await acl.publish(*topics(b"a", 1500), b"b/queued")
    acl.denied = (b"a",)
    client = await broker.connect(b"c")
    assert client.connack.session_present
    await acl.publish(b"a/meanwhile", b"b/live")
    assert await client.payloads(2) == [b"b/queued", b"b/live"]
    await client.quiet()
    await acl.prune_and_crash()
    client = await broker.connect(b"c")
    assert client.connack.session_present
    await acl.wait()
    await client.quiet()
    await acl.allow()
    await acl.publish(b"b/after")
    assert await client.payloads(1502) == [*topics(b"a", 1500), b"a/meanwhile", b"b/after"]
    await client.quiet()
    assert (broker.core.metrics.forbidden, broker.core.losses.denied) == (0, {})


@pytest.mark.parametrize("way", ["timer", "reconnect", "subscribe", "restart without an ACL"])
async def test_an_outage_in_the_middle_of_a_connection_loses_nothing(broker, acl, way):
    client = await broker.subscriber(b"c", b"a/#")
    acl.denied = (b"a",)
    await acl.publish(*topics(b"a", 50))
    await acl.paused()
    assert await client.subscribe(b"a/#") == b"\x80"
    acl.denied = ()
    if way == "timer":
        await acl.wait()
    elif way == "subscribe":
        client.send_subscribe(b"a/#")
    else:
        await (client.cut() if way == "reconnect" else broker.restart())
        client = await broker.connect(b"c")
    packets = [await client.any() for _ in range(51 if way == "subscribe" else 50)]
    got = [(p.payload, p.dup) for p in packets if isinstance(p, Publish)]
    assert got == [(topic, False) for topic in topics(b"a", 50)]


async def test_qos_0_of_a_paused_subscription_stays_in_its_backlog(broker, acl):
    await broker.offline_session(b"c", b"a/#", b"b")
    await acl.publish(b"a/0", b"b", qos=0)
    await acl.publish(b"a/1")
    acl.denied = (b"a",)
    client = await broker.connect(b"c")
    assert await client.payloads(1) == [b"b"]
    await acl.allow()
    assert await client.payloads(2) == [b"a/0", b"a/1"]
    assert broker.core.metrics.forbidden == 0


@pytest.mark.promise("P18")
async def test_resuming_does_not_repeat_messages_of_an_overlapping_qos_0_filter(broker, acl):
    await broker.offline_session(b"c", b"a/#", (b"+/0", 0))
    acl.denied = (b"a/#",)
    client = await broker.connect(b"c")
    await acl.publish(b"a/0", qos=0)
    await acl.publish(b"a/1")
    assert await client.payloads(1) == [b"a/0"]
    await acl.allow()
    assert await client.payloads(1) == [b"a/1"]


async def test_a_paused_subscription_keeps_topics_that_an_overlapping_filter_does_not_match(
    broker, acl
):
    await broker.offline_session(b"c", b"a/#", (b"+/0", 0))
    acl.denied = (b"a/#",)
    client = await broker.connect(b"c")
    await acl.publish(b"a/0", b"a/1", qos=0)
    await acl.publish(b"a/end")
    assert await client.payloads(1) == [b"a/0"]
    await acl.allow()
    assert await client.payloads(1) == [b"a/1"]


@pytest.mark.promise("P18")
@pytest.mark.parametrize("then", ["reconnect", "crash", "subscribe"])
async def test_qos_0_is_not_repeated_behind_the_backlog_of_a_resumed_subscription(
    disk, monkeypatch, then
):
    async with running(disk, max_inflight=1) as broker:
        acl = Acl(broker, monkeypatch)
        await broker.offline_session(b"c", b"a/#", (b"+/0", 0))
        await acl.publish(*topics(b"a/queued", 5))
        acl.denied = (b"a/#",)
        client = await broker.connect(b"c")
        await acl.publish(b"a/0", qos=0)
        assert await client.payloads(1) == [b"a/0"]
        await acl.allow()
        await client.next(Publish)  # not acknowledged, so the rest of the backlog waits
        await acl.publish(b"a/end")
        if then == "subscribe":
            await acl.publish(b"retained/0", qos=0, retain=True)
            client.send_subscribe((b"+/0", 0))
            while isinstance(await client.any(), Publish):
                pass
        await (broker.crash_and_restart() if then == "crash" else client.cut())
        client = await broker.connect(b"c")
        assert await client.payloads(6) == [*topics(b"a/queued", 5), b"a/end"]


async def test_one_wrong_answer_about_a_topic_loses_nothing(broker, acl, monkeypatch):
    client = await broker.subscriber(b"c", b"a")
    answers = iter([False, True])
    monkeypatch.setattr(Hooks, "may_receive", lambda *_: next(answers))
    await acl.publish(b"a")
    assert await client.payloads(1) == [b"a"]


async def test_a_denied_topic_of_an_allowed_subscription_is_skipped_and_counted(broker, acl):
    client = await broker.subscriber(b"c", b"a/#")
    acl.denied = (b"a/1",)
    await acl.publish(*topics(b"a", 3))
    assert await client.payloads(2) == [b"a/0", b"a/2"]
    assert (broker.core.metrics.forbidden, broker.core.losses.denied) == (1, {})


@pytest.mark.promise("P6")
async def test_denied_in_flight_messages_keep_their_packet_ids_and_use_no_send_quota(monkeypatch):
    monkeypatch.setattr(subscriber, "AHEAD_MIN", 1)
    async with running(max_inflight=2) as broker:
        acl = Acl(broker, monkeypatch)
        client = await broker.subscriber(b"c", (b"a/#", 2), b"b/#")
        await acl.publish(*topics(b"a", 6), qos=2)
        sent = await client.publishes(2, ack=False)
        await acl.prune_and_crash()  # after a crash, all claimed messages count as sent
        acl.denied = (b"a",)
        client = await broker.connect(b"c")
        await acl.publish(*topics(b"b", 9))
        assert await client.payloads(9) == topics(b"b", 9)
        await acl.allow()
        again = await client.publishes(6)
        assert [p.payload for p in again] == topics(b"a", 6)
        assert [(p.packet_id, p.dup) for p in again[:2]] == [(p.packet_id, True) for p in sent]


async def test_a_paused_subscription_keeps_its_unsent_retained_messages(monkeypatch):
    monkeypatch.setattr(subscriber, "AHEAD_MIN", 2)
    async with running(max_inflight=1) as broker:
        acl = Acl(broker, monkeypatch)
        await acl.publish(*topics(b"a", 9), retain=True)
        client = await broker.subscriber(b"c", b"a/#", b"b")
        (first,) = await client.publishes(1, ack=False)
        acl.denied = (b"a",)
        client.send(Puback(first.packet_id))
        await acl.publish(b"a/new", b"b")
        assert await client.payloads(1) == [b"b"]
        await client.disconnect()
        client = await broker.connect(b"c")
        await acl.allow()
        assert await client.payloads(9) == [*topics(b"a", 9)[1:], b"a/new"]


@pytest.mark.promise("P10")
async def test_resuming_does_not_repeat_messages_of_an_overlapping_subscription(broker, acl):
    await broker.offline_session(b"c", b"a/#", b"a/1")
    acl.denied = (b"a/#",)
    client = await broker.connect(b"c")
    await acl.publish(*topics(b"a", 3))
    assert await client.payloads(1) == [b"a/1"]
    await client.subscribe(b"a/2")  # a/2 was published before this subscription
    await acl.allow()
    assert await client.payloads(2) == [b"a/0", b"a/2"]
    await client.quiet()


async def test_operators_see_the_backlog_that_a_denied_subscription_will_receive(broker, acl):
    await broker.offline_session(b"c", b"a/#", b"a/1")
    acl.denied = (b"a/#",)
    client = await broker.connect(b"c")
    await acl.publish(*topics(b"a", 3))
    assert await client.payloads(1) == [b"a/1"]
    await client.quiet()
    await broker.core.committer.drain()
    assert (await broker.store.backlog(b"c")).messages == 2
    queued = await queued_topics(broker.core, await broker.store.snapshot(b"c"))
    assert list(queued) == [b"a/0", b"a/2"]
    traces = [await trace(broker.core, topic=f"a/{n}") for n in range(3)]
    assert [one["counts"] for one in traces] == [{"waits": 1}, {"delivered": 1}, {"waits": 1}]


async def test_after_the_grace_period_the_backlog_is_a_recorded_loss(durable_broker, monkeypatch):
    broker, acl = durable_broker, Acl(durable_broker, monkeypatch)
    client = await broker.subscriber(b"c", b"a/#")
    await acl.publish(b"a/in-flight")
    await client.publishes(1, ack=False)
    acl.denied = (b"a",)
    await acl.publish(*topics(b"a", 5))
    await acl.paused()
    assert broker.core.losses.denied == {b"c": broker.clock.now_ms() + HOUR_MS}
    await acl.wait(HOUR_MS - CONFIRM_MS)
    await acl.prune_and_crash()  # which does not prolong the period
    client = await broker.connect(b"c")
    await broker.turns(lambda: broker.session(b"c").subscriber.window.parked)
    assert broker.core.metrics.forbidden == 0
    await acl.wait(CONFIRM_MS)
    assert await broker.unsettled(b"c") == []
    (lost,) = await broker.store.losses()
    assert (lost.client_id, lost.kind, lost.messages) == (b"c", "denied", 6)
    assert broker.core.metrics.forbidden == 6
    await acl.prune_and_crash()
    assert await broker.history() == []
    client = await broker.connect(b"c")
    assert client.connack.session_present
    await acl.allow()
    await acl.publish(b"a/new")
    assert await client.payloads(1) == [b"a/new"]


async def test_rechecks_of_a_denied_subscription_back_off(broker, acl):
    await broker.offline_session(b"c", b"a/#")
    acl.denied = (b"a",)
    await broker.connect(b"c")
    acl.questions = 0
    for _ in range(100):
        await acl.publish(b"a/1")
        await acl.wait(1000)
    assert acl.questions == len([1, 3, 7, 15, 31, 61, 91])


@pytest.mark.promise("P15")
@pytest.mark.parametrize("qos", [1, 2])
async def test_a_group_keeps_its_backlog_while_its_only_member_is_denied(broker, acl, qos):
    client = await broker.subscriber(b"c", (b"$share/g/a/#", 2))
    await acl.publish(b"a/in-flight", qos=qos)
    await client.publishes(1, ack=False)
    acl.denied = (b"a",)
    await acl.publish(*topics(b"a", 150), qos=qos)
    await acl.paused()
    await client.cut()
    client = await broker.connect(b"c")
    await acl.wait()
    await client.quiet()
    await acl.allow()
    assert await client.payloads(151) == [b"a/in-flight", *topics(b"a", 150)]
    assert broker.core.metrics.forbidden == 0


@pytest.mark.campaign
@pytest.mark.promise("P5")
@pytest.mark.parametrize("seed", nightly_except(range(2), range(6)))
async def test_random_outages_and_crashes_deliver_all_once_and_in_order(disk, monkeypatch, seed):
    rng, device, sent = random.Random(seed), Receiver(), []  # noqa: S311
    prefixes = [b"a", b"b", b"c"]
    monkeypatch.setattr(subscriber, "AHEAD_MIN", 4)
    async with running(disk, max_inflight=3, max_connects_per_second=1000) as broker:
        acl = Acl(broker, monkeypatch)
        client = await broker.subscriber(b"c", *((prefix + b"/#", 2) for prefix in prefixes))
        for _ in range(50):
            new = [b"%s/%d" % (rng.choice(prefixes), len(sent) + n) for n in range(2)]
            sent += new
            await acl.publish(*new, qos=2)
            for _ in range(rng.randrange(6)):
                await device.read(client)
            if rng.random() < 0.4:
                await broker.turns(lambda: not broker.session(b"c")._authorizer.is_asking)
                acl.denied = tuple(rng.sample(prefixes, rng.randrange(3)))
                await acl.wait()
            if rng.random() < 0.2:
                await (client.cut() if rng.random() < 0.6 else acl.prune_and_crash())
                client = await broker.connect(b"c")
                assert client.connack.session_present
        while not broker.is_idle(b"c") or broker.core.losses.denied:
            await acl.allow()
            await device.read(client)
        assert sorted(device.payloads, key=lambda t: t[:1]) == sorted(sent, key=lambda t: t[:1])


async def test_a_follower_skips_no_messages_during_an_acl_outage(broker, monkeypatch):
    acl = Acl(broker, monkeypatch)
    await broker.offline_session(b"keeper", b"a/#")
    client = await broker.connect(b"c", version=5, clean=True)
    assert await client.subscribe(b"a/#", properties=last(0)) == b"\1"
    session = broker.session(b"c")
    acl.denied = (b"a",)
    await acl.publish(b"a/during")
    await broker.turns(lambda: session.has_ended or broker.core.metrics.forbidden)
    assert broker.core.metrics.forbidden == 0


async def test_more_qos_0_than_the_plugin_can_check_does_not_starve_qos_1(monkeypatch):
    async with running(max_queued_bytes=4096) as broker:
        acl, router = Acl(broker, monkeypatch), broker.core.router
        client = await broker.subscriber(b"c", b"#")
        asked = []

        async def may_receive(_, topic):
            asked.append(topic)
            if len(asked) == 50:
                await acl.publish(b"alarm")
            if len(asked) < 500:  # two messages arrive during each question
                router.publish(b"value", b"", 0)
                router.publish(b"value", b"", 0)
            await asyncio.sleep(0)
            return True

        monkeypatch.setattr(Hooks, "may_receive", may_receive)
        router.publish(b"value", b"", 0)
        before = 0
        while (await client.next(Publish)).topic != b"alarm":
            before += 1
        assert before < 100


async def test_pausing_one_subscription_keeps_the_order_of_another(broker, monkeypatch):
    acl, router = Acl(broker, monkeypatch), broker.core.router
    client = await broker.subscriber(b"c", b"a", b"status")
    acl.denied = (b"a",)
    router.publish(b"a", b"", 1)
    router.publish(b"status", b"Offline", 1)
    router.publish(b"status", b"Online", 0)
    assert await client.payloads(2) == [b"Offline", b"Online"]
