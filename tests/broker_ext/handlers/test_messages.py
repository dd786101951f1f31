"""What a function does with its messages, and what the broker keeps of its exceptions."""

import pytest

from broker_ext import DurableBroker
from broker_ext.testing import BackgroundBroker
from tests.broker_ext.inline.programs import Readings, add, create, dead_letters, idle, publish


async def test_assignments_change_neither_a_repeated_call_nor_the_order_by_topic(broker):
    seen = []

    async def decode_in_place(message):
        seen.append((message.topic, message.payload))
        message.topic, message.payload, message.id = "hall", int(message.payload), None
        if len(seen) == 1:
            raise ConnectionError
        message.reject()

    await add(broker, decode_in_place, wait_on=ConnectionError, concurrency=2, by_topic=True)
    await publish(broker, 1, 2)
    await idle(broker)
    assert seen == [("s/1", b"1"), ("s/1", b"1"), ("s/1", b"2")]
    assert [one.message.payload for one in await dead_letters(broker)] == [b"1", b"2"]


async def test_the_answers_of_a_list_keep_the_order_of_their_publish_calls(broker):
    async def answer_sorted(messages):
        for message in sorted(messages, key=lambda one: one.payload):
            message.publish("out", message.payload)
        messages[0].reject()

    answers = Readings()
    await create(broker)
    await publish(broker, 2, 4, 1, 3)
    await add(broker, answers.store, name="answers", filters=["out"])
    await add(broker, answer_sorted, batch=10)
    await idle(broker)
    assert answers.stored == [1, 3, 4]


@pytest.mark.parametrize(
    ("reason", "said"),
    [
        (None, b"KeyError: 'battery'"),
        ("too hot", b"reject(): too hot"),
        (ValueError("x" * 900), b"ValueError: " + b"x" * 900),
    ],
    ids=["the current exception", "a text", "a long exception"],
)
async def test_reject_keeps_its_reason(broker, reason, said):
    def parse(message):
        try:
            {}["battery"]
        except KeyError:
            message.reject(reason)

    await add(broker, parse)
    await publish(broker, 1)
    await idle(broker)
    assert [one.said for one in await dead_letters(broker)] == [said]


@pytest.mark.promise("P13")
@pytest.mark.parametrize("is_on", [False, True])
async def test_only_log_exceptions_puts_the_whole_exception_into_the_log(broker, caplog, is_on):
    await broker.restart(log_exceptions=is_on)
    await add(broker, Readings().store)
    await publish(broker, "secret")
    await idle(broker)
    (record,) = (one for one in caplog.records if "has raised ValueError" in one.message)
    assert (bool(record.exc_info), "secret" in caplog.text) == (is_on, is_on)
    assert ("log_exceptions" in record.message) != is_on


def test_a_handler_that_a_test_adds_does_not_stay_in_the_application():
    application = DurableBroker()
    application.handler("readings", "s/+")(lambda message: message.publish("alarm", "hot"))
    for _ in range(2):
        answers = []
        with BackgroundBroker.of(application) as running:
            running.handler("answers", "alarm")(answers.append)
            running.publish("s/1", "30")
            running.handlers_idle()
        assert [one.payload for one in answers] == [b"hot"]
