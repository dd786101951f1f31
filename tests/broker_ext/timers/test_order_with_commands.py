"""A delayed "close" never overtakes a command "open" that waits for the same valve."""

from datetime import timedelta

import pytest

from storage.system.timeline import utc
from tests.broker_ext.commands import steps
from tests.broker_ext.inline.programs import add, idle, publish


@pytest.fixture
async def broker(broker):
    await broker.offline_session(b"valve", b"cmd/valve")
    return broker


async def fetched(broker, seconds=0):
    """Release what is due while the valve is offline, and return what the valve then gets."""
    broker.clock.advance(ms=seconds * 1000)
    await broker.core.release.release_due()
    await steps.after(broker)
    return await (await broker.connect(b"valve")).payloads(2)


@pytest.mark.promise("P22e")
@pytest.mark.parametrize("tick_ms", [0, 1])
async def test_a_close_without_delay_follows_the_open_of_the_same_call(broker, tick_ms):
    def pulse(message):
        message.send("valve", "open", expiry="1h")
        broker.clock.advance(ms=tick_ms)
        message.publish("cmd/valve", "close", delay=0, key="valve")

    await add(broker, pulse)
    await publish(broker, "pulse")
    await idle(broker)
    assert await fetched(broker) == [b"open", b"close"]


@pytest.mark.promise("P22e")
async def test_a_close_that_was_due_before_a_late_call_follows_the_open_of_that_call(broker):
    def water(message):
        broker.clock.advance(ms=180_000)
        message.send("valve", "open", expiry="1h")
        message.publish("cmd/valve", "close", delay=message.time + timedelta(minutes=2))

    await add(broker, water)
    await publish(broker, "water")
    await idle(broker)
    assert await fetched(broker) == [b"open", b"close"]


@pytest.mark.promise("P22f")
@pytest.mark.parametrize("command", ["open", "close"])
async def test_equal_moments_keep_the_order_of_the_calls_through_restarts(broker, command):
    moment = utc(broker.core.timeline.date_of(broker.clock.now_ms())) + timedelta(minutes=1)
    for number in range(3):  # so that a numbering which begins anew would sort "close" first
        await steps.send(broker, f"other {number}", delay="1d")
        await steps.publish(broker, "other", delay="1d")
    for payload in "open", "close":
        if payload == command:
            await steps.send(broker, payload, device="valve", delay=moment)
        else:
            await steps.publish(broker, payload, "cmd/valve", delay=moment)
        await broker.crash_and_restart()
    assert await fetched(broker, 60) == [b"open", b"close"]
