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
        (["21,5", 1, 2], "failing"),
        ([2, 2], "working"),
        (["21,5", 0, 0, 0], "working"),
        ([0, *["21,5"] * 5], "failing"),
        ([*[2] * 4, 0] * 4, "failing"),
        ([*[2] * 12, *[0] * 5], "working"),
        ([3] * 12, "working"),
    ],
)
async def test_whether_a_handler_is_failing_does_not_depend_on_its_start(broker, payloads, state):
    await start(broker)
    await publish(broker, *payloads)
    for _ in range(2):
        await idle(broker)
        assert (await look(broker)).state == state
        (check,) = Health(broker.core, Path(), lambda: True)._handlers()
        assert (check.state == "ok") == (state == "working")
        assert ("'app' is failing: " in check.reason) == (state == "failing")
        await broker.restart()
        await start(broker)


async def test_a_retry_that_fails_again_does_not_count(broker):
    await start(broker, retry=[5, 5, 5])
    await publish(broker, 0, 1)
    for _ in range(4):
        await idle(broker, 6000)
    assert (len(await dead_letters(broker)), (await look(broker)).state) == (1, "working")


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
