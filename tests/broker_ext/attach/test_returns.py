"""Messages that a narrow canary has set aside return to the next process with their filter."""

import asyncio

import pytest

from broker_ext.attach.broker_side.election import DEPLOY_S
from broker_ext.inline import returns
from broker_ext.inline.bursts import BURST_LETTERS
from broker_ext.inline.unwanted import is_set_aside
from storage.api.outbox import Reissue
from tests.broker_ext.attach.programs import Host, kill, restart
from tests.broker_ext.inline.programs import (
    CLIENT_ID,
    HOUR_MS,
    Readings,
    dead_letters,
    idle,
    look,
    publish,
    queue,
)
from tests.support.waiting import until

pytestmark = pytest.mark.promise("P27")

WIDE, NARROW = ("s/#", "m/#"), ("s/#",)
LARGE = " " * 300_000
"""Makes a payload too large for the text of a dead letter."""


@pytest.fixture
def host(broker):
    return Host.of(broker)


async def run(broker, filters, **options):
    """Let one process have the handler until it is idle. Return the readings that it has stored."""
    readings = Readings()
    program = await Host.of(broker).start(readings.store, filters=filters, **options)
    await idle(broker)
    await program.stop()
    return readings.stored


async def set_aside(broker, *payloads, qos=1):
    """Return a canary that is alone, and has set these messages aside."""
    await run(broker, WIDE)
    canary = await Host.of(broker).start(Readings().store, filters=NARROW)
    await publish(broker, *payloads, topic=b"m/1", qos=qos)
    await idle(broker)
    assert list(map(is_set_aside, await dead_letters(broker))) == [True] * len(payloads)
    return canary


async def fail(broker, *payloads, topic=b"m/1"):
    """Leave retries that are due in an hour."""
    readings = Readings()
    program = await Host.of(broker).start(readings.store, filters=WIDE, retry=[3600])
    for payload in payloads:
        for is_down, one in (True, payload), (False, 0):  # failures in a row would cause a pause
            readings.is_down = is_down
            await publish(broker, one, topic=topic)
            await idle(broker)
    await program.stop()


async def end_filter(broker):
    subscriptions = broker.core.inline.open[CLIENT_ID].session.subscriber.subscriptions
    await Host.of(broker).attachments.look()
    broker.clock.advance(ms=int(DEPLOY_S + 1) * 1000)
    await Host.of(broker).attachments.look()
    await until(lambda: b"m/#" not in subscriptions)


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("restarts", [False, True])
async def test_returned_messages_come_before_newer_ones(broker, monkeypatch, qos, restarts):
    monkeypatch.setattr(returns, "STEP", 2)
    await (await set_aside(broker, 1, 2, 3, 4, 5, qos=qos)).stop()
    await publish(broker, 6, 7, topic=b"m/1", qos=qos)
    if restarts:
        await restart(broker)
    assert await run(broker, WIDE) == [1, 2, 3, 4, 5, 6, 7]
    assert await dead_letters(broker) == []


async def test_a_due_retry_does_not_let_newer_messages_overtake(broker, host):
    await run(broker, WIDE)
    canary = await host.start(Readings().store, filters=NARROW, retry=[1])
    await publish(broker, "bad")
    await idle(broker)
    broker.clock.advance(ms=2000)
    await publish(broker, *range(50), topic=b"m/1")
    await canary.stop()
    await publish(broker, 50, topic=b"m/1")
    assert await run(broker, WIDE) == list(range(51))


async def test_messages_that_are_set_aside_twice_keep_their_order(broker, host):
    await (await set_aside(broker, *range(50))).stop()
    calls = []

    async def hang(message):
        calls.append(message)
        await asyncio.Event().wait()

    production = await host.start(hang, filters=WIDE)
    await until(lambda: calls)
    await kill(production)
    await publish(broker, 50, topic=b"m/1")
    assert await run(broker, NARROW) == []
    await publish(broker, 51, topic=b"m/1")
    assert await run(broker, WIDE) == list(range(52))


