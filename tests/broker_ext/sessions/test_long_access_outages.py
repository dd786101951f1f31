"""An outage of the whole access server ends no grace period, but a failure for one topic does.

amqtt's HTTP plugin asks a real server, and the broker runs on a manual clock.
"""

import asyncio
from collections import Counter, defaultdict
from functools import partial

import pytest
from amqtt.contexts import Action
from amqtt.contrib.http import TopicAuthHttpPlugin

from broker_ext.plugin import outages
from broker_ext.plugin.access_server import HttpTopics
from broker_ext.plugin.views import SessionView
from broker_ext.sessions import backoff
from broker_ext.sessions.denials import CONFIRM_MS
from broker_ext.wire import Puback
from tests.broker_ext.sessions.acl import HOUR_MS, topics
from tests.support.access_server import RECEIVE, SUBSCRIBE, access_server, http_plugin
from tests.support.clock import ManualClock
from tests.support.mqtt import Hooks, running
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

MINUTE_MS = 60_000


class Deployment:
    """A broker whose topic checks go to the mock ``server``."""

    def __init__(self, broker, server, plugin):
        self.broker, self.server, self.core = broker, server, broker.core
        self._topics = HttpTopics(plugin, broker.clock)
        self.outages = self._topics.outages
        self._views = defaultdict(SessionView)

    def _view_of(self, hooks):
        view = self._views[id(hooks)]
        view.client_id = view.username = "device" if hooks else "superuser"
        return view

    async def ask(self, topic, action=Action.PUBLISH, hooks=None):
        view = self._view_of(hooks)
        return await self._topics.ask(session=view, topic=topic.decode(), action=action)

    async def downtime(self, topic=b"failed", hooks=None):
        return await self.outages.downtime(self._view_of(hooks), topic.decode())

    def fail(self, condition=lambda _: True, status=503):
        self.server.answer = lambda question: status if condition(question) else 200

    def recover(self):
        self.fail(lambda _: False)

    def questions_about(self, topic):
        return sum(one.topic == topic.decode() for one in self.server.questions)

    async def retries(self):
        """Wait until a waiting publisher has asked again, and has handled the answer."""
        count = len(self.server.questions)
        await until(lambda: len(self.server.questions) >= count + 4)

    async def publisher_waits(self, ms, step_ms=20 * MINUTE_MS):
        await self.retries()
        for _ in range(ms // step_ms):
            self.broker.clock.advance(ms=step_ms)
            await self.retries()

    async def subscriber_waits(self, ms, step_ms=10 * MINUTE_MS):
        session = self.broker.session(b"c")
        for _ in range(ms // step_ms):
            self.broker.clock.advance(ms=step_ms)
            self.core.registry.recheck_denied()
            await until(
                lambda: (
                    session.denials._task is None
                    and not session.subscriber.sender.authorizer.is_asking
                )
            )

    async def backlog(self):
        """Queue five messages for the offline client ``c``."""
        await self.broker.offline_session(b"c", b"a/#")
        for topic in topics(b"a", 5):
            self.core.router.publish(topic, topic, 1)
        await self.core.committer.drain()


@pytest.fixture
async def deployment(monkeypatch, request):
    monkeypatch.setattr(backoff, "RECHECK_MS_MIN", 1)
    monkeypatch.setattr(backoff, "RECHECK_MS_MAX", 1)
    async with (
        access_server(lambda _: 200) as server,
        http_plugin(TopicAuthHttpPlugin, server) as plugin,
        running(**getattr(request, "param", {})) as broker,
    ):
        it = Deployment(broker, server, plugin)
        broker.slow = broker.core.router.checks_acl = True
        for action in Action:
            monkeypatch.setattr(
                Hooks, f"may_{action.value}", lambda one, name, act=action: it.ask(name, act, one)
            )
        monkeypatch.setattr(Hooks, "access_downtime", lambda one, name: it.downtime(name, one))
        yield it


ANY_GRACE = pytest.mark.parametrize("deployment", [{}, {"denial_grace_s": 0}], indirect=True)

# ------------------------------------------------------------------------------- publishers


@pytest.mark.main_path
@ANY_GRACE
@pytest.mark.parametrize("has_worked", [True, False])
async def test_a_publish_waits_through_an_outage_of_five_hours(deployment, has_worked):
    device = await deployment.broker.connect(b"device")
    if has_worked:
        await device.deliver(b"a", b"before")
    deployment.fail()
    device.publish(b"a", b"reading", 1, retain=True)
    await deployment.publisher_waits(5 * HOUR_MS)
    assert await device.until_ping() == []
    deployment.recover()
    await device.next(Puback)
    assert await (await deployment.broker.subscriber(b"c", b"a")).payloads(1) == [b"reading"]


async def test_a_server_that_recovers_slowly_has_the_rest_of_the_grace_period(deployment):
    subscriber = await deployment.broker.subscriber(b"c", b"#")
    device = await deployment.broker.connect(b"device")
    deployment.fail()
    device.publish(b"a", b"reading", 1)
    await deployment.publisher_waits(3 * HOUR_MS)
    deployment.fail(lambda question: question.topic == "a", 429)
    await deployment.publisher_waits(40 * MINUTE_MS)
    deployment.recover()
    assert await subscriber.payloads(1) == [b"reading"]


@ANY_GRACE
async def test_an_overloaded_server_that_allows_a_few_requests_is_still_down(deployment):
    device = await deployment.broker.connect(b"device")
    await device.deliver(b"a", b"before")
    deployment.fail(lambda question: question.topic != "lucky" or not lucky, 429)
    lucky = False
    device.publish(b"a", b"reading", 1)
    for _ in range(10):
        await deployment.publisher_waits(1000, step_ms=1000)
        lucky = True
        assert await deployment.ask(b"lucky")
        await deployment.publisher_waits(30_000, step_ms=30_000)
        lucky = False
    assert await device.until_ping() == []
    deployment.recover()
    await device.next(Puback)
    assert deployment.core.metrics.dropped_publish_denied == 0


async def test_denials_of_other_clients_do_not_hide_an_outage(deployment):
    device = await deployment.broker.connect(b"device")
    await device.deliver(b"a", b"before")
    deployment.server.answer = lambda question: 403 if question.topic == "malformed" else 500
    device.publish(b"a", b"reading", 1)
    for _ in range(3):
        await deployment.publisher_waits(HOUR_MS)
        assert await deployment.ask(b"malformed") is False
    assert await device.until_ping() == []
    deployment.recover()
    await device.next(Puback)


@pytest.mark.parametrize("earlier", [[], [b"good"], [b"bad"], [b"bad", b"good"], [b"good", b"bad"]])
async def test_a_topic_that_fails_alone_does_not_block_the_only_device(deployment, earlier):
    device = await deployment.broker.connect(b"device")
    for topic in earlier:
        await device.deliver(topic, b"")
    deployment.fail(lambda question: question.topic == "bad", 500)
    device.publish(b"bad", b"", 1)
    if b"good" not in earlier:  # the waiting message is the only other question
        device.publish(b"good", b"", 1)
    await deployment.publisher_waits(2000, step_ms=1000)
    deployment.broker.clock.advance(ms=HOUR_MS + MINUTE_MS)
    await device.next(Puback)
    assert deployment.core.metrics.dropped_publish_denied == 1


@pytest.mark.parametrize("topics_of_devices", [[[b"a", b"b"]], [[b"a"], [b"b"]]])
async def test_a_superuser_that_needs_no_database_does_not_hide_an_outage(
    deployment, topics_of_devices
):
    devices = [await deployment.broker.connect() for _ in topics_of_devices]
    for device, names in zip(devices, topics_of_devices, strict=True):
        for name in names:
            await device.deliver(name, b"before")
    deployment.fail(lambda question: question.username != "superuser", 500)
    for device, names in zip(devices, topics_of_devices, strict=True):
        device.publish(names[0], b"reading", 1)
    for topic in topics(b"command", 5):
        await deployment.publisher_waits(HOUR_MS)
        assert await deployment.ask(topic)
        assert deployment.outages.is_failing()
    deployment.recover()
    for device in devices:
        await device.next(Puback)
    assert deployment.core.metrics.dropped_publish_denied == 0


@pytest.mark.parametrize("names", [[b"bad/0"], [b"bad/0", b"bad/1", b"bad/2"]])
async def test_a_kind_of_topic_that_begins_to_fail_blocks_no_device(deployment, names):
    devices = [await deployment.broker.connect() for _ in names]
    for device, name in zip(devices, names, strict=True):
        for topic in (b"good", name, name):
            await device.deliver(topic, b"")
    deployment.fail(lambda question: question.topic.startswith("bad"), 500)
    for device, name in zip(devices, names, strict=True):
        device.publish(name, b"", 1)
    await until(lambda: min(map(deployment.questions_about, names)) >= 7)
    deployment.broker.clock.advance(ms=HOUR_MS)
    for device in devices:
        await device.next(Puback)


async def test_an_outage_does_not_give_a_failing_topic_a_new_grace_period(deployment):
    device = await deployment.broker.connect(b"device")
    await device.deliver(b"good", b"")
    for _ in range(2):
        deployment.fail()
        device.publish(b"bad", b"", 1)
        await deployment.publisher_waits(HOUR_MS)
        assert await device.until_ping() == []
        deployment.fail(lambda question: question.topic == "bad")
        deployment.broker.clock.advance(ms=MINUTE_MS)
        if not deployment.core.metrics.dropped_publish_denied:
            await deployment.retries()
            deployment.broker.clock.advance(ms=HOUR_MS)
        await device.next(Puback)


async def test_a_thousand_waiting_clients_share_one_probe_a_second(deployment):
    await deployment.ask(b"a")
    deployment.fail()
    for _ in range(3):
        found = await asyncio.gather(*(deployment.downtime() for _ in range(1000)))
        assert Counter(one.is_down for one in found) == {True: 1000}
        deployment.broker.clock.advance(ms=1000)
    assert len(deployment.server.questions) == 1 + 3


async def test_a_server_that_hangs_is_down(deployment, monkeypatch):
    monkeypatch.setattr(outages, "PROBE_TIMEOUT_S", 0.01)
    await deployment.ask(b"a")
    deployment.server.answer = lambda _: asyncio.Event().wait()
    deployment.broker.clock.advance(ms=HOUR_MS)
    assert await deployment.downtime() == (HOUR_MS, True)


# ------------------------------------------------------------------------------ subscribers


@pytest.mark.main_path
@ANY_GRACE
async def test_a_backlog_outlasts_an_outage_of_five_hours(deployment):
    await deployment.backlog()
    deployment.fail()
    client = await deployment.broker.connect(b"c")
    await deployment.subscriber_waits(5 * HOUR_MS)
    deployment.recover()
    await deployment.subscriber_waits(1000, step_ms=1000)
    assert await client.payloads(5) == topics(b"a", 5)
    assert not deployment.core.losses.recent


@pytest.mark.parametrize("reconnects", [False, True])
@pytest.mark.parametrize("action", [SUBSCRIBE, RECEIVE])
async def test_a_backlog_outlasts_an_overload_before_and_after_an_outage(
    deployment, action, reconnects
):
    def overload():
        deployment.fail(lambda question: question.acc == action, 429)

    await deployment.ask(b"other")
    await deployment.backlog()
    overload()
    client = await deployment.broker.connect(b"c")
    await deployment.subscriber_waits(10 * MINUTE_MS)
    deployment.fail()
    await deployment.subscriber_waits(3 * HOUR_MS)
    overload()
    if reconnects:
        client = await deployment.broker.connect(b"c")
    await deployment.subscriber_waits(30 * MINUTE_MS)
    deployment.recover()
    await deployment.subscriber_waits(1000, step_ms=1000)
    assert await client.payloads(5) == topics(b"a", 5)


@pytest.mark.parametrize("status", [403, 500])
async def test_a_denial_or_a_failure_of_one_filter_still_drops_the_backlog(deployment, status):
    await deployment.ask(b"other")
    await deployment.backlog()
    deployment.fail(lambda question: question.topic == "a/#", status)
    await deployment.broker.connect(b"c")
    await deployment.subscriber_waits(50 * MINUTE_MS)
    assert not deployment.core.losses.recent
    await deployment.subscriber_waits(10 * MINUTE_MS if status == 403 else 30 * MINUTE_MS)
    assert [lost.messages for lost in deployment.core.losses.recent] == [5]


async def test_a_denial_after_an_outage_has_to_be_confirmed(deployment):
    """A server may deny everything while it starts."""
    await deployment.backlog()
    deployment.fail()
    await deployment.broker.connect(b"c")
    await deployment.subscriber_waits(3 * HOUR_MS)
    deployment.fail(status=403)
    await deployment.subscriber_waits(CONFIRM_MS - MINUTE_MS, step_ms=MINUTE_MS)
    assert not deployment.core.losses.recent
    await deployment.subscriber_waits(MINUTE_MS, step_ms=MINUTE_MS)
    assert [lost.messages for lost in deployment.core.losses.recent] == [5]


# ------------------------------------------------------------------------- a proxy's 404


@pytest.mark.main_path
@pytest.mark.parametrize("status", [404, 405])
async def test_a_publish_waits_while_a_deploy_has_removed_the_route(deployment, status):
    device = await deployment.broker.connect(b"device")
    await device.deliver(b"a", b"before")
    deployment.fail(status=status)
    device.publish(b"a", b"reading", 1, retain=True)
    await deployment.publisher_waits(2 * HOUR_MS)
    assert deployment.outages.is_failing()
    deployment.recover()
    await device.next(Puback)
    assert deployment.core.retained.get(b"a").payload == b"reading"


async def test_a_backlog_outlasts_a_404_after_an_outage(deployment):
    await deployment.backlog()
    deployment.fail()
    client = await deployment.broker.connect(b"c")
    await deployment.subscriber_waits(2 * HOUR_MS)
    deployment.fail(status=404)
    await deployment.subscriber_waits(2 * HOUR_MS)
    deployment.recover()
    await deployment.subscriber_waits(MINUTE_MS, step_ms=MINUTE_MS)
    assert await client.payloads(5) == topics(b"a", 5)


async def test_a_404_is_a_denial_before_any_consent_and_for_a_single_topic(deployment):
    deployment.fail(lambda question: question.topic == "secret", 404)
    verdicts = [await deployment.ask(topic) for topic in (b"secret", b"a", b"secret")]
    assert verdicts == [False, True, False]
    assert not deployment.outages.is_failing()


async def test_a_404_for_all_topics_of_one_client_is_a_denial(deployment):
    await deployment.ask(b"a")
    for topic in (b"b", b"c", b"d"):
        await deployment.ask(topic, hooks=deployment)
    deployment.fail(lambda question: question.username == "device", 404)
    assert await deployment.ask(b"d", hooks=deployment) is False


@pytest.mark.parametrize(("denied", "extra"), [({"x"}, 2), ({"x", "a", "b"}, 4), ({*"xabdef"}, 7)])
async def test_the_requests_that_a_denial_with_404_costs(deployment, denied, extra):
    clients = {allowed: SessionView() for allowed in ("ab", "cd", "ef")}
    for allowed, client in clients.items():
        client.client_id = allowed
        for topic in allowed:
            await deployment.outages.ask(client, topic, Action.PUBLISH)
    deployment.fail(lambda question: question.topic in denied, 404)
    before = len(deployment.server.questions)
    reply = await deployment.outages.ask(clients["ab"], "x", Action.PUBLISH)
    assert (reply.answer, reply.is_undecided) == (False, False)
    assert len(deployment.server.questions) == before + 1 + extra


async def test_a_lost_route_is_probed_once_a_second_however_many_requests_fail(deployment):
    await deployment.ask(b"allowed")
    deployment.fail(status=404)
    for probes in (1, 2):
        assert await asyncio.gather(*map(deployment.ask, topics(b"a", 5))) == [None] * 5
        assert await deployment.ask(b"b") is None
        assert deployment.questions_about(b"allowed") == 1 + probes
        deployment.broker.clock.advance(ms=1000)


async def test_the_last_404_of_a_deploy_is_no_denial(deployment):
    await deployment.ask(b"a")
    statuses = iter([404])
    deployment.server.answer = lambda _: next(statuses, 200)
    assert await deployment.ask(b"b") is True


class Caching(TopicAuthHttpPlugin):
    allowed = frozenset()

    async def topic_filtering(self, *, topic, **question):
        if topic not in self.allowed and await super().topic_filtering(topic=topic, **question):
            self.allowed |= {topic}
        return topic in self.allowed


async def test_a_404_is_a_denial_if_a_cache_answers_the_earlier_questions():
    async with (
        access_server(lambda question: 200 if question.topic == "a" else 404) as server,
        http_plugin(Caching, server) as plugin,
    ):
        ask = partial(HttpTopics(plugin, ManualClock()).ask, session=SessionView())
        assert [await ask(topic=one, action=Action.PUBLISH) for one in "ab"] == [True, False]


# ----------------------------------------------------------------------------------- health


@pytest.mark.parametrize(("failures", "warns_min"), [(1, 3), (2, 15)])
async def test_a_single_failure_warns_too_briefly_for_an_alert(deployment, failures, warns_min):
    clock = deployment.broker.clock
    deployment.fail()
    for _ in range(failures):
        clock.advance(ms=10 * MINUTE_MS)
        assert await deployment.ask(b"a") is await deployment.ask(b"a") is None
    clock.advance(ms=warns_min * MINUTE_MS - 1000)
    assert deployment.outages.is_failing()
    clock.advance(ms=1000)
    assert not deployment.outages.is_failing()


async def test_a_hanging_request_warns_until_its_client_leaves(deployment):
    deployment.server.answer = lambda _: asyncio.Event().wait()
    deployment.broker.clock.advance(ms=HOUR_MS)
    asking = asyncio.create_task(deployment.ask(b"a"))
    await until(lambda: deployment.server.questions)
    assert not deployment.outages.is_failing()
    deployment.broker.clock.advance(ms=MINUTE_MS)
    assert deployment.outages.is_failing()
    asking.cancel()
    await asyncio.wait([asking])
    assert not deployment.outages.is_failing()
