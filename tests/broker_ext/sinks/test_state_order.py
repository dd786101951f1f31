"""A webhook's endpoint ends with the newest retained message of a topic, and event of a client."""

import asyncio
import random

import pytest

from broker_ext.sinks.qos0_buffer import Qos0Message
from broker_ext.sinks.state_order import BACKLOG_MAX, key_of
from storage.api import RETAINED, Entry
from tests.broker_ext.sinks.mixed_traffic import MixedSink, Traffic, rate_limit
from tests.broker_ext.sinks.receiver import Answer
from tests.broker_ext.sinks.steps import after_pauses, backlog, done, publish, sink
from tests.broker_ext.sinks.virtual_time import VirtualLoop, in_virtual_time
from tests.broker_ext.sinks.webhooks import bodies, with_endpoint
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def passed_by_another_topic(broker, receiver):
    """Wait for a later message, which shows that the earlier ones have had their chance."""
    await publish(broker, b"other", topic=b"alerts/other")
    await receiver.until(lambda _: b"other" in bodies(receiver))


@pytest.mark.parametrize("option", [None, True])
@pytest.mark.parametrize(
    "levels", [pytest.param((1, 0, 1), marks=pytest.mark.main_path), (1, 1, 1), (0, 0, 1)]
)
async def test_a_state_waits_for_the_earlier_states_of_its_topic(levels, option):
    slow = Answer(stall=asyncio.Event())
    async with with_endpoint(slow, qos0=option) as (broker, receiver):
        for payload, qos in zip((b"1", b"2", b"3"), levels, strict=True):
            await publish(broker, payload, qos=qos, retain=True)
        await passed_by_another_topic(broker, receiver)
        assert sorted(bodies(receiver)) == [b"1", b"other"]
        slow.stall.set()
        await receiver.count(4)
        assert bodies(receiver)[2:] == [b"2", b"3"]


async def test_messages_that_are_not_retained_share_the_workers():
    async with with_endpoint(*4 * [Answer(stall=asyncio.Event())]) as (broker, receiver):
        stall = receiver.answers[0].stall
        await publish(broker, b"1", b"2", b"3", b"4")
        assert len(await receiver.count(4)) == 4
        stall.set()


async def test_the_events_of_a_client_arrive_in_order():
    slow, filters = Answer(stall=asyncio.Event()), ("$events/#", "alerts/#")
    async with with_endpoint(slow, settings={"events": True}, filters=filters) as (
        broker,
        receiver,
    ):
        for _ in range(2):
            await broker.connect(b"meter", clean=True)
        await broker.settled()
        await passed_by_another_topic(broker, receiver)
        assert len(receiver.requests) == 2
        slow.stall.set()
        topics = [one.topic for one in await receiver.count(4) if "meter" in one.topic]
        assert [one.split("/")[1] for one in topics] == ["connected", "disconnected", "connected"]


@pytest.mark.parametrize("kind", ["delivered", "dropped", "gap", "bridge_session_lost"])
def test_other_events_are_no_state(kind):
    assert key_of(Entry(1, f"$events/{kind}/meter".encode(), b"{}", 1)) == b""


@pytest.mark.parametrize("option", [None, True])
@pytest.mark.parametrize("qos", [0, 1])
async def test_a_late_retry_is_followed_by_the_newest_state(qos, option):
    async with with_endpoint(Answer(500), qos0=option) as (broker, receiver):
        await publish(broker, b"offline", retain=True)
        await publish(broker, b"online", qos=qos, retain=True)
        await receiver.count(2)
        await after_pauses(broker, lambda: len(receiver.requests) >= 4)
        assert bodies(receiver) == [b"offline", b"online", b"offline", b"online"]
        assert receiver.requests[3].event_id.startswith(receiver.requests[1].event_id + "~")


@pytest.mark.parametrize(("status", "repeats"), [(429, 2), (500, 2), (404, 2), (409, 1)])
async def test_a_repeat_that_fails_is_retried_unless_it_is_rejected(status, repeats):
    async with with_endpoint(Answer(500), Answer(), Answer(), Answer(status)) as (broker, receiver):
        await publish(broker, b"offline", b"online", retain=True)
        await after_pauses(broker, lambda: sink(broker).metrics.done == 2)
        assert bodies(receiver) == [b"offline", b"online", b"offline", *repeats * [b"online"]]
        assert not (await backlog(broker)).dead


async def test_a_topic_with_a_backlog_uses_several_workers_and_ends_with_its_newest_state():
    slow = Answer(stall=asyncio.Event())
    payloads = [b"%d" % number for number in range(3 * BACKLOG_MAX)]
    async with with_endpoint(slow) as (broker, receiver):
        await publish(broker, *payloads, retain=True)
        await receiver.count(2 * BACKLOG_MAX)
        slow.stall.set()
        await done(broker, len(payloads))
        assert set(bodies(receiver)) == set(payloads)
        assert bodies(receiver)[-1] == payloads[-1]


@pytest.mark.parametrize("crashes", [False, True])
async def test_held_states_survive_a_restart(backend, crashes, monkeypatch):
    monkeypatch.setattr("broker_ext.sinks.sink.GRACE_S", 0.01)
    slow = Answer(stall=asyncio.Event())
    async with with_endpoint(slow, backend=backend) as (broker, receiver):
        await publish(broker, b"1", b"2", b"3", retain=True)
        await until(lambda: receiver.requests)
        await (broker.crash_and_restart() if crashes else broker.restart())
        slow.stall.set()
        await done(broker, 3)
        assert bodies(receiver) == [b"1", b"1", b"2", b"3"]


class StateSink(MixedSink):
    """Retains every message, and keeps the endpoint's table."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.table = {}

    def offer(self, number, topic, qos):
        entry = Entry(0, topic, b"", qos, RETAINED)
        if qos:
            self.last_stored = number
            self.history.append((number, entry, self.loop.ms))
            self._enqueue()
        else:
            self.qos0.add(Qos0Message(number, self.last_stored, self.loop.ms, entry))
            self.dispatcher.send_qos0()

    async def send(self, outgoing):
        sent = await super().send(outgoing)
        if not sent.failure:
            self.table[outgoing.message.topic] = outgoing.id
        return sent


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("fault", ["none", "random 500", "outage", "rate limit"])
def test_a_reconnecting_fleet_ends_with_the_right_table(fault, workers, seed):
    loop, chance = VirtualLoop(), random.Random(seed)  # noqa: S311 - no secret
    limit, newest = rate_limit(429, 5), {}

    def answer(at_s, _):
        status = {
            "random 500": 500 if chance.random() < 0.1 else 200,
            "outage": 503 if 5 < at_s < 20 else 200,
            "rate limit": limit(None, 1000 * at_s),
        }
        return status.get(fault, 200), chance.uniform(0.01, 0.1)

    with in_virtual_time(loop, chance):
        virtual = StateSink(Traffic(0, 0, workers=workers), answer, loop, chance)
        for number in range(1, 301):
            topic = b"%d" % (number // 3 % 50)
            loop.run(loop.ms + (300 if number % 3 == 0 else 2))
            virtual.offer(number, topic, chance.randrange(2))
            newest[topic] = number
        loop.run(5 * 3_600_000 if fault == "random 500" else 1_800_000)
    assert virtual.table == newest
    assert not virtual.outbox.messages
    assert not virtual.outbox.dead
