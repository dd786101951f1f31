"""Healthy messages pass failing messages, and an outage keeps its order and its attempts.

Repeated 5xx responses pause a webhook. The cause may be an outage or only some bad messages, so
during the pause the sink "searches" its queue for a message that the endpoint accepts.

``answering`` runs the HTTP endpoint of a webhook. ``run_for`` advances the clock.
"""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from broker_ext.config.sinks import WebhookSettings
from broker_ext.sinks.policy import ERRORS_BEFORE_PAUSE
from broker_ext.sinks.search import STABLE_AFTER_ACCEPTED, UNSTABLE_MS
from tests.broker_ext.sinks.receiver import Answer, answering
from tests.broker_ext.sinks.steps import advance, backlog, message, publish, run_for, sink
from tests.support.mqtt import running

BAD = [b"bad %d" % number for number in range(30)]


@asynccontextmanager
async def webhook(**options):
    """Run a broker whose endpoint answers the bad messages with HTTP 500."""
    async with answering() as receiver:
        receiver.decide = lambda request: Answer(500 if request.body in BAD else 204)
        hook = WebhookSettings(
            name="alerts", filters=("alerts/#",), url=receiver.url, body="raw", **options
        )
        async with running(sinks=(hook,)) as broker:
            yield broker, receiver


def healthy(receiver):
    return [request.body for request in receiver.requests if request.body not in BAD]


@pytest.mark.promise("P17")
@pytest.mark.parametrize("workers", [1, 4])
async def test_healthy_messages_pass_failing_messages_in_order(workers):
    async with webhook(workers=workers) as (broker, receiver):
        for state in b"on", b"off":
            await publish(broker, *BAD)
            await publish(broker, state, topic=b"alerts/b" if workers == 1 else b"alerts/a")
        await publish(broker, *BAD)
        await run_for(broker, 2)
        assert healthy(receiver) == [b"on", b"off"]


async def test_a_search_prefers_a_topic_that_has_not_failed():
    async with webhook() as (broker, receiver):
        await publish(broker, *BAD)
        await publish(broker, b"fire", topic=b"alerts/b")
        await run_for(broker, 2)
        bodies = [request.body for request in receiver.requests]
        assert bodies.index(b"fire") < bodies.index(BAD[-1])


async def test_a_healthy_message_does_not_wait_for_the_end_of_a_long_pause():
    async with webhook() as (broker, receiver):
        await publish(broker, *BAD)
        await run_for(broker, 70)
        assert sink(broker).trouble
        await publish(broker, b"fire")
        await run_for(broker, 1)
        assert healthy(receiver) == [b"fire"]
        assert not sink(broker).trouble


async def test_healthy_messages_pass_failing_messages_in_the_backlog_of_an_outage():
    async with webhook(workers=1, retry=(3600,)) as (broker, receiver):
        decide, receiver.decide = receiver.decide, lambda _: Answer(503)
        await publish(broker, *[b"reading"] * 10, *BAD)
        await publish(broker, b"fire", topic=b"alerts/b")
        await run_for(broker, 2)
        receiver.decide = decide
        receiver.requests.clear()
        await run_for(broker, 3)
        assert b"fire" in healthy(receiver)


async def test_retries_of_failing_messages_end_as_dead_letters_and_delay_no_others():
    async with webhook(retry=(3, 3)) as (broker, receiver):
        await publish(broker, *BAD)
        for second in range(20):
            await publish(broker, b"reading")
            await run_for(broker, 1)
            assert len(healthy(receiver)) >= second - 1
        assert (await backlog(broker)).dead == len(BAD)


@pytest.mark.promise("P17")
async def test_a_search_during_an_outage_costs_no_attempts_and_keeps_the_order():
    async with webhook(workers=1, retry=(3600,)) as (broker, receiver):
        await publish(broker, *BAD)
        await run_for(broker, 20)
        counted = ERRORS_BEFORE_PAUSE + 4  # pauses end after 1, 3, 7 and 15 seconds
        assert sum([(await message(broker, n + 1)).attempts for n in range(len(BAD))]) == counted
        assert len(receiver.requests) <= len(BAD) + 4

        receiver.decide = None
        receiver.requests.clear()
        await publish(broker, b"newest")
        await run_for(broker, 1)
        assert [request.body for request in receiver.requests] == [*BAD[counted:], b"newest"]


@pytest.mark.parametrize("failures", range(ERRORS_BEFORE_PAUSE + 1, ERRORS_BEFORE_PAUSE + 7))
async def test_one_worker_keeps_the_order_of_each_topic_whenever_an_outage_ends(failures):
    async with webhook(workers=1, retry=(3600,)) as (broker, receiver):
        accepted = []

        def decide(request):
            if len(receiver.requests) <= failures:
                return Answer(502)
            accepted.append(int(request.body))
            return Answer(204)

        receiver.decide = decide
        for number in range(30):
            await publish(broker, b"%d" % number, topic=b"alerts/%d" % (number % 3))
        await run_for(broker, 16)
        assert len(accepted) >= 30 - failures
        for topic in range(3):
            numbers = [number for number in accepted if number % 3 == topic]
            assert numbers == sorted(numbers)


@pytest.mark.parametrize("answer", [Answer(429), Answer(401), Answer(503, {"retry-after": "60"})])
async def test_a_search_stops_at_an_answer_about_the_endpoint(answer):
    async with webhook() as (broker, receiver):
        await publish(broker, *BAD)
        await run_for(broker, 16)
        receiver.decide = lambda _: answer
        receiver.requests.clear()
        await publish(broker, b"1", b"2")
        await run_for(broker, 5)
        assert len(receiver.requests) == 1


@pytest.mark.promise("P17")
async def test_an_endpoint_that_fails_most_requests_does_not_use_up_the_retries(monkeypatch):
    # the number of requests depends on the jitter of the retries
    monkeypatch.setattr("storage.outbox.schedule.random", SimpleNamespace(random=lambda: 0.5))
    async with webhook(workers=1, retry=(1, 2, 4)) as (broker, receiver):
        receiver.decide = lambda _: Answer(502 if len(receiver.requests) % 10 else 204)
        await publish(broker, *[b"reading"] * 30)
        for _ in range(30):
            await publish(broker, b"reading")
            await run_for(broker, 1)
        assert (await backlog(broker)).dead == 0
        assert len(receiver.requests) < 90


@pytest.mark.parametrize(
    ("accepted", "wait_ms"),
    [(STABLE_AFTER_ACCEPTED, 0), (0, UNSTABLE_MS)],
    ids=["accepted messages", "time"],
)
async def test_searches_resume_after_a_successful_retry(accepted, wait_ms):
    async with webhook(workers=1, retry=(1, 3600)) as (broker, receiver):
        decide, receiver.decide = receiver.decide, lambda _: Answer(503)
        await publish(broker, BAD[0], b"retried")
        await run_for(broker, 0)
        receiver.decide = decide
        await run_for(broker, 3)
        assert healthy(receiver) == [b"retried"] * 2
        await advance(broker, ms=wait_ms)
        await publish(broker, *[b"reading"] * accepted, *BAD)
        await publish(broker, b"fire", topic=b"alerts/b")
        await run_for(broker, 2)
        assert b"fire" in healthy(receiver)
