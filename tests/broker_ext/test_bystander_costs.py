"""Idle clients cost a publisher nothing, and no request blocks the event loop for long.

The measure is *steps*: executed lines of the broker's code. A *turn* is one loop iteration.
"""

import asyncio

import pytest

from broker_ext import wire
from broker_ext.sessions.subscriptions import FILTERS_AT_ONCE
from broker_ext.wire import Properties, Property, Suback
from tests.support.costs import Steps
from tests.support.mqtt import running

pytestmark = pytest.mark.thorough


class Turns(Steps):
    """Finds the most steps in one turn of the loop."""

    def __enter__(self):
        super().__enter__()
        self.longest = 0
        self._next_turn()
        return self

    def __exit__(self, *_):
        super().__exit__()
        self._next_turn()
        self._handle.cancel()

    def _next_turn(self):
        self.longest, self.count = max(self.longest, self.count), 0
        self._handle = asyncio.get_running_loop().call_soon(self._next_turn)


def previous(count):
    return Properties(((Property.USER_PROPERTY, (b"previous-count", b"%d" % count)),))


async def publish(broker, topic, count=1, **options):
    for _ in range(count):
        broker.core.router.publish(topic, b"x", 1, **options)
    await broker.core.committer.drain()


async def test_idle_followers_cost_a_publisher_nothing():
    async with running(history_filters=("quiet/#",)) as broker:
        await broker.offline_session(b"device", b"t")
        publisher = await broker.connect(clean=True)

        async def work():
            with Steps() as steps:
                for _ in range(20):
                    await publisher.deliver(b"t", b"x")
            return steps.count

        alone = await work()
        for n in range(50):
            follower = await broker.connect(clean=True, version=5)
            follower.send(
                wire.Subscribe(1, (wire.SubscribeFilter(b"quiet/%d" % n, 1),), previous(0))
            )
            assert (await follower.next(Suback)).reasons == b"\1"
        assert await work() <= 1.3 * alone
        await publisher.deliver(b"quiet/49", b"awake")
        assert await follower.payloads(1) == [b"awake"]


async def test_an_idle_follower_does_not_read_the_unrelated_messages_in_between(broker):
    await broker.offline_session(b"device", b"t")
    async with broker.core.history.subscribe(["quiet"]) as messages:
        waiting = asyncio.ensure_future(anext(messages))
        await publish(broker, b"t", 10)
        assert messages.progress().offset == 10
        await publish(broker, b"t", 10)
        since, asked = broker.core.committer.since, []

        def noted(offset, *arguments, **options):
            asked.append(offset)
            return since(offset, *arguments, **options)

        broker.core.committer.since = noted
        await publish(broker, b"quiet")
        assert (await waiting).position.offset == 21
        assert asked == [20]


async def test_progress_never_passes_a_message_that_was_not_returned(broker):
    await broker.offline_session(b"device", b"#")
    async with broker.core.history.subscribe(["quiet"]) as messages:
        for topic in (b"t", b"quiet", b"t", b"quiet", b"t"):
            await publish(broker, topic)
        assert messages.progress().offset == 1
        assert [(await anext(messages)).position.offset for _ in range(2)] == [2, 4]
    await publish(broker, b"quiet")
    assert messages.progress().offset == 5


async def longest_turn(broker, work, *, clean):
    client = await broker.connect(clean=clean)
    with Turns() as turns:
        await work(client)
    await client.cut()
    return turns.longest


@pytest.mark.parametrize("clean", [True, False])
async def test_the_longest_turn_does_not_grow_with_the_number_of_retained_searches(broker, clean):
    for n in range(400):
        broker.core.router.publish(b"%d/state" % n, b"on", 1, retain=True)
    await broker.core.committer.drain()

    def searching(filters):
        async def work(client):
            await client.subscribe(*(b"+/none%d" % n for n in range(filters)), b"399/+")
            await client.publishes(1)

        return work

    few = await longest_turn(broker, searching(5), clean=clean)
    assert await longest_turn(broker, searching(20), clean=clean) <= 1.8 * few


@pytest.mark.campaign
@pytest.mark.parametrize("clean", [True, False])
async def test_a_turn_does_not_grow_with_the_filters_of_a_packet(broker, clean):
    def changing(filters):
        async def work(client):
            names = [b"dev/%d/#" % n for n in range(filters)]
            await client.subscribe(*names)
            await client.unsubscribe(*names)

        return work

    few = await longest_turn(broker, changing(2 * FILTERS_AT_ONCE), clean=clean)
    assert await longest_turn(broker, changing(16 * FILTERS_AT_ONCE), clean=clean) <= 2 * few


@pytest.mark.parametrize("version", [4, 5])
async def test_a_long_request_beyond_the_limit_is_answered_for_each_filter(version):
    async with running(max_subscriptions=300) as broker:
        client = await broker.connect(version=version)
        names = [b"dev/%d" % n for n in range(1000)]
        client.send(wire.Subscribe(1, tuple(wire.SubscribeFilter(name, 1) for name in names)))
        client.send(wire.Unsubscribe(2, tuple(reversed(names[1:]))))
        refusal = b"\x97" if version == 5 else b"\x80"
        assert (await client.next(Suback)).reasons == b"\1" * 300 + refusal * 700
        answer = await client.next(wire.Unsuback)
        assert answer.reasons == (b"\x11" * 700 + b"\0" * 299 if version == 5 else b"")
        await publish(broker, b"dev/299")
        await publish(broker, b"dev/0")
        assert [message.topic for message in await client.publishes(1)] == [b"dev/0"]


async def test_a_long_request_with_a_malformed_end_subscribes_to_nothing(broker):
    client = await broker.connect(b"device", version=5)
    names = [*(b"dev/%d" % n for n in range(1000)), b"\xff"]
    client.send(wire.Subscribe(1, tuple(wire.SubscribeFilter(name, 1) for name in names)))
    assert (await client.next(wire.Disconnect)).reason == wire.Reason.MALFORMED_PACKET
    await publish(broker, b"dev/0")
    assert broker.core.committer.head == 0


async def test_a_turn_does_not_grow_with_the_previous_messages_of_a_follower(broker):
    await broker.offline_session(b"device", b"t")
    await publish(broker, b"t", 8000)

    async def longest(count):
        with Turns() as turns:
            async with broker.core.history.subscribe(["t"], previous=count) as messages:
                for _ in range(count):
                    await anext(messages)
        return turns.longest

    assert await longest(8000) <= 1.5 * await longest(2000)
