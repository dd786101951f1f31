"""``message.publish`` stores an answer with the acknowledgement of its input, or not at all."""

import asyncio
import gc
import pickle
import threading

import pytest

from broker_ext import StoreUnavailable
from broker_ext.handlers import runner
from broker_ext.inline.delivery import InlineDelivery
from broker_ext.sessions.peer import DISCONNECTED
from tests.broker_ext.inline.programs import (
    CLIENT_ID,
    add,
    crash_and_restart,
    create,
    idle,
    look,
    problems,
    publish,
    subscribe,
    take,
)
from tests.support.retention import run_retention
from tests.support.waiting import until


@pytest.fixture
async def broker(durable_broker):
    await durable_broker.offline_session(b"device", b"out")
    await create(durable_broker)
    return durable_broker


async def answers(broker):
    await broker.settled()
    count = (await broker.core.store.backlog(b"device")).messages
    device = await broker.connect(b"device")
    return [payload.decode() for payload in await device.payloads(count)]


@pytest.mark.promise("P20")
@pytest.mark.parametrize("failing_call", [1, 5, 10])
async def test_a_crash_neither_loses_nor_repeats_an_answer(broker, monkeypatch, failing_call):
    monkeypatch.setattr(runner, "STOP_S", 0.001)
    calls = []

    async def relay(message):
        calls.append(message)
        message.publish("out", message.payload, qos=2)
        await broker.core.committer.barrier()
        if len(calls) == failing_call:
            broker.store.fail_submit(StoreUnavailable("the disk has failed"), times=100)

    await publish(broker, *range(10))
    await add(broker, relay)
    await until(lambda: broker.core.committer.failing_since is not None)
    await crash_and_restart(broker)
    await add(broker, relay)
    await idle(broker)
    assert (await answers(broker), len(calls) > 10) == (list("0123456789"), True)


@pytest.mark.promise("P20")
@pytest.mark.parametrize("batch", [None, 10])
async def test_only_a_call_that_succeeds_answers(broker, batch):
    errors = {b"waits": [ConnectionError], b"retried": [KeyError] * (3 if batch else 1)}

    def relay(argument):
        for message in argument if batch else [argument]:
            message.publish("out", message.payload)
            message.ack()  # has no effect, because the call may still fail
            if message.payload == b"rejected":
                message.reject()
            elif message.payload == b"invalid":
                raise ValueError
            elif errors.get(message.payload):
                raise errors[message.payload].pop()

    await publish(broker, "good", "rejected", "waits", "retried", "invalid")
    await add(broker, relay, batch=batch, reject_on=ValueError, wait_on=ConnectionError, retry=[1])
    await idle(broker)
    await idle(broker, after_ms=2000)
    assert await answers(broker) == ["good", "waits", "retried"]


async def test_a_thread_that_has_timed_out_adds_no_answer(broker):
    calls, is_repeated, is_refused = [], threading.Event(), threading.Event()

    def relay(message):
        calls.append(message)
        message.publish("out", f"call {len(calls)}")
        if len(calls) > 1:
            is_repeated.set()
            assert is_refused.wait(10)
            return
        is_repeated.wait(10)
        with pytest.raises(RuntimeError, match="only during a handler's call"):
            message.publish("out", "late")
        message.reject()
        is_refused.set()

    await publish(broker, 1)
    await add(broker, relay, timeout=0.1, wait_on=TimeoutError)
    await idle(broker)
    assert await answers(broker) == [f"call {len(calls)}"]


@pytest.mark.parametrize("fails", [False, True])
async def test_a_call_that_outlasts_its_session_answers_only_in_its_redelivery(broker, fails):
    calls = []

    async def relay(message):
        calls.append(message)
        message.publish("out", f"call {len(calls)}")
        if len(calls) == 1:
            broker.core.inline.open[CLIENT_ID]._peer.finish(DISCONNECTED)
            assert not fails

    await publish(broker, 1)
    await add(broker, relay)
    await idle(broker)
    await idle(broker, after_ms=10_000)
    assert await answers(broker) == ["call 2"]


async def test_a_qos0_message_gets_its_answer(broker):
    await add(broker, lambda message: message.publish("out", message.payload))
    await publish(broker, 1, 2, qos=0)
    await idle(broker)
    assert await answers(broker) == ["1", "2"]


async def test_answers_wait_for_the_store(broker):
    committer, waiting_bytes = broker.core.committer, []

    async def relay(message):
        waiting_bytes.append(committer.waiting_bytes)
        message.publish("out", "x" * 1000)

    await publish(broker, *range(60))
    committer.bytes_max = 5000
    await add(broker, relay)
    await idle(broker)
    assert (len(await answers(broker)), max(waiting_bytes) < 7000) == (60, True)


