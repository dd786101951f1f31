"""A broken handler fails its test, and a test can see what a handler has rejected or answered."""

import asyncio
import sys
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from broker_ext import DurableBroker, InlineMessage
from broker_ext.handlers import policy
from broker_ext.testing import BackgroundBroker, FakeMessage, dead_letters, isolated
from tests.support.waiting import wait_until


@dataclass
class Reading:
    celsius: float


@pytest.fixture
def running():
    with BackgroundBroker() as broker:
        yield broker


def broken(message):
    raise KeyError(message.topic)


async def broken_async(message):
    broken(message)


def broken_after_ack(message):
    message.ack()
    broken(message)


@pytest.mark.parametrize(
    ("function", "options"),
    [
        (broken, {}),
        (broken_async, {"reject_on": ValueError, "wait_on": OSError}),
        (broken, {"retry": []}),
        (broken_after_ack, {}),
        (lambda messages: broken(messages[0]), {"batch": 10}),
        (print, {"payload": lambda payload: {}[payload.decode()]}),
    ],
)
def test_the_first_exception_is_raised_once(running, function, options):
    running.handler("app", "+", **options)(function)
    for topic in "first", "second":
        running.publish(topic, topic)
    with pytest.raises(KeyError, match="first"):
        running.handlers_idle()
    running.handlers_idle()


async def test_an_isolated_broker_raises_with_the_traceback_of_the_handler():
    with isolated(DurableBroker()) as broker:
        broker.handler("app", "a", retry=[])(broken)
        async with broker:
            await broker.publish("a")
            with pytest.raises(KeyError) as raised:
                await broker.handlers_idle()
            assert [one.reason for one in await dead_letters(broker, "app")] == ["KeyError: 'a'"]
    assert raised.traceback[-1].name == "broken"


async def test_another_broker_keeps_no_exception(tmp_path):
    broker = DurableBroker(tmp_path, bind="127.0.0.1:0")
    broker.handler("app", "a", retry=[])(broken)
    async with broker:
        await broker.publish("a")
        await broker.handlers_idle()
        assert len(await dead_letters(broker, "app")) == 1


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda _: pytest.fail("wrong"), pytest.fail.Exception),
        (lambda _: sys.exit(3), RuntimeError),
        (lambda _: next(iter(())), RuntimeError),
    ],
)
def test_an_unusual_exception_leaves_the_broker_running(running, function, expected):
    running.handler("app", "a")(function)
    running.publish("a")
    with pytest.raises(expected):
        running.handlers_idle()
    running.handlers_idle()


def test_a_timeout_and_a_broken_on_loss_fail_the_test(running):
    async def hang(_message):
        await asyncio.Event().wait()

    running.handler("app", "a", timeout="1ms", retry=[], on_loss=lambda _: 1 / 0)(hang)
    running.publish("a")
    with pytest.raises(TimeoutError, match="has not returned"):
        running.handlers_idle()
    running.new_generation()
    with pytest.raises(ZeroDivisionError):
        running.handlers_idle()


def test_named_exceptions_fail_no_test(running, monkeypatch):
    monkeypatch.setattr(policy, "WAIT_S_MIN", 0.001)
    errors = [ValueError("bad"), OSError()]

    @running.handler("app", "a", reject_on=ValueError, wait_on=OSError)
    def store(_message):
        raise errors.pop()

    running.publish("a")
    running.handlers_idle()
    assert [one.reason for one in running.dead_letters("app")] == ["ValueError: bad"]


def test_a_test_of_retries_turns_the_exception_off(running):
    calls = []

    @running.handler("app", "a", retry=["1h"])
    def store(message):
        calls.append(message.id)
        assert len(calls) > 1

    running.publish("a")
    running.handlers_idle(raise_errors=False)
    running.handlers_idle()
    running.restart()
    running.handlers_idle()
    assert calls == [calls[0]] * 2


