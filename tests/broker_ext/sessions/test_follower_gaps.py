"""No queue skips or strands a follower's messages, and each position is true."""

import asyncio

import pytest

from broker_ext.config.filters import FilterRule
from broker_ext.wire import Properties, Property, Puback
from storage.api import Position
from tests.broker_ext.sessions.followers import after, ask, last, place, reader, verdict
from tests.support.mqtt import Hooks, Variant, publisher, running
from tests.support.retention import run_retention

KEPT = {"history_filters": ("k/#",), "retain_for_s": 1000.0}
READINGS = [b"%01000d" % number for number in range(40)]


@pytest.fixture
def plugin_answers(monkeypatch):
    """Add a topic plugin that allows each delivery, but answers only while this event is set."""
    answers = asyncio.Event()
    monkeypatch.setattr(Variant, "has_plugin", True)
    monkeypatch.setattr(Hooks, "may_receive", lambda *_: answers.wait())
    return answers


@pytest.mark.parametrize("qos", [0, 1, 2])
async def test_a_backlog_waits_in_the_history_during_an_access_check(plugin_answers, qos):
    limits = {"max_queued_bytes": 4000, "max_queued_messages": 1, "max_total_queued_bytes": 1}
    async with running(**KEPT, **limits) as broker:
        await (await publisher(broker)).deliver(b"k/1", *READINGS, qos=2)
        follower = await reader(broker)
        await ask(follower, last(len(READINGS)), (b"k/#", qos))
        await follower.quiet()
        assert broker.session(b"r").subscriber.window.unsent_bytes < 6000
        plugin_answers.set()
        assert await follower.payloads(len(READINGS)) == READINGS


async def test_a_follower_leaves_half_of_the_queue_to_a_plain_subscription(plugin_answers):
    async with running(**KEPT, max_queued_bytes=10_000) as broker:
        source, follower = await publisher(broker), await reader(broker)
        await source.deliver(b"k/1", *READINGS)
        await follower.subscribe(b"plain")
        await ask(follower, last(len(READINGS)), b"k/#")
        await follower.quiet()
        await source.deliver(b"plain", *READINGS)
        plugin_answers.set()
        got = await follower.publishes(len(READINGS) + 5)
        assert [one.payload for one in got if place(one)] == READINGS
        assert [one.payload for one in got if not place(one)] == READINGS[:5]
        await follower.quiet()


async def test_a_followed_message_does_not_overtake_the_search_for_retained_messages(monkeypatch):
    """The search pauses after a few topics, which leaves send quota for the follower."""
    monkeypatch.setattr("broker_ext.history.retained.LOOKS_MAX", 5)
    monkeypatch.setattr("broker_ext.history.retained.SEARCH_PAUSE_S", 3600)
    states = [b"device/%02d/state" % number for number in range(12)]
    async with running(**KEPT) as broker:
        source, follower = await publisher(broker), await reader(broker)
        for topic in states:
            source.publish(topic, b"on", retain=True)
            await source.next(Puback)
        await ask(follower, last(0), b"k/#")
        await follower.subscribe(b"device/+/state")
        subscriber = broker.session(b"r").subscriber
        found = len(subscriber.window.inflights)
        assert found < len(states)
        await source.deliver(b"k/1", b"later")
        await broker.turns(lambda: len(subscriber.window.inflights) > found)
        monkeypatch.setattr("broker_ext.history.retained.SEARCH_PAUSE_S", 0)
        subscriber.retained._resume_search()
        got = await follower.publishes(len(states) + 1)
        assert [one.topic for one in got] == [*states, b"k/1"]


async def test_the_latest_value_of_a_plain_subscription_replaces_no_followed_message(
    plugin_answers,
):
    rules = (FilterRule(b"k/#", keep_latest=True),)
    async with running(**KEPT, filters=rules, max_inflight=2) as broker:
        source, follower = await publisher(broker), await reader(broker)
        await source.deliver(b"k/other", b"0")
        await source.deliver(b"k/1", b"1")
        await follower.subscribe(b"k/1")
        await ask(follower, last(2), b"k/#")
        await follower.quiet()
        await source.deliver(b"k/1", b"2")
        plugin_answers.set()
        got = await follower.publishes(4)
        assert [one.payload for one in got if place(one)] == [b"0", b"1", b"2"]


@pytest.mark.parametrize("qos", [0, 1])
async def test_a_follower_continues_when_the_queue_empties_without_an_acknowledgement(qos):
    """A plain subscription's message fills the queue until its commit, and is then too large."""
    small_packets = Properties(((Property.MAXIMUM_PACKET_SIZE, 500),))
    async with running(**KEPT, max_queued_bytes=1000) as broker:
        source = await broker.connect(b"persistent")
        follower = await reader(broker, properties=small_packets)
        await source.deliver(b"k/1", b"followed")
        await follower.subscribe((b"plain", qos))
        commit = broker.store.hang_submit()
        source.publish(b"plain", bytes(1000), qos=2)
        await commit.reached.wait()
        await ask(follower, last(1), b"k/#")
        await follower.quiet()
        commit.release()
        assert await follower.payloads(1) == [b"followed"]


@pytest.mark.parametrize("previous", [0, 1])
async def test_uncommitted_messages_after_the_position_in_suback_arrive(previous):
    async with running(**KEPT) as broker:
        source, follower = await publisher(broker), await reader(broker)
        await source.deliver(b"k/1", b"1")
        commit = broker.store.hang_submit()
        source.publish(b"k/1", b"2")
        await commit.reached.wait()
        _, told = verdict(await ask(follower, last(previous), b"k/#"))
        assert int(told[b"position"]) == 1 - previous
        commit.release()
        await source.next(Puback)
        await source.deliver(b"k/1", b"3")
        assert await follower.payloads(2 + previous) == [b"1", b"2", b"3"][1 - previous :]


async def test_previous_messages_include_those_before_a_hole_but_a_resume_there_gets_410(disk):
    """A dashboard relies on getting all recent messages that the history still has."""
    async with running(disk, **KEPT) as broker:
        await broker.offline_session(b"device", b"k/queued")
        source = await publisher(broker)
        await source.deliver(b"k/queued", b"still owed")
        await source.deliver(b"k/1", b"deleted")
        broker.clock.advance(ms=2_000_000)
        await source.deliver(b"k/1", b"new")
        await run_retention(broker.core)
        await broker.restart()  # empties the cache
        follower = await reader(broker)
        await ask(follower, last(10), b"k/#")
        got = await follower.publishes(2)
        assert [one.payload for one in got] == [b"still owed", b"new"]
        refusal, _ = verdict(await ask(follower, after(place(got[0])), b"k/#"))
        assert refusal == b"resume: 410 history-pruned"


async def test_no_position_is_given_out_before_the_committer_knows_of_its_commit(monkeypatch):
    async with running(**KEPT) as broker:
        await (await publisher(broker)).deliver(b"k/1", b"1")
        await broker.restart()  # empties the cache
        history, committer = broker.core.history, broker.core.committer
        source, answers = await publisher(broker), []
        await broker.settled()
        with monkeypatch.context() as patch:
            patch.setattr(committer, "_answered", lambda *answer: answers.append(answer))
            source.publish(b"k/1", b"2")
            await broker.turns(lambda: answers)
        async with history.subscribe(["k/#"], resume=Position(history.generation, 0)) as messages:
            assert (await anext(messages)).payload == b"1"
            asyncio.get_running_loop().call_soon(committer._answered, *answers.pop())
            second = await anext(messages)
            history.subscribe(["k/#"], resume=second.position).close()  # would raise the 409
            assert (second.payload, second.position) == (b"2", messages.progress())
