"""A handler's commands commit with its acknowledgement. A refusal is the call's exception."""

import pytest

from broker_ext import StoreFull
from tests.broker_ext.commands.steps import after, send, status
from tests.broker_ext.inline.programs import CLIENT_ID, add, create, idle, look, publish
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def dead_letters(broker):
    await broker.settled()
    return len(await broker.core.store.outbox.dead_letters(CLIENT_ID))


@pytest.mark.promise("P25q")
@pytest.mark.main_path
async def test_only_a_call_that_succeeds_sends_and_recalls(broker):
    def order(message):
        message.send("door", "open", id=message.payload.decode(), expiry="1h")
        message.cancel(id=f"before {message.payload.decode()}")
        message.cancel(id="never sent")
        if message.payload == b"bad":
            raise KeyError

    await broker.offline_session(b"door", b"cmd/door")
    for name in "before good", "before bad":
        await send(broker, name)
    await add(broker, order)
    await publish(broker, "good", "bad", "good")
    await idle(broker)
    assert await status(broker, "before good") == "dropped (cancelled)"
    door = await broker.connect(b"door")
    assert await door.payloads(2) == [b"before bad", b"open"]
    await door.quiet()


@pytest.mark.parametrize("first", ["open", "finished", "in the same call"])
async def test_a_conflict_is_not_retried_until_its_id_is_forgotten(broker, first):
    def order(message):
        if first == "in the same call":
            message.send("door", "a", id="a", expiry="1h")
        message.send("door", "other", id="a", expiry="1h")

    if first != "in the same call":
        await send(broker, delay=60 if first == "open" else 0)
        await after(broker)
    await add(broker, order)
    await publish(broker, 1)
    await idle(broker)
    assert await dead_letters(broker) == 1


async def test_an_id_in_place_of_a_key_is_logged(broker, caplog):
    await send(broker, delay=60)
    await add(broker, lambda message: message.cancel("a"))
    await publish(broker, 1)
    await idle(broker)
    assert await status(broker) == "pending (scheduled)"
    assert "call cancel(id=...)" in caplog.text


ANSWERS = {
    "max_delayed_messages": lambda message: message.publish("out", "x", delay=60),
    "max_retained_bytes": lambda message: message.publish("out", "x" * 9, retain=True),
    "max_command_bytes": lambda message: message.send("door", "x", expiry=60),
}


@pytest.mark.parametrize("limit", ANSWERS)
async def test_a_limit_makes_no_dead_letter_of_a_good_message(durable_broker, limit):
    broker = durable_broker
    await broker.restart(**{limit: int(limit != "max_delayed_messages")})
    await create(broker)
    await add(broker, ANSWERS[limit], reject_on=ValueError)
    await publish(broker, 1)
    await idle(broker)
    await broker.settled()
    (queue,) = await broker.core.store.outbox.backlog()
    assert (queue.waiting, await dead_letters(broker)) == (1, 0)


async def test_wait_on_applies_to_a_limit(broker):
    await broker.restart(max_command_bytes=1)
    await add(broker, ANSWERS["max_command_bytes"], wait_on=StoreFull)
    await publish(broker, 1)
    await until(lambda: broker.core.handlers.runners[CLIENT_ID].policy.is_waiting)
    assert (await look(broker)).state == "waiting"
