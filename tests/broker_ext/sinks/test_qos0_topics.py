"""The order and the failures of QoS 0 topics, with the policy alone and in virtual time."""

import random

import pytest

from broker_ext.sinks.policy import ERRORS_BEFORE_PAUSE
from broker_ext.sinks.qos0_buffer import Qos0Buffer, Qos0Message
from broker_ext.sinks.qos0_policy import Qos0Policy
from broker_ext.sinks.send_result import SendResult
from broker_ext.sinks.state_order import BACKLOG_MAX
from broker_ext.sinks.webhook import result_of
from storage.api import Entry
from tests.broker_ext.sinks.mixed_traffic import rate_limit

REQUEST_MS = 10


class Webhook:
    """Sends in rounds of REQUEST_MS. ``answer`` maps a message and the time to a status code."""

    def __init__(self, topics, answer, workers=4, retry_after_ms=0):
        self.dropped = self.now_ms = 0
        self.buffer = Qos0Buffer(1 << 30, self._drop)
        self.policy = Qos0Policy(self.buffer, workers, (), is_ordered=False)
        self.answer, self.workers, self.retry_after_ms = answer, workers, retry_after_ms
        self.rounds, self.accepted = [], []
        for number, topic in enumerate(topics):
            self.buffer.add(Qos0Message(number, 0, 0, Entry(0, b"%d" % topic, b"", 0)))

    def _drop(self, drop):
        self.dropped += drop.messages

    def _take(self):
        return self.policy.take(self.workers, self.now_ms, has_due=False, has_unsent=False)

    def run(self, seconds):
        until_ms = self.now_ms + 1000 * seconds
        while self.buffer and self.now_ms < until_ms:
            messages = list(iter(self._take, None))
            self.rounds.append([one.number for one in messages])
            self.now_ms += REQUEST_MS
            for message in messages:
                status = self.answer(message, self.now_ms)
                sent = SendResult()
                if status == 200:
                    self.accepted.append(message.number)
                else:
                    retry_at_ms = self.retry_after_ms and self.now_ms + self.retry_after_ms
                    sent = result_of(status, retry_at_ms)
                self.policy.end_send(message, sent, self.now_ms)
        return self

    @property
    def requests(self):
        return sum(map(len, self.rounds))


def test_a_long_backlog_uses_several_workers_and_its_last_values_go_alone():
    rounds = Webhook([1] * 100, lambda *_: 200).run(10).rounds
    assert len(rounds[0]) == 3
    assert rounds[-BACKLOG_MAX:] == [[number] for number in range(100 - BACKLOG_MAX, 100)]


@pytest.mark.thorough
@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize("topics", [1, 3, 50, 200])
@pytest.mark.parametrize("rate", [2, 10, 50])
def test_a_burst_arrives_whole_at_a_rate_limit(rate, topics, status):
    webhook = Webhook([n % topics for n in range(200)], rate_limit(status, rate)).run(300 / rate)
    assert sorted(webhook.accepted) == list(range(200))
    to_rule_out_chance = 90 if status == 503 else 2 * ERRORS_BEFORE_PAUSE
    assert webhook.requests - 200 <= 5 * 200 / rate + to_rule_out_chance


@pytest.mark.parametrize("topics", [1, 8, 200])
@pytest.mark.parametrize("rate", [10, 50])
def test_a_lasting_rate_limit_with_503_does_not_multiply_the_requests(rate, topics):
    webhook = Webhook([n % topics for n in range(1500)], rate_limit(503, rate)).run(300)
    assert len(webhook.accepted) == 1500
    assert webhook.requests - 1500 <= 5 * 1500 / rate + 90


@pytest.mark.parametrize("topics", [1, 20, 500])
@pytest.mark.parametrize("share", [0.3, 0.5])
def test_an_endpoint_that_sheds_load_keeps_up(share, topics):
    """It gets 20 messages a second, and refuses a share of the requests at random."""
    for seed in range(5):
        chance = random.Random(seed)  # noqa: S311 - no secret
        webhook = Webhook([], lambda *_, draw=chance.random: 503 if draw() < share else 200)
        for number in range(500):
            entry = Entry(0, b"%d" % (number % topics), b"", 0)
            webhook.buffer.add(Qos0Message(number, 0, webhook.now_ms, entry))
            webhook.run(0.05).now_ms = 50 * (number + 1)
        assert sorted(webhook.run(5).accepted) == list(range(500))


def test_a_message_that_always_gets_503_is_dropped_while_the_endpoint_sheds_load():
    chance, tries = random.Random(1), []  # noqa: S311 - no secret

    def answer(message, _):
        if message.number == 100:
            tries.append(message)
        return 503 if message.number == 100 or chance.random() < 0.2 else 200

    webhook = Webhook([], answer)
    for number in range(1500):
        entry = Entry(0, b"%d" % (number % 20), b"", 0)
        webhook.buffer.add(Qos0Message(number, 0, webhook.now_ms, entry))
        webhook.run(0.05).now_ms = 50 * (number + 1)
    assert sorted(webhook.run(2).accepted) == [n for n in range(1500) if n != 100]
    assert len(tries) < 15


