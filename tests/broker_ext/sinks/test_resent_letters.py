"""Resent dead letters neither cause nor extend the slowdown after many rejections.

The clock stands still unless a test advances it, so a slowed destination gets nothing more.
"""

from itertools import count

import pytest

from broker_ext.admin.outbox import outbox_reissue_many
from broker_ext.config.sinks import BridgeSettings
from broker_ext.wire import Reason
from storage.api.outbox import SESSIONS
from tests.broker_ext.bridges.steps import bridge, bridged, connected, gateway, in_time, publish
from tests.broker_ext.sinks.receiver import Answer
from tests.broker_ext.sinks.remote import scripted
from tests.broker_ext.sinks.steps import advance, sink
from tests.broker_ext.sinks.webhooks import with_endpoint
from tests.support.mqtt import running
from tests.support.waiting import until

REJECTIONS_MAX = 5
LETTERS = 3 * (REJECTIONS_MAX - 1)


def deny_bad(packet):
    return Reason.NOT_AUTHORIZED if packet.payload == b"bad" else 0


@pytest.fixture(params=["webhook", "bridge sink", "bridge", "bridge with retained messages"])
async def site(request, monkeypatch):
    """A broker whose destination rejects the payload `bad`, and has made LETTERS dead letters."""
    monkeypatch.setattr("broker_ext.bridges.sending.REJECTIONS_MAX", REJECTIONS_MAX)
    monkeypatch.setattr("broker_ext.sinks.policy.REJECTIONS_MAX", REJECTIONS_MAX)
    monkeypatch.setattr("broker_ext.sinks.results.SETTLE_S", 0)
    if request.param == "webhook":
        async with with_endpoint(filters=("out/#",), workers=1) as (broker, receiver):
            receiver.decide = lambda request: Answer(422 if request.body == b"bad" else 204)
            yield await Site(broker, sink(broker), b"alerts").with_letters()
        return
    async with scripted() as hub:
        hub.decide = deny_bad
        if request.param == "bridge sink":
            address = {"host": "127.0.0.1", "port": hub.port}
            up = BridgeSettings(name="up", filters=("out/#",), inflight=1, **address)
            async with running(sinks=(up,)) as broker:
                yield await Site(broker, sink(broker, "up"), b"up").with_letters()
        else:
            async with gateway(hub) as broker:
                await connected(broker)
                retain = "retained" in request.param
                yield await Site(broker, bridge(broker), SESSIONS, retain=retain).with_letters()


class Site:
    def __init__(self, broker, destination, queue, *, retain=False):
        self.broker, self.destination, self.metrics = broker, destination, destination.metrics
        self._queue, self._retain, self._topics = queue, retain, count()

    @property
    def delivered(self):
        return self.metrics.sent if self._queue == SESSIONS else self.metrics.done

    async def publish(self, *payloads):
        for payload in payloads:
            topic = b"out/%d" % next(self._topics)
            await publish(self.broker, topic, payload, retain=self._retain)

    async def with_letters(self):
        await self.publish(*([b"bad"] * (REJECTIONS_MAX - 1) + [b"good"]) * 3)
        await until(lambda: (self.metrics.dead, self.delivered) == (LETTERS, 3))
        return self

    async def resend(self):
        await self.broker.core.committer.drain()
        ids = tuple(one.id for one in await self.broker.store.outbox.dead_letters(self._queue))
        await outbox_reissue_many(self.broker.core, message_ids=ids, actor="ann")
        await self.broker.core.reissued.look()


async def test_letters_that_are_rejected_again_do_not_hold_up_a_new_message(site):
    await site.resend()
    await site.publish(b"good")
    await until(lambda: (site.metrics.dead, site.delivered) == (2 * LETTERS, 4))


async def test_nor_do_they_count_towards_the_rejections_of_new_messages(site):
    await site.resend()
    await site.publish(*[b"bad"] * (REJECTIONS_MAX - 1), b"good")
    dead = 2 * LETTERS + REJECTIONS_MAX - 1
    await until(lambda: (site.metrics.dead, site.delivered) == (dead, 4))


async def test_they_do_not_extend_a_slowdown(site):
    await site.publish(*[b"bad"] * REJECTIONS_MAX)
    await until(lambda: site.metrics.dead == LETTERS + REJECTIONS_MAX)
    await site.resend()
    await site.publish(b"good")
    await advance(site.broker, ms=1000)
    await until(lambda: (site.metrics.dead, site.delivered) == (2 * (LETTERS + REJECTIONS_MAX), 4))


async def test_a_resend_does_not_let_a_destination_reject_the_whole_backlog(site):
    await site.resend()
    await site.publish(*[b"bad"] * 4 * REJECTIONS_MAX)
    await until(lambda: site.metrics.dead >= 2 * LETTERS + REJECTIONS_MAX)
    await until(lambda: site.destination.trouble.startswith(("every message", "the remote broker")))
    assert site.metrics.dead == 2 * LETTERS + REJECTIONS_MAX


@pytest.mark.parametrize("site", ["bridge"], indirect=True)
async def test_a_bridge_that_holds_back_a_rejected_message_gets_past_resent_letters(site):
    await site.publish(*[b"bad"] * (REJECTIONS_MAX + 1))
    await until(lambda: site.destination.trouble.startswith("the remote broker refuses"))
    await site.resend()
    await site.publish(b"good")
    begun_s = site.broker.clock.monotonic()
    await in_time(site.broker, lambda: site.delivered == 4)
    assert site.broker.clock.monotonic() - begun_s < REJECTIONS_MAX


async def test_retained_values_that_a_new_bridge_sends_are_no_resent_letters(monkeypatch):
    monkeypatch.setattr("broker_ext.bridges.sending.REJECTIONS_MAX", REJECTIONS_MAX)
    async with scripted() as hub, running() as broker:
        hub.decide = deny_bad
        for number in range(LETTERS):
            await publish(broker, b"out/%d" % number, b"bad", retain=True)
        await broker.restart(bridges=bridged(hub.port))
        await until(lambda: bridge(broker).trouble.startswith("the remote broker refuses"))
        assert bridge(broker).metrics.dead == REJECTIONS_MAX