def test_a_handler_that_pauses_does_not_hold_up_the_failure(running):
    calls = []
    running.handler("app", "a")(lambda message: calls.append(message) or 1 / 0)
    for _ in range(300):  # with pauses, these take five minutes
        running.publish("a", wait=False)
    with pytest.raises(ZeroDivisionError):
        running.handlers_idle()
    assert len(calls) < 300


def test_adding_a_handler_neither_raises_nor_hides_an_exception(running):
    calls = []
    running.handler("app", "a")(lambda message: calls.append(message) or 1 / 0)
    running.publish("a")
    wait_until(lambda: calls)
    running.handler("other", "b")(print)
    with pytest.raises(ZeroDivisionError):
        running.handlers_idle()


def test_dead_letters_have_their_reasons(running):
    ids = []

    @running.handler("app", "+", payload=Reading)
    def store(message):
        ids.append(message.id)
        message.reject("too warm" if message.data.celsius else None)

    running.handler("other", "b")(print)
    for payload in Reading(99), Reading(0), *[{"celsius": "warm"}] * 101:
        running.publish("a", payload, wait=False)
    running.handlers_idle()
    warm, filtered, *invalid = running.dead_letters("app")
    assert (warm.id, warm.topic, warm.payload) == (ids[0], "a", b'{"celsius":99}')
    assert (warm.reason, filtered.reason) == ("too warm", "")
    assert ["$.celsius" in one.reason for one in invalid] == [True] * 101
    assert running.dead_letters("other") == []
    with pytest.raises(LookupError, match="ap"):
        running.dead_letters("ap")


# ------------------------------------------------------------------------------ without a broker


def regulate(message: InlineMessage[Reading]) -> None:
    message.publish(f"cmd/{message.params['room']}", {"heat": message.data.celsius < 20}, qos=0)
    if message.data.celsius > 100:
        message.reject(ValueError("too warm"))


def test_a_fake_message_records_answers():
    regulate(message := FakeMessage("sensors/hall", Reading(17), params={"room": "hall"}))
    (answer,) = message.answers
    assert (answer.topic, answer.data, answer.qos) == ("cmd/hall", {"heat": True}, 0)
    assert (answer.payload, answer.content_type) == (b'{"heat":true}', "application/json")
    assert not message.rejected


def test_a_fake_message_follows_the_rules_of_a_real_one():
    regulate(message := FakeMessage("sensors/hall", Reading(101), params={"room": "hall"}))
    assert (message.rejected, message.reason) == (True, "ValueError: too warm")
    assert message.answers == []
    with pytest.raises(RuntimeError, match="before ack"):
        message.publish("a")
    acknowledged = FakeMessage("a", None)
    for topic, payload in ("a/#", ""), ("$SYS/a", ""), ("a", None):
        with pytest.raises((TypeError, ValueError)):
            acknowledged.publish(topic, payload)
    acknowledged.ack()
    acknowledged.reject()
    assert not acknowledged.rejected


def test_a_fake_message_has_every_attribute_of_a_real_one(running):
    got = []
    options = {"response_topic": "r", "correlation_data": b"1", "user_properties": {"a": "b"}}
    running.handler("app", "sensors/{room}", payload=Reading)(got.append)
    running.publish("sensors/hall", Reading(17), **options)
    running.handlers_idle()
    (real,) = got
    given = {"id": real.id, "sequence": real.sequence, "time": real.time, **options}
    fake = FakeMessage("sensors/hall", Reading(17), params={"room": "hall"}, **given)
    for name in dir(real):
        if not (name.startswith("_") or callable(getattr(real, name))):
            assert getattr(fake, name) == getattr(real, name), name


def test_fake_messages_differ_as_real_ones_do():
    before = datetime.now(UTC).replace(microsecond=0)
    first, second = FakeMessage("a", object(), payload=b"\x01"), FakeMessage("a", None)
    assert (first.payload, second.payload) == (b"\x01", b"")
    assert first.id != second.id
    assert first.sequence < second.sequence
    assert before <= first.time <= datetime.now(UTC)
