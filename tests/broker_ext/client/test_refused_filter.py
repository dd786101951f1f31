"""A follower takes no position from a connection on which one of its filters was refused."""

import asyncio
from contextlib import suppress

import pytest
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion, MQTTProtocolVersion

from broker_ext.client import AsyncFollower, Follower, Refused
from broker_ext.wire import Properties, Property, Publish, Reason, Suback, Subscribe
from tests.broker_ext.bridges.steps import Scripted
from tests.support.waiting import REPLY_TIMEOUT_S

START = ("generation", 10)


@pytest.fixture
async def remote():
    scripted = Scripted()
    await scripted.listen()
    yield scripted
    scripted.close()


def busy_client():
    """Return a client that reads four packets at a time, as paho does with four PUBLISHes.

    The read that gets a SUBACK thus gets the next two packets, even if it began with the CONNACK.
    """
    client = Client(CallbackAPIVersion.VERSION2, "follower", protocol=MQTTProtocolVersion.MQTTv5)
    for _ in range(4):
        client.publish("results", qos=1)
    return client


@pytest.fixture(params=[Follower, AsyncFollower])
async def following(request, remote):
    """Yield a running follower, a queue of its payloads, and its task."""
    follower = request.param(["a", "b"], port=remote.port, position=START, client=busy_client())
    payloads, loop = asyncio.Queue(), asyncio.get_running_loop()

    def in_thread():
        with follower:
            for message in follower:
                loop.call_soon_threadsafe(payloads.put_nowait, message.payload)

    async def in_task():
        async with follower:
            async for message in follower:
                payloads.put_nowait(message.payload)

    work = asyncio.to_thread(in_thread) if request.param is Follower else in_task()
    task = asyncio.create_task(work)
    yield follower, payloads, task
    follower.stop()
    with suppress(Refused):
        await task


def at(offset):
    pairs = (b"generation", b"generation"), (b"position", b"%d" % offset)
    return Properties(tuple((Property.USER_PROPERTY, pair) for pair in pairs))


def stored(topic, offset):
    return Publish(2, topic, offset, b"%d" % offset, at(offset))


async def answer(remote, code_of_b, *messages):
    """Send SUBACK and these messages. Returns the connection, and the requested offset."""
    end = await remote.accept()
    while type(subscribe := await end.any()) is not Subscribe:
        pass
    end.send(Suback(subscribe.packet_id, bytes([1, code_of_b]), at(10)), *messages)
    return end, int(dict(subscribe.properties.all(Property.USER_PROPERTY))[b"resume-position"])


async def reconnect(remote, payloads):
    """Let the follower begin to iterate, and then end its connection."""
    end, _ = await answer(remote, 1, Publish(0, b"a", 0, b"first"))
    assert await take(payloads, 1) == [b"first"]
    end.abort()


async def take(payloads, count):
    async with asyncio.timeout(REPLY_TIMEOUT_S):
        return [await payloads.get() for _ in range(count)]


@pytest.mark.thorough
async def test_a_follower_resumes_all_filters_after_a_temporary_refusal(remote, following):
    _, payloads, _ = following
    await reconnect(remote, payloads)
    await answer(remote, Reason.UNSPECIFIED_ERROR, stored(b"a", 12), Publish(0, b"a", 0, b"live"))
    _, asked = await answer(remote, 1, stored(b"b", 11), stored(b"a", 12))
    assert asked == 10
    assert await take(payloads, 3) == [b"live", b"11", b"12"]


async def test_a_permanent_refusal_leaves_the_position_unchanged(remote, following):
    follower, payloads, task = following
    await reconnect(remote, payloads)
    await answer(remote, Reason.NOT_AUTHORIZED, stored(b"a", 12))
    with pytest.raises(Refused):
        await asyncio.wait_for(task, REPLY_TIMEOUT_S)
    assert follower.position == START
    assert payloads.empty()
