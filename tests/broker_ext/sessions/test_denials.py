"""A "no" of the ACL may be an outage: a denied subscription keeps its backlog for a while."""

from __future__ import annotations

import asyncio
import random

import pytest

from broker_ext.sessions import subscriber
from broker_ext.sessions.backoff import RECHECK_MS_MAX
from broker_ext.sessions.denials import CONFIRM_MS
from broker_ext.wire import Puback, Pubcomp, Publish, Pubrec, Pubrel
from tests.broker_ext.mqtt import Guard, running
from tests.broker_ext.sessions.test_feed import last

HOUR_MS = 3_600_000


class Site:
    """A broker whose ACL denies the filters and topics that begin with one of ``denied``."""

    def __init__(self, broker, monkeypatch):
        self.broker = broker
        self.denied = ()
        self.questions = 0
        broker.core.router.checks_acl = True
        monkeypatch.setattr(Guard, "may_subscribe", self.answer)
        monkeypatch.setattr(Guard, "may_receive", self.answer)

    async def answer(self, name):
        self.questions += 1
        await asyncio.sleep(0)
        return not name.startswith(self.denied)

    async def publish(self, *topics, qos=1, retain=False):
        """The payload of each message is its topic."""
        for topic in topics:
            self.broker.core.router.publish(topic, topic, qos, retain=retain)
        await self.broker.core.committer.drain()

    async def paused(self):
        await self.broker.turns(lambda: b"c" in self.broker.core.losses.denied)

    async def wait(self, ms=RECHECK_MS_MAX):
        """Let time pass, and the broker ask again."""
        self.broker.clock.advance(ms=ms)
        self.broker.core.registry.recheck_denied()
        await self.broker.turns(lambda: self.broker.session(b"c").denials._task is None)

    async def allow(self):
        self.denied = ()
        await self.wait()

    async def prune_and_crash(self):
        self.broker.core._checkpoint()
        await self.broker.core.committer.drain()
        self.broker.clock.advance(ms=10_000)
        await self.broker.core.retention.prune()
        await self.broker.crash_and_restart()
        self.broker.core.router.checks_acl = True


@pytest.fixture
def site(broker, monkeypatch):
    return Site(broker, monkeypatch)


def topics(prefix, count):
    return [b"%s/%d" % (prefix, n) for n in range(count)]


async def test_a_backlog_outlives_a_denial_while_other_subscriptions_flow(
    durable_broker, monkeypatch
):
    broker, site = durable_broker, Site(durable_broker, monkeypatch)
    await broker.sleeper(b"c", b"a/#", b"b/#")
    await site.publish(*topics(b"a", 1500), b"b/queued")
    site.denied = (b"a",)
    client = await broker.connect(b"c")
    assert client.connack.session_present
    await site.publish(b"a/meanwhile", b"b/live")
    assert await client.payloads(2) == [b"b/queued", b"b/live"]
    await client.quiet()
    await site.prune_and_crash()
    client = await broker.connect(b"c")
    assert client.connack.session_present
    await site.wait()
    await client.quiet()
    await site.allow()
    await site.publish(b"b/after")
    assert await client.payloads(1502) == [*topics(b"a", 1500), b"a/meanwhile", b"b/after"]
    await client.quiet()
    assert (broker.core.metrics.forbidden, broker.core.losses.denied) == (0, {})


@pytest.mark.parametrize("way", ["timer", "reconnect", "subscribe", "restart without an ACL"])
async def test_an_outage_in_the_middle_of_a_connection_loses_nothing(broker, site, way):
    client = await broker.subscriber(b"c", b"a/#")
    site.denied = (b"a",)
    await site.publish(*topics(b"a", 50))
    await site.paused()
    assert await client.subscribe(b"a/#") == b"\x80"
    site.denied = ()
    if way == "timer":
        await site.wait()
    elif way == "subscribe":
        client.send_subscribe(b"a/#")
    else:
        await (client.cut() if way == "reconnect" else broker.restart())
        client = await broker.connect(b"c")
    packets = [await client.any() for _ in range(51 if way == "subscribe" else 50)]
    got = [(p.payload, p.dup) for p in packets if isinstance(p, Publish)]
    assert got == [(topic, False) for topic in topics(b"a", 50)]


async def test_qos_0_of_a_paused_subscription_is_dropped_and_counted(broker, site):
    await broker.sleeper(b"c", b"a/#", b"b")
    await site.publish(b"a/0", b"b", qos=0)
    await site.publish(b"a/1")
    site.denied = (b"a",)
    client = await broker.connect(b"c")
    await site.allow()
    assert await client.payloads(2) == [b"b", b"a/1"]
    assert broker.core.metrics.forbidden == 1


