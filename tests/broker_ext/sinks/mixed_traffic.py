"""Sends QoS 0 and QoS 1 messages through a real dispatcher, in virtual time."""

import random
from collections.abc import Callable
from typing import NamedTuple

from broker_ext.sinks.policy import SendResult
from broker_ext.sinks.qos0_buffer import Qos0Message
from broker_ext.sinks.webhook import result_of
from storage.api import Entry
from tests.broker_ext.sinks.scenarios import Scenario
from tests.broker_ext.sinks.virtual_time import VirtualLoop, VirtualSink, in_virtual_time


class Traffic(NamedTuple):
    """Messages a second with each QoS, on some topics. Each request lasts ``takes_s``."""

    qos0: float
    qos1: float
    topics: int = 10
    takes_s: float = 0.02
    workers: int = 4


class Arrivals(NamedTuple):
    """What became of the messages of one QoS. A missing message has an infinite delay.

    retried: how many messages have used up an attempt.
    """

    share: float
    median_s: float
    retried: int


class Result(NamedTuple):
    qos0: Arrivals
    qos1: Arrivals
    requests: int


class MixedSink(VirtualSink):
    """``answer`` maps the time in seconds to a status code."""

    def __init__(self, traffic, answer: Callable[[float], int], loop, chance):
        scenario = Scenario([], [], workers=traffic.workers, takes_s=traffic.takes_s)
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
        if (status := self.answer(self.loop.ms / 1000)) == 200:
            self.delivered_s[outgoing.id] = self.loop.ms / 1000
        await self.loop.sleep(self.scenario.takes_s)
        return SendResult() if status == 200 else result_of(status)


def run(traffic, answer, seconds=60, seed=1):
    """Publish at random moments, and stop three seconds after the last, as a broker would."""
    loop, chance = VirtualLoop(), random.Random(seed)  # noqa: S311 - no secret
    rates = enumerate((traffic.qos0, traffic.qos1))
    levels = [qos for qos, rate in rates for _ in range(round(rate * seconds))]
    published = list(enumerate(sorted((chance.uniform(0, seconds), qos) for qos in levels), 1))
    with in_virtual_time(loop, chance):
        sink = MixedSink(traffic, answer, loop, chance)
        for number, (at_s, qos) in published:
            loop.run(1 + int(1000 * at_s))
            sink.offer(number, str(chance.randrange(traffic.topics)), qos)
        loop.run(1000 * (seconds + 3))

    def arrivals(level):
        times = {number: at_s for number, (at_s, qos) in published if qos == level}
        delays = sorted(sink.delivered_s.get(n, float("inf")) - at_s for n, at_s in times.items())
        share = len(times.keys() & sink.delivered_s.keys()) / len(times)
        return Arrivals(share, delays[len(delays) // 2], len(times.keys() & sink.retried))

    return Result(arrivals(0), arrivals(1), sink.requests)