@pytest.mark.parametrize(("topic", "handled"), [("out", 6), ("nobody", 20)])
async def test_answers_on_a_nearly_full_disk_have_an_allowance_and_use_freed_space(
    broker, monkeypatch, topic, handled
):
    async def relay(message):
        message.publish(topic, bytes(3000))

    monkeypatch.setattr("storage.commit.allowance.ANSWERS_BYTES_MAX", 10_000)
    monkeypatch.setattr("broker_ext.inline.publishing.LOOK_AGAIN_S", 0.002)
    await publish(broker, *range(20))
    broker.core.committer.note_space(is_nearly_full=True)
    monkeypatch.setattr(broker.core.committer, "note_space", lambda **_: None)
    await add(broker, relay)
    monitor = broker.core.handlers.runners[CLIENT_ID].monitor
    await until(lambda: monitor.handled >= handled)
    await asyncio.sleep(0.03)  # several attempts to renew the allowance
    assert monitor.handled == handled
    device = await broker.connect(b"device")
    receiving = asyncio.create_task(device.payloads(20 if topic == "out" else 0))
    while not receiving.done():
        broker.clock.advance(ms=1000)  # compaction spares young messages
        await broker.settled()
        await run_retention(broker.core)
    await receiving
    await idle(broker)


async def test_answers_that_wait_for_disk_space_are_not_blamed_on_the_function(broker, monkeypatch):
    monkeypatch.setattr("storage.commit.allowance.ANSWERS_BYTES_MAX", 0)

    async def relay(message):
        message.publish("out", "on")
        broker.core.committer.is_nearly_full = True

    await publish(broker, 1)
    await add(broker, relay)
    await until(lambda: broker.core.handlers.runners[CLIENT_ID].monitor.answering)
    assert (await look(broker, after_ms=90_000)).state == "waiting"
    assert "the store cannot take its answers" in problems(broker)["handler_waits"]
    assert "handler_hangs" not in problems(broker)
    broker.core.committer.is_nearly_full = False
    await idle(broker)
    assert (await answers(broker), problems(broker)) == (["on"], {})


async def test_an_answer_has_its_options(broker):
    async def relay(message):
        message.publish("out", "on", qos=2, retain=True, expiry=60, content_type="text/plain")

    await publish(broker, 1)
    await add(broker, relay)
    await idle(broker)
    stored = broker.core.retained.get(b"out")
    assert (stored.qos, stored.expires_ms - broker.clock.now_ms()) == (2, 60_000)
    assert b"text/plain" in stored.properties


@pytest.mark.parametrize(
    ("arguments", "options", "error"),
    [
        (("a/#",), {}, ValueError),
        (("$SYS/a",), {}, ValueError),
        (("a", None), {}, TypeError),
        (("a",), {"qos": 3}, ValueError),
        (("a",), {"wait": False}, TypeError),
    ],
)
async def test_bad_arguments_raise_at_once(broker, arguments, options, error):
    async def relay(message):
        with pytest.raises(error):
            message.publish(*arguments, **options)
        with pytest.raises(RuntimeError):
            pickle.loads(pickle.dumps(message)).publish("out")  # noqa: S301 - the test's own bytes
        message.publish("out", "checked")

    await publish(broker, 1)
    await add(broker, relay)
    await idle(broker)
    assert await answers(broker) == ["checked"]


async def test_a_message_of_subscribe_cannot_answer(broker):
    await publish(broker, 1)
    async with subscribe(broker) as messages:
        (message,) = await take(messages, 1, ack=False)
        with pytest.raises(RuntimeError, match="only during a handler's call"):
            message.publish("out")


@pytest.mark.nightly
@pytest.mark.parametrize("fails", [False, True])
async def test_a_message_that_the_program_keeps_does_not_keep_its_list(broker, fails):
    kept = []

    async def relay(messages):
        for message in messages:
            message.publish("out", message.payload)
        if not kept:
            kept.extend((messages[0], len(messages)))
            if fails:
                raise ConnectionError

    def deliveries():
        gc.collect()
        return sum(type(one) is InlineDelivery for one in gc.get_objects())

    await publish(broker, *range(20))
    await add(broker, relay, batch=20, wait_on=ConnectionError)
    await idle(broker)
    await publish(broker, "the handler's last list")
    await idle(broker)
    before = deliveries()
    assert kept.pop() > 10
    kept.clear()
    assert before - deliveries() <= 1