async def test_an_interrupted_return_keeps_the_order(broker, monkeypatch):
    monkeypatch.setattr(returns, "STEP", 2)
    await (await set_aside(broker, 1, 2, 3, 4, 5)).stop()
    questions = iter(range(3))  # two pages, and one step
    await broker.core.inline.returns_of(CLIENT_ID).reissue(
        frozenset({b"m/#"}), lambda: next(questions, None) is None
    )
    assert 0 < len(await dead_letters(broker)) < 5
    assert await run(broker, WIDE) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("padding", ["", LARGE], ids=["small", "large"])
async def test_a_retry_that_is_set_aside_returns(broker, padding):
    await fail(broker, f"1{padding}")
    await publish(broker, f"2{padding}", topic=b"m/1")
    assert await run(broker, NARROW) == []
    assert len(await dead_letters(broker)) == 2
    await publish(broker, 3, topic=b"m/1")
    assert await run(broker, WIDE) == [1, 2, 3]


async def test_a_large_message_that_is_rejected_after_its_return_stays_dead(broker):
    await (await set_aside(broker, f"bad{LARGE}")).stop()
    await run(broker, WIDE, reject_on=ValueError)
    (letter,) = await dead_letters(broker)
    assert not is_set_aside(letter)


@pytest.mark.thorough
async def test_retries_that_are_set_aside_are_no_burst_of_rejects(broker, host):
    await fail(broker, *range(BURST_LETTERS))
    await host.start(Readings().store, filters=NARROW)
    await idle(broker)
    assert len(await dead_letters(broker)) == BURST_LETTERS
    await look(broker)
    assert broker.core.handlers.runners[CLIENT_ID].monitor._dead.burst is None


@pytest.mark.parametrize(("hours", "returned"), [(23, [1, 2]), (25, [])])
async def test_the_messages_of_an_ended_filter_return_only_for_a_day(broker, hours, returned):
    canary = await set_aside(broker, 1, 2)
    await end_filter(broker)
    await canary.stop()
    broker.clock.advance(ms=hours * HOUR_MS)
    assert await run(broker, WIDE) == returned
    assert await run(broker, (*WIDE, "t/#")) == []
    assert len(await dead_letters(broker)) == 2 - len(returned)


async def test_an_operator_can_send_the_messages_of_an_ended_filter(broker, host):
    canary = await set_aside(broker, 1)
    await end_filter(broker)
    await canary.stop()
    broker.clock.advance(ms=25 * HOUR_MS)
    readings = Readings()
    await host.start(readings.store, filters=WIDE)
    (letter,) = await dead_letters(broker)
    await broker.core.committer.apply(Reissue(letter.id, broker.clock.now_ms(), b"operator"))
    await idle(broker)
    assert readings.stored == [1]


async def test_the_messages_of_a_filter_that_has_stayed_return_after_a_week(broker):
    await (await set_aside(broker, 1, 2)).stop()
    broker.clock.advance(ms=7 * 24 * HOUR_MS)
    assert await run(broker, WIDE) == [1, 2]


async def test_a_message_that_has_expired_meanwhile_does_not_return(broker):
    await run(broker, WIDE)
    broker.core.router.publish(b"m/1", b"1", 1, expires_ms=broker.clock.now_ms() + 10_000)
    await run(broker, NARROW)
    broker.clock.advance(ms=11_000)
    assert await run(broker, WIDE) == []
    assert (await queue(broker)).expired == 1


async def test_an_ordinary_deploy_searches_no_dead_letters(broker, monkeypatch):
    async def search(*_):
        pytest.fail("the deploy waits for a search")

    await run(broker, NARROW)
    with monkeypatch.context() as patch:
        patch.setattr(returns.Returns, "_reissue", search)
        await run(broker, WIDE)
        await (await set_aside(broker, 1)).stop()
        await run(broker, NARROW)
    assert await run(broker, WIDE) == [1]
