"""A webhook retries a topic's last retained QoS 0 message, without starving other topics."""

import random
from contextlib import contextmanager

import pytest

from broker_ext.sinks.qos0_buffer import OVERHEAD_BYTES, Qos0Buffer, Qos0Message
from storage.api import RETAINED, Entry
from tests.broker_ext.sinks.mixed_traffic import MixedSink, Traffic
from tests.broker_ext.sinks.receiver import Answer
from tests.broker_ext.sinks.steps import advance, backlog, done, publish, sink
from tests.broker_ext.sinks.virtual_time import VirtualLoop, in_virtual_time
from tests.broker_ext.sinks.webhooks import bodies, with_endpoint
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def fail_a_birth(broker):
    await publish(broker, b"online", qos=0, retain=True)
    await until(lambda: sink(broker)._qos0.aside)


@pytest.mark.main_path
async def test_a_birth_is_retried_with_its_id_and_without_the_outbox():
    async with with_endpoint(Answer(500)) as (broker, receiver):
        await fail_a_birth(broker)
        assert sink(broker).dispatcher.in_memory == 1
        await advance(broker, ms=5000)
        first, again = await receiver.count(2)
        assert (again.body, again.event_id) == (first.body, first.event_id)
        assert not any((await backlog(broker))[1:])
        assert not sink(broker).metrics.dropped_qos0


@pytest.mark.parametrize("qos", [0, 1])
async def test_a_newer_will_ends_the_retries_of_a_birth(qos):
    async with with_endpoint(Answer(500)) as (broker, receiver):
        await fail_a_birth(broker)
        await publish(broker, b"offline", qos=qos, retain=True)
        await until(lambda: sink(broker).metrics.done == 1)
        assert sink(broker).metrics.dropped_qos0 == 1
        await broker.restart()
        assert bodies(receiver) == [b"online", b"offline"]


async def test_a_stop_sends_a_birth_that_awaits_its_retry():
    async with with_endpoint(Answer(500)) as (broker, receiver):
        await fail_a_birth(broker)
        await broker.restart()
        assert bodies(receiver) == [b"online", b"online"]


async def test_a_birth_that_waits_for_long_causes_a_warning():
    async with with_endpoint(Answer(500), retry=(3600,)) as (broker, _):
        await fail_a_birth(broker)
        await publish(broker, b"other", topic=b"alerts/other")
        await done(broker, 1)
        assert not sink(broker).qos0_warning
        await advance(broker, ms=31_000)
        assert "have waited" in sink(broker).qos0_warning


def test_a_full_buffer_keeps_states_within_a_limit_of_their_own():
    drops, size = [], Entry(0, b"0", b"", 0).size + OVERHEAD_BYTES
    buffer = Qos0Buffer(2 * size, drops.append)
    buffer.is_wanted = lambda _: True
    for number in range(8):
        entry = Entry(0, b"%d" % number, b"", 0, RETAINED if number % 2 else 0)
        buffer.add(Qos0Message(number, 0, 0, entry))
    assert (list(buffer.aside), len(buffer), len(drops)) == ([b"1", b"3"], 2, 4)


class Fleet(MixedSink):
    """The births have the numbers below 1,000, and a reading follows each second."""

    def birth(self, number):
        entry = Entry(0, b"status/%d" % number, b"", 0, RETAINED)
        self.qos0.add(Qos0Message(number, 0, self.loop.ms, entry))
        self.dispatcher.send_qos0()

    def run(self, until_s, *, has_readings):
        for second in range(self.loop.ms // 1000 + 1, until_s + 1):
            self.loop.run(1000 * second)
            if has_readings:
                self.offer(1000 + second, f"power/{second % 7}", 0)


@contextmanager
def after_births(count, answer):
    loop, chance = VirtualLoop(), random.Random(1)  # noqa: S311 - no secret
    with in_virtual_time(loop, chance):
        fleet = Fleet(Traffic(0, 0), answer, loop, chance)
        for number in range(count):
            fleet.birth(number)
        yield fleet


@pytest.mark.parametrize(("has_readings", "within_s"), [(True, 25), (False, 75)])
@pytest.mark.parametrize("takes_s", [0.005, 10], ids=["quick", "timeouts"])
@pytest.mark.parametrize("outage_s", [20, 3600])
def test_births_arrive_soon_after_an_outage(outage_s, takes_s, has_readings, within_s):
    def answer(at_s, _):
        return (502, takes_s) if at_s < outage_s else (200, 0.02)

    with after_births(100, answer) as fleet:
        fleet.run(outage_s, has_readings=has_readings)
        assert fleet.requests < 50 + 2 * outage_s
        fleet.run(outage_s + within_s, has_readings=has_readings)
    assert set(range(100)) <= fleet.delivered_s.keys()


@pytest.mark.parametrize("takes_s", [0.02, 10], ids=["quick", "timeouts"])
def test_states_that_always_fail_delay_no_reading(takes_s):
    def answer(_, number):
        return (500, takes_s) if number < 1000 else (200, 0.02)

    with after_births(150, answer) as fleet:
        fleet.run(2000, has_readings=False)
        fleet.run(4000, has_readings=True)
    assert len(fleet.qos0.aside) > 140
    delays_s = [fleet.delivered_s[1000 + second] - second for second in range(2100, 3990)]
    assert max(delays_s) < 1


async def test_a_state_is_dropped_after_the_last_retry():
    async with with_endpoint(Answer(500), Answer(), Answer(500), retry=(5,)) as (broker, receiver):
        await fail_a_birth(broker)
        await publish(broker, b"other", topic=b"alerts/other")
        await done(broker, 1)
        await advance(broker, ms=5000)
        await until(lambda: sink(broker).metrics.dropped_qos0)
        assert not sink(broker).dispatcher.in_memory
        assert bodies(receiver) == [b"online", b"other", b"online"]