async def test_one_wrong_answer_about_a_topic_loses_nothing(broker, site, monkeypatch):
    client = await broker.subscriber(b"c", b"a")
    answers = iter([False, True])
    monkeypatch.setattr(Guard, "may_receive", lambda *_: next(answers))
    await site.publish(b"a")
    assert await client.payloads(1) == [b"a"]


async def test_a_denied_topic_of_an_allowed_subscription_is_skipped_and_counted(broker, site):
    client = await broker.subscriber(b"c", b"a/#")
    site.denied = (b"a/1",)
    await site.publish(*topics(b"a", 3))
    assert await client.payloads(2) == [b"a/0", b"a/2"]
    assert (broker.core.metrics.forbidden, broker.core.losses.denied) == (1, {})


@pytest.mark.promise("P6")
async def test_messages_in_flight_wait_with_their_ids_and_take_no_room(monkeypatch):
    monkeypatch.setattr(subscriber, "AHEAD_MIN", 1)
    async with running(max_inflight=2) as broker:
        site = Site(broker, monkeypatch)
        client = await broker.subscriber(b"c", (b"a/#", 2), b"b/#")
        await site.publish(*topics(b"a", 6), qos=2)
        sent = await client.publishes(2, ack=False)
        await site.prune_and_crash()  # all four claims count as sent
        site.denied = (b"a",)
        client = await broker.connect(b"c")
        await site.publish(*topics(b"b", 9))
        assert await client.payloads(9) == topics(b"b", 9)
        await site.allow()
        again = await client.publishes(6)
        assert [p.payload for p in again] == topics(b"a", 6)
        assert [(p.packet_id, p.dup) for p in again[:2]] == [(p.packet_id, True) for p in sent]


async def test_retained_messages_that_were_due_wait_too(monkeypatch):
    monkeypatch.setattr(subscriber, "AHEAD_MIN", 2)
    async with running(max_inflight=1) as broker:
        site = Site(broker, monkeypatch)
        await site.publish(*topics(b"a", 9), retain=True)
        client = await broker.subscriber(b"c", b"a/#", b"b")
        (first,) = await client.publishes(1, ack=False)
        site.denied = (b"a",)
        client.send(Puback(first.packet_id))
        await site.publish(b"a/new", b"b")
        assert await client.payloads(1) == [b"b"]
        await client.disconnect()
        client = await broker.connect(b"c")
        await site.allow()
        assert await client.payloads(9) == [*topics(b"a", 9)[1:], b"a/new"]


@pytest.mark.promise("P10")
async def test_what_an_overlapping_subscription_has_delivered_does_not_come_again(broker, site):
    await broker.sleeper(b"c", b"a/#", b"a/1")
    site.denied = (b"a/#",)
    client = await broker.connect(b"c")
    await site.publish(*topics(b"a", 3))
    assert await client.payloads(1) == [b"a/1"]
    await client.subscribe(b"a/2")  # too late for that message
    await site.allow()
    assert await client.payloads(2) == [b"a/0", b"a/2"]
    await client.quiet()


async def test_after_the_grace_period_the_backlog_is_a_recorded_loss(durable_broker, monkeypatch):
    broker, site = durable_broker, Site(durable_broker, monkeypatch)
    client = await broker.subscriber(b"c", b"a/#")
    await site.publish(b"a/in-flight")
    await client.publishes(1, ack=False)
    site.denied = (b"a",)
    await site.publish(*topics(b"a", 5))
    await site.paused()
    assert broker.core.losses.denied == {b"c": broker.clock.now_ms() + HOUR_MS}
    await site.wait(HOUR_MS - CONFIRM_MS)
    await site.prune_and_crash()  # which does not prolong the period
    client = await broker.connect(b"c")
    await broker.turns(lambda: broker.session(b"c").subscriber.window.parked)
    assert broker.core.metrics.forbidden == 0
    await site.wait(CONFIRM_MS)
    assert await broker.unsettled(b"c") == []
    (lost,) = await broker.store.losses()
    assert (lost.client_id, lost.kind, lost.messages) == (b"c", "denied", 6)
    assert broker.core.metrics.forbidden == 6
    await site.prune_and_crash()
    assert await broker.history() == []
    client = await broker.connect(b"c")
    assert client.connack.session_present
    await site.allow()
    await site.publish(b"a/new")
    assert await client.payloads(1) == [b"a/new"]


async def test_a_server_in_trouble_is_asked_less_and_less(broker, site):
    await broker.sleeper(b"c", b"a/#")
    site.denied = (b"a",)
    await broker.connect(b"c")
    site.questions = 0
    for _ in range(100):
        await site.publish(b"a/1")
        await site.wait(1000)
    assert site.questions == len([1, 3, 7, 15, 31, 61, 91])


