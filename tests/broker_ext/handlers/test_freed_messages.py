"""The message of a failed call is freed without the garbage collector."""

import asyncio
import gc
import inspect
import threading

import pytest

from broker_ext.inline.delivery import InlineDelivery
from tests.broker_ext.inline.programs import add, idle, publish
from tests.support.garbage import collector_off
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


def decode(_given):
    raise ValueError("not a picture")


async def decode_in_coroutine(given):
    decode(given)


async def decode_in_thread(given):
    await asyncio.to_thread(decode, given)


async def forget_await(given):
    return asyncio.get_running_loop().run_in_executor(None, decode, given)


def decode_with_cause(given):
    try:
        decode(given)
    except ValueError as error:
        raise ValueError("no picture") from error


def reject(given):
    try:
        decode(given)
    except ValueError:
        given.reject()


async def hang(_given):
    await asyncio.Event().wait()


def overrun(_given):
    threading.Event().wait(0.1)


def overrun_and_fail(given):
    overrun(given)
    decode(given)


def payloads_in_memory():
    """Each message refers to a delivery, in the broker and in an attached program."""
    return [one.entry.payload for one in gc.get_objects(0) if type(one) is InlineDelivery]


async def assert_is_freed(broker, function, **options):
    """Let a function fail for one message. The next message then takes that message's place."""
    failed = []

    def is_bad(given):
        message = given[0] if isinstance(given, list) else given
        if message.payload == b"bad":
            failed.append(message.id)
        return message.payload == b"bad"

    def plain(given):
        return function(given) if is_bad(given) else None

    async def coroutine(given):
        return await function(given) if is_bad(given) else None

    await add(broker, coroutine if inspect.iscoroutinefunction(function) else plain, **options)
    with collector_off():
        for payload in ("bad", "good"):
            await publish(broker, payload)
            await idle(broker)
        assert failed
        await until(lambda: b"bad" not in payloads_in_memory(), timeout_s=5)


@pytest.mark.parametrize(
    "options",
    [{}, {"reject_on": ValueError}, {"reject_on": ValueError, "batch": 10}, {"timeout": 30}],
    ids=["retry", "reject_on", "batch", "timeout"],
)
@pytest.mark.parametrize("function", [decode, decode_in_coroutine])
@pytest.mark.main_path
async def test_after_an_exception(broker, function, options):
    await assert_is_freed(broker, function, **options)


@pytest.mark.parametrize("function", [decode_in_thread, forget_await, decode_with_cause, reject])
async def test_after_an_indirect_exception(broker, function):
    await assert_is_freed(broker, function)


@pytest.mark.parametrize("function", [hang, overrun, overrun_and_fail])
async def test_after_a_timeout(broker, function):
    await assert_is_freed(broker, function, timeout=0.02)


@pytest.mark.parametrize("logs_whole", [False, True])
@pytest.mark.parametrize(
    ("function", "timeout_s", "lines"),
    [
        (decode_with_cause, 30, ['ValueError("not a picture")', 'ValueError("no picture")']),
        (hang, 0.02, ["await asyncio.Event().wait()"]),
    ],
    ids=["exception", "timeout"],
)
async def test_the_logged_traceback_stays_whole(
    broker, caplog, logs_whole, function, timeout_s, lines
):
    await broker.restart(log_exceptions=logs_whole)
    await add(broker, function, timeout=timeout_s)
    await publish(broker, "bad")
    await idle(broker)
    # A log handler may format its records long after the call.
    logged = "".join(map(caplog.handler.format, caplog.records))
    assert [line for line in lines if line not in logged] == []
