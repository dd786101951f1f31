"""Handlers with ``payload`` and with named levels, and the same for ``subscribe``."""

import json
import pickle
import threading
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import pytest

from broker_ext import DurableBroker
from broker_ext.admin.outbox import outbox_reissue
from broker_ext.handlers.declaration import Handler
from broker_ext.handlers.pause import FAILURES_BEFORE_PAUSE
from broker_ext.handlers.rejected_topics import IN_A_ROW_MIN
from tests.broker_ext.inline.programs import (
    CLIENT_ID,
    HOUR_MS,
    add,
    create,
    dead_letters,
    idle,
    look,
    problems,
    publish,
    queue,
    subscribe,
    take,
)

if TYPE_CHECKING:
    from broker_ext import InlineMessage, MessagesLost

each_size = pytest.mark.parametrize("batch", [None, 10])


@dataclass
class Reading:
    celsius: float


class Calls(list):
    """Collects the messages of a handler, with or without ``batch``."""

    def plain(self, argument):
        assert argument, "a list is never empty"
        self.extend(argument if isinstance(argument, list) else [argument])

    async def coroutine(self, argument):
        self.plain(argument)

    @property
    def data(self):
        return [message.data for message in self]


class Decoder:
    """Decodes numbers. Has a bug for 13, until it is repaired."""

    def __init__(self):
        self.is_repaired = False

    def __call__(self, payload):
        if payload == b"13" and not self.is_repaired:
            raise KeyError
        return int(payload)


@pytest.fixture
def calls():
    return Calls()


@each_size
@pytest.mark.parametrize("kind", ["plain", "coroutine"])
async def test_only_payloads_that_fit_reach_the_function(broker, calls, kind, batch):
    await create(broker, "s/+")
    await publish(broker, '{"celsius": 1}', '{"celsius": "warm"}', "", '{"celsius": "2"}')
    await add(broker, getattr(calls, kind), filters=["s/{room}"], payload=Reading, batch=batch)
    await idle(broker)
    assert calls.data == [Reading(1), Reading(2)]
    assert (calls[0].payload, calls[0].params) == (b'{"celsius": 1}', {"room": "1"})
    assert [one.said for one in await dead_letters(broker)] == [
        b"InvalidPayload: Expected `float`, got `str` - at `$.celsius`",
        b"InvalidPayload: the payload is empty",
    ]
    assert (await look(broker)).handled == 2


async def test_without_the_arguments_data_is_the_payload(broker, calls):
    await add(broker, calls.plain)
    await publish(broker, "n/a")
    await idle(broker)
    assert (calls.data, calls[0].params) == ([b"n/a"], {})


@each_size
async def test_invalid_payloads_count_as_errors_and_stay_out_of_the_log(
    broker, calls, caplog, batch
):
    await add(broker, calls.plain, payload=Decoder(), batch=batch, wait_on=ValueError)
    await publish(broker, *["secret"] * IN_A_ROW_MIN)
    await idle(broker)
    await look(broker)
    assert (calls, list(problems(broker))) == ([], ["handler_fails", "topics_rejected"])
    assert b"secret" in (await dead_letters(broker))[0].said
    assert (caplog.text.count("does not fit"), "secret" in caplog.text) == (1, False)


@pytest.mark.parametrize("payload", [list, Reading, json.loads])
async def test_deep_nesting_is_a_bad_payload(broker, calls, payload):
    await add(broker, calls.plain, payload=payload)
    await publish(broker, ("[" if payload is list else '{"other":') + "[" * 900_000)
    await idle(broker)
    (letter,) = await dead_letters(broker)
    assert (calls, letter.said) == ([], b"InvalidPayload: the payload is nested too deeply")


@each_size
async def test_a_bug_in_a_decoder_is_retried(broker, calls, batch):
    await create(broker)
    await publish(broker, 1, 13, "n/a", 2)
    decoder = Decoder()
    await add(broker, calls.plain, filters=["s/{room}/#"], payload=decoder, batch=batch)
    await idle(broker)
    assert calls.data == [1, 2]
    decoder.is_repaired = True
    await idle(broker, HOUR_MS)
    assert (calls.data, calls[-1].params) == ([1, 2, 13], {"room": "1"})
    assert (await queue(broker)).dead == 1