@pytest.mark.promise("P15")
@pytest.mark.parametrize("qos", [1, 2])
async def test_a_group_keeps_its_backlog_while_its_only_member_is_denied(broker, site, qos):
    client = await broker.subscriber(b"c", (b"$share/g/a/#", 2))
    await site.publish(b"a/in-flight", qos=qos)
    await client.publishes(1, ack=False)
    site.denied = (b"a",)
    await site.publish(*topics(b"a", 150), qos=qos)
    await site.paused()
    await client.cut()
    client = await broker.connect(b"c")
    await site.wait()
    await client.quiet()
    await site.allow()
    assert await client.payloads(151) == [b"a/in-flight", *topics(b"a", 150)]
    assert broker.core.metrics.forbidden == 0


class Device:
    """Receives with QoS 2, over many connections."""

    def __init__(self):
        self.got = []
        self.open_ids = set()

    async def read(self, client):
        for packet in await client.until_ping():
            if isinstance(packet, Pubrel):
                self.open_ids.discard(packet.packet_id)
                client.send(Pubcomp(packet.packet_id))
                continue
            if packet.packet_id not in self.open_ids:
                self.got.append(packet.payload)
            self.open_ids.add(packet.packet_id)
            client.send(Pubrec(packet.packet_id))


@pytest.mark.promise("P5")
@pytest.mark.parametrize("seed", range(6))
async def test_random_outages_and_crashes_deliver_all_once_and_in_order(disk, monkeypatch, seed):
    rng, device, sent = random.Random(seed), Device(), []  # noqa: S311
    prefixes = [b"a", b"b", b"c"]
    monkeypatch.setattr(subscriber, "AHEAD_MIN", 4)
    async with running(disk, max_inflight=3, max_connects_per_second=1000) as broker:
        site = Site(broker, monkeypatch)
        client = await broker.subscriber(b"c", *((prefix + b"/#", 2) for prefix in prefixes))
        for _ in range(50):
            new = [b"%s/%d" % (rng.choice(prefixes), len(sent) + n) for n in range(2)]
            sent += new
            await site.publish(*new, qos=2)
            for _ in range(rng.randrange(6)):
                await device.read(client)
            if rng.random() < 0.4:
                await broker.turns(lambda: not broker.session(b"c")._authorizer.is_asking)
                site.denied = tuple(rng.sample(prefixes, rng.randrange(3)))
                await site.wait()
            if rng.random() < 0.2:
                await (client.cut() if rng.random() < 0.6 else site.prune_and_crash())
                client = await broker.connect(b"c")
                assert client.connack.session_present
        while not broker.is_idle(b"c") or broker.core.losses.denied:
            await site.allow()
            await device.read(client)
        assert sorted(device.got, key=lambda t: t[:1]) == sorted(sent, key=lambda t: t[:1])


async def test_a_feed_does_not_move_past_messages_during_an_outage(broker, monkeypatch):
    site = Site(broker, monkeypatch)
    await broker.sleeper(b"keeper", b"a/#")
    client = await broker.connect(b"c", version=5, clean=True)
    assert await client.subscribe(b"a/#", properties=last(0)) == b"\1"
    session = broker.session(b"c")
    site.denied = (b"a",)
    await site.publish(b"a/during")
    await broker.turns(lambda: session.has_ended or broker.core.metrics.forbidden)
    assert broker.core.metrics.forbidden == 0


async def test_more_qos_0_than_the_plugin_can_check_does_not_starve_qos_1(monkeypatch):
    async with running(max_queued_bytes=4096) as broker:
        site, router = Site(broker, monkeypatch), broker.core.router
        client = await broker.subscriber(b"c", b"#")
        asked = []

        async def may_receive(_, topic):
            asked.append(topic)
            if len(asked) == 50:
                await site.publish(b"alarm")
            if len(asked) < 500:  # two messages arrive during each question
                router.publish(b"value", b"", 0)
                router.publish(b"value", b"", 0)
            await asyncio.sleep(0)
            return True

        monkeypatch.setattr(Guard, "may_receive", may_receive)
        router.publish(b"value", b"", 0)
        before = 0
        while (await client.next(Publish)).topic != b"alarm":
            before += 1
        assert before < 100


async def test_pausing_one_subscription_keeps_the_order_of_another(broker, monkeypatch):
    site, router = Site(broker, monkeypatch), broker.core.router
    client = await broker.subscriber(b"c", b"a", b"status")
    site.denied = (b"a",)
    router.publish(b"a", b"", 1)
    router.publish(b"status", b"Offline", 1)
    router.publish(b"status", b"Online", 0)
    assert await client.payloads(2) == [b"Offline", b"Online"]
