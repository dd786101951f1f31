"""Sends QoS 0 and QoS 1 messages through a real dispatcher, in virtual time."""

import random
from statistics import median
from typing import NamedTuple

from broker_ext.sinks.qos0_buffer import Qos0Message
from broker_ext.sinks.send_result import SendResult
from broker_ext.sinks.webhook import result_of
from storage.api import Entry
from tests.broker_ext.sinks.scenarios import Scenario
from tests.broker_ext.sinks.virtual_time import VirtualLoop, VirtualSink, in_virtual_time


class Traffic(NamedTuple):
    """Messages a second with each QoS, on some topics. Each request lasts ``takes_s``.

    bad_topics: how many of the topics have only bad messages.
    bad_takes_s: how much longer the request for a bad message lasts.
    """

    qos0: float
    qos1: float
    topics: int = 10
    takes_s: float = 0.02
    workers: int = 4
    bad_topics: int = 0
    bad_takes_s: float = 0


class Arrivals(NamedTuple):
    """What became of the messages of one QoS. Only messages that are not bad count.

    retried: how many messages have used up an attempt.
    """

    share: float
    median_s: float
    longest_s: float
    retried: int


class Result(NamedTuple):
    qos0: Arrivals
    qos1: Arrivals
    requests: int
    reports: int


class MixedSink(VirtualSink):
    """``answer`` maps the time in seconds and a message's number to a status and a duration."""

    def __init__(self, traffic, answer, loop, chance):
        scenario = Scenario([], [], workers=traffic.workers)
        super().__init__(scenario, loop, chance)
        self.answer, self.last_stored, self.retried = answer, 0, set()
        self._tick()

    def _tick(self):
        self.dispatcher.look(self.outbox.queue[0][0] if self.outbox.queue else 0)
        self.loop.call_later(1, self._tick)

    def _look_soon(self):
        """``_tick`` leaves out no second."""

    def offer(self, number, topic, qos):
        if qos:
            self.last_stored = number
            self.publish(number, topic)
        else:
            entry = Entry(0, topic.encode(), b"", 0)
            self.qos0.add(Qos0Message(number, self.last_stored, self.loop.ms, entry))
            self.dispatcher.send_qos0()

    async def send(self, outgoing):
        self.requests += 1
        if outgoing.attempt > 1:
            self.retried.add(outgoing.id)
        status, takes_s = self.answer(self.loop.ms / 1000, outgoing.id)
        if status == 200:
            self.delivered_s[outgoing.id] = self.loop.ms / 1000
        await self.loop.sleep(takes_s)
        return SendResult() if status == 200 else result_of(status)


def rate_limit(status, rate):
    tokens, last_ms = rate, 0

    def answer(_, now_ms):
        nonlocal tokens, last_ms
        tokens, last_ms = min(rate, tokens + (now_ms - last_ms) * rate / 1000), now_ms
        if tokens < 1:
            return status
        tokens -= 1
        return 200

    return answer


def run(traffic, answer, seconds=60, seed=1, bad=0, bad_status=503):
    """Publish at random moments, and stop 15 seconds after the last.

    bad: the share of the messages that always get ``bad_status``.
    """
    loop, chance = VirtualLoop(), random.Random(seed)  # noqa: S311 - no secret
    rates = enumerate((traffic.qos0, traffic.qos1))
    levels = [qos for qos, rate in rates for _ in range(round(rate * seconds))]
    published = list(enumerate(sorted((chance.uniform(0, seconds), qos) for qos in levels), 1))
    refused = {number for number, _ in published if chance.random() < bad}
    topics = {number: chance.randrange(traffic.topics) for number, _ in published}
    refused |= {number for number, topic in topics.items() if topic < traffic.bad_topics}

    def respond(at_s, number):
        if (status := answer(at_s)) == 200 and number in refused:
            return bad_status, traffic.takes_s + traffic.bad_takes_s
        return status, traffic.takes_s

    with in_virtual_time(loop, chance):
        sink = MixedSink(traffic, respond, loop, chance)
        for number, (at_s, qos) in published:
            loop.run(1 + int(1000 * at_s))
            sink.offer(number, str(topics[number]), qos)
        loop.run(1000 * (seconds + 15))

    def arrivals(level):
        times = {n: at_s for n, (at_s, qos) in published if qos == level and n not in refused}
        delays = [sink.delivered_s[n] - at_s for n, at_s in times.items() if n in sink.delivered_s]
        share, retried = len(delays) / len(times) if times else 1, len(times.keys() & sink.retried)
        return Arrivals(share, median(delays or [0]), max(delays, default=0), retried)

    return Result(arrivals(0), arrivals(1), sink.requests, sink.reports)
