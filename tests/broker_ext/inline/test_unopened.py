"""A backlog that no code reads is reported, and is never deleted."""

import pytest

from broker_ext.handlers.declaration import Handler
from tests.broker_ext.inline.programs import (
    CLIENT_ID,
    create,
    dead_letters,
    numbers,
    problems,
    publish,
    subscribe,
)


async def test_a_name_that_is_not_opened_after_a_start_is_listed_until_it_is(broker, caplog):
    await broker.offline_session(b"device", b"s/#")
    await create(broker)
    await broker.restart()
    await broker.core.inline.unopened.look()
    assert problems(broker) == {}
    await publish(broker, 1, 2)
    for _ in range(2):
        await broker.core.inline.unopened.look()
    assert problems(broker)["not_opened"].startswith("2 messages are queued")
    advice = problems(broker)["not_opened"]
    assert advice.index("under both names") < advice.index("forget"), "forget deletes the backlog"
    assert caplog.text.count("no handler or subscription has this name open") == 1
    async with subscribe(broker) as messages:
        assert await numbers(messages, 2) == [1, 2]
        assert problems(broker) == {}


async def test_a_subscription_that_is_opened_now_and_then_is_not_listed(broker):
    for _ in range(2):
        async with subscribe(broker):
            pass
        await publish(broker, 1)
        await broker.core.inline.unopened.look()
        assert problems(broker) == {}


async def test_a_loop_that_has_died_stays_listed(broker):
    with pytest.raises(KeyError):
        async with subscribe(broker):
            raise KeyError
    await publish(broker, 1)
    broker.clock.advance(ms=3_600_000)
    await broker.core.inline.unopened.look()
    assert list(problems(broker)) == ["not_opened"]


async def test_the_retries_of_a_removed_handler_wait_until_its_session_is_forgotten(broker):
    async def parse(message):
        float(message.payload)

    broker.core.handlers.add(Handler("app", ["s/#"], parse))
    broker.core.handlers.start()
    await broker.core.handlers.idle()
    await publish(broker, "n/a")
    await broker.core.handlers.idle()
    await broker.restart()
    broker.clock.advance(ms=3_600_000)
    await broker.core.inline.unopened.look()
    assert problems(broker)["not_opened"].startswith("1 message is queued")
    assert await dead_letters(broker) == []
    await broker.core.forget(CLIENT_ID)
    await broker.core.inline.unopened.look()
    assert [one.message.payload for one in await dead_letters(broker)] == [b"n/a"]
    assert problems(broker) == {}