async def test_reject_on_applies_to_a_decoder(broker, calls):
    await add(broker, calls.plain, payload=Decoder(), reject_on=KeyError)
    await publish(broker, 13)
    await idle(broker)
    assert [one.said for one in await dead_letters(broker)] == [b"KeyError"]


async def test_a_reissue_recovers_messages_after_the_type_is_corrected(broker, calls):
    await add(broker, calls.plain, payload=int)
    await publish(broker, 21.5)
    await idle(broker)
    (letter,) = await dead_letters(broker)
    await broker.restart()
    await add(broker, calls.plain, payload=float)
    await outbox_reissue(broker.core, message_id=letter.id, actor="operator")
    await idle(broker)
    assert calls.data == [21.5]


async def test_the_decoder_of_a_plain_function_runs_in_its_thread(broker):
    threads = []

    def note(_argument):
        threads.append(threading.current_thread().name)

    await add(broker, note, payload=note)
    await publish(broker, 1)
    await idle(broker)
    assert threads == ["handler app"] * 2


async def test_a_bad_payload_does_not_hide_an_outage(broker):
    await add(broker, lambda _message: 1 / 0, payload=int)
    await publish(broker, *[1, "n/a"] * FAILURES_BEFORE_PAUSE)
    await idle(broker)
    assert broker.core.handlers.runners[CLIENT_ID].policy.is_pausing


async def test_naming_a_level_keeps_the_backlog_and_repeats_no_retained_message(broker, calls):
    await create(broker, "s/+")
    sensor = await broker.connect(clean=True)
    sensor.publish(b"s/hall", b"1", qos=1, retain=True)
    await sensor.quiet()
    await add(broker, calls.plain, filters=["s/{room}"])
    await idle(broker)
    assert [(one.params, one.retain) for one in calls] == [({"room": "hall"}, False)]
    assert (await dead_letters(broker), problems(broker)) == ([], {})


async def test_a_filter_with_literal_braces(broker, calls):
    await add(broker, calls.plain, filters=["s/{{id}}"])
    await publish(broker, 1, topic=b"s/other")
    await publish(broker, 2, topic=b"s/{id}")
    await idle(broker)
    assert calls.data == [b"2"]


def test_a_mistake_is_refused_at_the_declaration():
    broker = DurableBroker("unused")
    with pytest.raises(TypeError, match=r"handler 'app': payload=.* cannot be decoded"):
        broker.handler("app", "s/#", payload=threading.Thread)(print)
    with pytest.raises(ValueError, match=r"handler 'app': .* twice"):
        broker.handler("app", "{room}/{room}")(print)


def test_no_annotation_is_evaluated():
    evaluated = []

    def function(argument: evaluated.append(1), other=None) -> InlineMessage: ...

    class Service:
        def __call__(self, argument: evaluated.append(2)) -> MessagesLost: ...

    for one in function, partial(function, other=1), Service(), Service().__call__:
        DurableBroker("unused").handler("app", "s/#", payload=one, on_loss=one)(one)
    assert evaluated == []


def test_a_typed_handler_can_be_passed_to_another_process():
    handler = Handler("app", ["s/{room}"], print, payload=Reading)
    assert pickle.loads(pickle.dumps(handler)).topic_filters == ["s/+"]  # noqa: S301


# --------------------------------------------------------------------------------- subscribe


async def test_a_subscription_skips_payloads_that_do_not_fit(broker, caplog):
    async with subscribe(broker, "s/{room}", payload=int) as messages:
        await publish(broker, "secret", 1, "n/a", 2, "n/a", 3)
        (first,) = await take(messages, 1)
        rest = await messages.batch(2, 60)
    assert [(one.data, one.params["room"]) for one in (first, *rest)] == [
        (number, "1") for number in (1, 2, 3)
    ]
    assert len(await dead_letters(broker)) == 3
    assert (caplog.text.count("does not fit"), "secret" in caplog.text) == (1, False)


async def test_a_bug_in_the_decoder_of_a_subscription_loses_no_message(broker):
    decoder = Decoder()
    async with subscribe(broker, payload=decoder) as messages:
        await publish(broker, 1, 13, 2)
        with pytest.raises(KeyError):
            await messages.batch(3, 60)
        assert (await anext(messages)).data == 1
        with pytest.raises(KeyError):
            await anext(messages)
        decoder.is_repaired = True
        assert [one.data for one in await messages.batch(2, 60)] == [13, 2]
