"""What operators and ``on_loss`` hear of a handler whose payloads do not fit."""

from pathlib import Path

import pytest

from broker_ext.admin.health import Health
from broker_ext.handlers.rejected_topics import IN_A_ROW_MIN
from tests.broker_ext.inline.programs import add, dead_letters, idle, look, problems, publish
from tests.support.mqtt import running

pytestmark = pytest.mark.thorough


async def handle(message):
    if message.data == 1:
        raise KeyError
    if message.data == 2:
        raise ValueError
    if message.data == 3:
        message.reject()


async def start(broker, **options):
    await add(broker, handle, payload=float, reject_on=ValueError, **options)


@pytest.mark.parametrize(
    ("payloads", "state"),
    [
        (["21,5"] * 19, "failing"),
        (["21,5", 1], "failing"),
        ([2, 2], "failing"),
        (["21,5", 0], "working"),
        ([0, *["21,5"] * 5], "working"),
        (["21,5", 3], "failing"),
    ],
)
async def test_a_handler_with_dead_letters_is_failing_until_a_success(broker, payloads, state):
    await start(broker)
    await publish(broker, *payloads)
    await idle(broker)
    assert (await look(broker)).state == state
    (check,) = Health(broker.core, Path(), lambda: True)._handlers()
    assert (check.reason == "all are working") == (state == "working")


async def test_a_handler_is_failing_if_only_its_retries_have_run_since_a_restart(broker):
    await start(broker, retry=[5])
    await publish(broker, 0, 1)
    await idle(broker)
    await broker.restart()
    await start(broker, retry=[5])
    await idle(broker, 6000)
    assert (await look(broker)).state == "failing"
    await publish(broker, 0)
    await idle(broker)
    assert (await look(broker)).state != "failing"


@pytest.mark.parametrize(("bad", "is_scattered"), [("21,5", False), ("21,5", True), (3, False)])
async def test_the_trimmed_letters_of_one_firmware_are_a_loss(bad, is_scattered):
    told = []

    async def on_loss(lost):
        told.append(lost.reason)

    async with running(max_dead_letters=IN_A_ROW_MIN) as broker:
        broker.may_lose = True
        await start(broker, on_loss=on_loss)
        for _ in range(IN_A_ROW_MIN + 2):
            await publish(broker, bad, topic=b"s/old")
            await publish(broker, *[0] * 9, topic=b"s/old" if is_scattered else b"s/new")
        await idle(broker)
        await broker.core.look_at_outbox()
        await idle(broker)
        assert len(await dead_letters(broker)) == IN_A_ROW_MIN
        is_loss = bad == "21,5" and not is_scattered
        assert told == (["max_dead_letters"] if is_loss else [])
        assert ("handler_gap" in problems(broker)) == is_loss
