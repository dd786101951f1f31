"""Refusals beside traffic of both QoS levels stall neither, in virtual time."""

import random

import pytest

from tests.broker_ext.sinks.mixed_traffic import MixedSink, Traffic, rate_limit, run
from tests.broker_ext.sinks.virtual_time import VirtualLoop, in_virtual_time

BUSY, FAST = Traffic(50, 10), Traffic(50, 50)
MANY_TOPICS, ONE_TOPIC = Traffic(20, 5, topics=500), Traffic(20, 5, topics=1)


def shedding(share, outage_s=0, status=503):
    """Refuse a share of the requests at random, and all during an outage from the tenth second."""
    chance = random.Random(1)  # noqa: S311 - no secret
    return lambda at_s: status if 10 < at_s < 10 + outage_s or chance.random() < share else 200


def limited(status, rate):
    answer = rate_limit(status, rate)
    return lambda at_s: answer(None, 1000 * at_s)


@pytest.mark.thorough
@pytest.mark.parametrize("outage_s", [0, 5])
@pytest.mark.parametrize("share", [0.02, 0.2])
@pytest.mark.parametrize("traffic", [BUSY, FAST, MANY_TOPICS, ONE_TOPIC], ids=str)
def test_random_refusals_stall_neither_qos(traffic, share, outage_s):
    result = run(traffic, shedding(share, outage_s), seconds=120)
    assert result.qos0.share > 0.99
    assert result.qos1.share > 0.9  # the others await their retry
    assert max(result.qos0.median_s, result.qos1.median_s) < 1


@pytest.mark.thorough
@pytest.mark.parametrize("bad_status", [404, 503])
@pytest.mark.parametrize(("share", "bad"), [(0, 0.03), (0.05, 0.01), (0.2, 0.03)])
@pytest.mark.parametrize("topics", [1, 10, 500])
def test_bad_messages_among_random_refusals_stall_no_topic(topics, share, bad, bad_status):
    result = run(Traffic(50, 0, topics), shedding(share), bad=bad, bad_status=bad_status)
    assert result.qos0.share > 0.999
    assert result.qos0.median_s < 0.5
    assert result.qos0.longest_s < 10


@pytest.mark.parametrize("status", [404, 503])
@pytest.mark.parametrize("topics", [1, 5, 500])
def test_random_refusals_with_any_status_lose_nothing(topics, status):
    result = run(Traffic(10, 0, topics), shedding(0.3, status=status))
    assert result.qos0.share == 1
    assert result.qos0.median_s < 0.1


@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize("topics", [1, 50])
def test_readings_beyond_a_rate_limit_cost_alarms_no_attempt(status, topics):
    result = run(Traffic(50, 1, topics), limited(status, 10))
    assert result.qos1.share == 1
    assert result.qos1.retried == 0
    assert result.requests < 2 * 10 * 75


def test_an_endpoint_that_serves_two_requests_at_a_time_keeps_up():
    ends_s = [0, 0]

    def answer(at_s):
        if min(ends_s) > at_s:
            return 503
        ends_s[:] = max(ends_s), at_s + 0.099
        return 200

    result = run(Traffic(15, 1, takes_s=0.1), answer, seconds=120)
    assert (result.qos0.share, result.qos1.share, result.qos1.retried) == (1, 1, 0)
    assert max(result.qos0.longest_s, result.qos1.longest_s) < 3
    assert result.reports == 0


def test_stored_messages_that_always_get_503_do_not_starve_qos_0():
    result = run(Traffic(50, 50), shedding(0), seconds=120, bad=0.03)
    assert result.qos0.share == 1
    assert result.qos0.median_s < 0.5


def test_qos_0_continues_after_a_429_although_a_stored_message_is_always_in_flight():
    traffic = Traffic(10, 100, takes_s=0.2, workers=64)
    result = run(traffic, lambda at_s: 429 if 10 < at_s < 11 else 200)
    assert result.qos0.median_s < 0.5


@pytest.mark.thorough
@pytest.mark.parametrize("takes_s", [0.1, 0.5, 2, 5])
@pytest.mark.parametrize(("qos0", "qos1"), [(100, 0), (10, 1)])
def test_a_device_that_is_refused_slowly_stalls_no_other(qos0, qos1, takes_s):
    result = run(Traffic(qos0, qos1, bad_topics=1, bad_takes_s=takes_s), shedding(0), seconds=120)
    assert (result.qos0.share, result.qos1.share) == (1, 1)
    assert max(result.qos0.median_s, result.qos1.median_s) < 0.1
    assert max(result.qos0.longest_s, result.qos1.longest_s) < 6


def test_more_slowly_refused_devices_than_workers_stall_no_other():
    traffic = Traffic(20, 1, topics=100, bad_topics=5, bad_takes_s=2)
    result = run(traffic, shedding(0), seconds=120)
    assert (result.qos0.share, result.qos1.share) == (1, 1)
    assert result.qos0.median_s < 0.1


def with_bad_stored_messages(status):
    """Run 10 QoS 0 messages a second beside a device whose QoS 1 messages all get a status."""
    loop, chance = VirtualLoop(), random.Random(1)  # noqa: S311 - no secret
    with in_virtual_time(loop, chance):
        sink = MixedSink(Traffic(0, 0), lambda _, n: (200 if n % 6 else status, 0.02), loop, chance)
        for number in range(1, 721):
            loop.run(number * 83)
            sink.offer(number, str(number % 6), qos=int(number % 6 == 0))
        loop.run(loop.ms + 3000)
    return sink


@pytest.mark.parametrize("status", [500, 503])
def test_qos_0_passes_the_pause_that_a_bad_device_causes(status):
    sink = with_bad_stored_messages(status)
    assert sink.dispatcher.policy.is_failing
    assert len(sink.delivered_s) == 600


@pytest.mark.parametrize("status", [404, 429])
def test_qos_0_waits_out_a_pause_that_the_endpoint_asks_for(status):
    assert with_bad_stored_messages(status).requests < 60
