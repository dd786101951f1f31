"""A kick reopens a handler's session, while the handler still has messages of the old opening."""

import asyncio
from pathlib import Path

import pytest

from broker_ext.admin.sessions import kick
from broker_ext.handlers.crashes import CrashCounts, crash_key
from tests.broker_ext.inline.programs import CLIENT_ID, add, idle, publish
from tests.support.mqtt import running
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


class HeldCalls:
    """A function whose calls run until the test ends them."""

    def __init__(self):
        self.arguments = []
        self.ends = []

    async def call(self, argument):
        self.arguments.append(argument)
        self.ends.append(asyncio.get_running_loop().create_future())
        await self.ends[-1]

    async def begun(self, count):
        await until(lambda: len(self.ends) == count)


async def test_a_call_that_outlasts_a_kick_is_repeated_with_dup():
    calls = HeldCalls()
    async with running() as broker:
        await add(broker, calls.call, concurrency=2, wait_on=ConnectionError)
        await publish(broker, 1)
        await calls.begun(1)
        await kick(broker.core, client_id=CLIENT_ID.decode())
        await calls.begun(2)
        calls.ends[1].set_result(None)
        calls.ends[0].set_exception(ConnectionError())
        await calls.begun(3)
        calls.ends[2].set_result(None)
        await idle(broker)
        assert [message.dup for message in calls.arguments] == [False, True, True]


@pytest.mark.parametrize(("qos", "is_kicked"), [(1, False), (0, True)])
async def test_a_repetition_without_a_redelivery_has_no_dup(qos, is_kicked):
    calls = HeldCalls()
    async with running() as broker:
        await add(broker, calls.call, concurrency=2, wait_on=ConnectionError)
        await publish(broker, 1, qos=qos)
        await calls.begun(1)
        if is_kicked:
            await kick(broker.core, client_id=CLIENT_ID.decode())
        calls.ends[0].set_exception(ConnectionError())
        await calls.begun(2)
        calls.ends[1].set_result(None)
        await idle(broker)
        assert [message.dup for message in calls.arguments] == [False, False]


async def test_a_crash_counts_once_against_a_message_that_two_workers_have():
    calls = HeldCalls()
    async with running() as broker:
        await add(broker, calls.call, concurrency=2, wait_on=ConnectionError)
        await publish(broker, 1)
        await calls.begun(1)
        await kick(broker.core, client_id=CLIENT_ID.decode())
        await calls.begun(2)
        calls.ends[0].set_exception(ConnectionError())
        await calls.begun(3)
        after_a_crash = CrashCounts(Path(broker.settings.data), broker.clock)
        for end in calls.ends[1:]:
            end.set_result(None)
        await idle(broker)
        assert after_a_crash.count(crash_key("app", calls.arguments[0].id)) == 1