def test_topics_that_compete_for_a_low_rate_limit_lose_nothing():
    webhook = Webhook([n % 8 for n in range(100)], rate_limit(503, 1.3)).run(150)
    assert sorted(webhook.accepted) == list(range(100))


@pytest.mark.parametrize("retry_after_ms", [0, 30_000])
@pytest.mark.parametrize("workers", [1, 4])
def test_only_the_topic_that_gets_429_waits(workers, retry_after_ms):
    def answer(message, _):
        return 429 if message.entry.topic == b"0" else 200

    webhook = Webhook([0] * 50 + [1] * 50, answer, workers, retry_after_ms)
    assert len(webhook.run(1).accepted) == 50
    assert (len(webhook.run(100).buffer), webhook.dropped) == (50, 0)


@pytest.mark.parametrize(("status", "requests"), [(429, 2), (503, 1)])
def test_retry_after_pauses_all_topics_unless_it_may_concern_one(status, requests):
    assert Webhook(range(50), lambda *_: status, 1, 30_000).run(29).requests == requests


@pytest.mark.parametrize("status", [404, 429, 500, 503])
@pytest.mark.parametrize("topics", [1, 300])
def test_an_outage_gets_one_or_two_requests_a_second(topics, status):
    webhook = Webhook([n % topics for n in range(600)], lambda *_: status).run(1)
    before = webhook.requests
    assert 45 <= webhook.run(50).requests - before <= (100 if status in {404, 503} else 60)


@pytest.mark.parametrize("bad", [1, 2, 10, 11, 25, 29])
@pytest.mark.parametrize("status", [404, 503])
def test_refused_messages_do_not_block_the_only_topic(status, bad):
    webhook = Webhook([1] * 30, lambda one, _: status if one.number < bad else 200, 1).run(60)
    assert sorted(webhook.accepted) == list(range(bad, 30))
    assert webhook.accepted[-1] == 29
    for number in range(30, 90):
        webhook.buffer.add(Qos0Message(number, 0, 0, Entry(0, b"1", b"", 0)))
        webhook.run(1)
    assert (len(webhook.accepted), webhook.dropped) == (90 - bad, bad)


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("every", [2, 5, 20])
@pytest.mark.parametrize("status", [404, 503])
def test_single_refused_messages_do_not_starve_their_topic(status, every, workers):
    webhook = Webhook([], lambda one, _: 200 if one.number % every else status, workers)
    for number in range(150):
        webhook.buffer.add(Qos0Message(number, 0, 0, Entry(0, b"1", b"", 0)))
        webhook.run(0.2).now_ms = 200 * (number + 1)
        good = [one for one in webhook.buffer.of_topic(b"1") if one.number % every]
        assert len(good) <= BACKLOG_MAX
    assert webhook.run(30).accepted == [number for number in range(150) if number % every]


@pytest.mark.parametrize("status", [404, 503])
def test_a_long_backlog_survives_an_outage_that_ends_at_any_request(status):
    for refusals in range(1, 60):
        statuses = iter([status] * refusals)
        webhook = Webhook([1] * 40, lambda *_, rest=statuses: next(rest, 200), 1).run(100)
        assert sorted(webhook.accepted) == list(range(40))


@pytest.mark.parametrize("status", [404, 503])
def test_a_rate_limit_loses_nothing_after_a_single_refused_message(status):
    limit = rate_limit(503, 10)
    webhook = Webhook([1] * 200, lambda one, ms: limit(one, ms) if one.number else status, 1)
    assert sorted(webhook.run(60).accepted) == list(range(1, 200))


def test_retry_after_of_a_429_pauses_no_topic_that_is_accepted_in_between():
    def answer(message, _):
        return 200 if message.entry.topic == b"0" else 429

    assert len(Webhook([1, 0, 2, 0] * 10, answer, 1, 30_000).run(1).accepted) == 20


@pytest.mark.parametrize("workers", [1, 4])
def test_random_failures_never_change_the_order_of_a_topic(seed, workers):
    chance = random.Random(seed)  # noqa: S311 - no secret
    topics = list(range(20)) * BACKLOG_MAX
    chance.shuffle(topics)
    statuses = [200, 200, 200, 400, 404, 429, 500, 503, 503]
    webhook = Webhook(topics, lambda *_: chance.choice(statuses), workers).run(1000)
    assert len(webhook.accepted) + webhook.dropped == len(topics)
    for topic in set(topics):
        accepted = [number for number in webhook.accepted if topics[number] == topic]
        assert accepted == sorted(accepted)
