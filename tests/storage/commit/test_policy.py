"""When batches close: a real committer under simulated time, with models of its clients."""

import asyncio
import random
import statistics
from itertools import cycle

import pytest

from storage.api import DropState
from storage.commit.committer import LARGE_BATCH_BYTES, Committer
from storage.commit.policy import CommitPolicy, ReactionTime, Wait
from tests.simulation.loop import Loop
from tests.storage.commit.harness import Saver

INTERVAL_S = 0.01
COMMIT_S = 0.001


class Rig:
    """A committer with its clock and its store. Each commit takes COMMIT_S."""

    def __init__(self, interval_s):
        self.loop = asyncio.get_running_loop()
        self.monotonic = self.loop.time
        self.committer = Committer(self, self, head=0, interval_s=interval_s)

    def now_ms(self):
        return int(self.monotonic() * 1000)

    def submit(self, batch, done):
        self.loop.call_later(COMMIT_S, done, [None] * len(batch.ops))

    def idle_client(self):
        client = ReactionTime()
        client.sent_s = self.monotonic() - 60
        return client

    async def publish(self, client):
        """Publish with QoS 1, and return the time until the PUBACK."""
        began_s, committed = self.monotonic(), asyncio.Event()
        self.committer.append(b"t", b"x", 1)
        self.committer.after(committed.set, client.note_publish(began_s))
        await committed.wait()
        client.sent_s = self.monotonic()
        return client.sent_s - began_s

    async def independent_devices(self, rate):
        """Publish at random times for a second, and return the latencies."""
        chance, devices = random.Random(1), [self.idle_client() for _ in range(500)]  # noqa: S311
        publishing = []
        for _ in range(rate):
            await asyncio.sleep(chance.expovariate(rate))
            publishing.append(asyncio.create_task(self.publish(chance.choice(devices))))
        return await asyncio.gather(*publishing)

    async def publish_loop(self, connections, round_trip_s):
        """Wait for each PUBACK, and return the messages per second."""
        began_s, turns, count = self.monotonic(), cycle(connections), 0
        while self.monotonic() < began_s + 1:
            await self.publish(next(turns))
            await asyncio.sleep(round_trip_s)
            count += 1
        return count / (self.monotonic() - began_s)


def simulate(scenario, interval_s=INTERVAL_S):
    async def main():
        return await scenario(Rig(interval_s))

    loop = Loop()
    asyncio._set_running_loop(loop)
    try:
        task = loop.create_task(main())
        assert loop.run(60, task.done)
        return task.result()
    finally:
        asyncio._set_running_loop(None)


@pytest.mark.parametrize("interval_s", [INTERVAL_S, 0.1])
@pytest.mark.parametrize("rate", [200, 1000])
def test_independent_publishers_share_about_one_commit_per_interval(rate, interval_s):
    async def scenario(rig):
        latencies = await rig.independent_devices(rate)
        assert rig.committer.batches < 1.2 / interval_s + 10
        assert statistics.median(latencies) < interval_s
        assert max(latencies) < interval_s + 2 * COMMIT_S

    simulate(scenario, interval_s)


@pytest.mark.thorough
@pytest.mark.parametrize("background", [0, 200])
@pytest.mark.parametrize(
    ("clients", "window", "round_trip_s"),
    [(1, 1, 0.0002), (1, 1, 0.015), (1, 1, 0.06), (4, 1, 0.003), (1, 4, 0.003)],
)
def test_clients_that_wait_for_each_answer_are_not_slowed(
    clients, window, round_trip_s, background
):
    async def scenario(rig):
        connections = [rig.idle_client() for _ in range(clients)] * window
        loops = [rig.publish_loop([one], round_trip_s) for one in connections]
        _, *rates = await asyncio.gather(rig.independent_devices(background), *loops)
        return sum(rates)

    assert simulate(scenario) > 0.94 * simulate(scenario, interval_s=0)


@pytest.mark.thorough
@pytest.mark.parametrize("background", [0, 20])
@pytest.mark.parametrize("round_trip_s", [0.0005, 0.004])
def test_a_program_that_waits_on_many_connections_in_turn_is_hardly_slowed(
    round_trip_s, background
):
    async def scenario(rig):
        pool, total = [rig.idle_client() for _ in range(300)], 0
        for _ in range(5):
            others = rig.independent_devices(background)
            _, rate = await asyncio.gather(others, rig.publish_loop(pool, round_trip_s))
            total += rate
        return total

    assert simulate(scenario) > 0.9 * simulate(scenario, interval_s=0)


@pytest.mark.thorough
def test_independent_publishers_share_commits_again_after_wasted_waits():
    async def scenario(rig):
        await rig.publish_loop([rig.idle_client() for _ in range(300)], 0.004)
        await rig.independent_devices(1000)
        before = rig.committer.batches
        await rig.independent_devices(1000)
        return rig.committer.batches - before

    assert simulate(scenario) < 1.2 / INTERVAL_S


def test_a_quiet_broker_commits_immediately():
    async def scenario(rig):
        await rig.independent_devices(200)
        await asyncio.sleep(0.1)
        return [await rig.publish(rig.idle_client()) for _ in range(3)]

    assert max(simulate(scenario)) < 1.5 * COMMIT_S


@pytest.mark.parametrize(
    ("interval_s", "size", "commits"),
    [(INTERVAL_S, 10, 1), (0, 10, 15), (INTERVAL_S, LARGE_BATCH_BYTES, 15)],
)
def test_qos0_is_committed_within_a_second(interval_s, size, commits):
    async def scenario(rig):
        for _ in range(15):
            rig.committer.append(b"t", bytes(size), 0)
            await asyncio.sleep(0.067)
        return rig.committer.head, rig.committer.batches

    assert simulate(scenario, interval_s) == (15, commits)


@pytest.mark.parametrize(
    ("gap_s", "silence_s", "delay_s"), [(0.005, 0.004, 0.003), (1, 0.004, 0), (0.005, 1, 0)]
)
def test_a_write_waits_for_the_next_message_only_if_a_message_is_expected(
    gap_s, silence_s, delay_s
):
    policy = CommitPolicy(INTERVAL_S)
    policy.note_began(-gap_s)
    policy.note_began(0)
    policy.note_ended(0.003)
    assert policy.delay_s(Wait.NEXT_MESSAGE, silence_s) == delay_s


def test_a_publisher_that_waits_for_its_subscribers_qos2_handshake_is_seldom_delayed():
    async def scenario(rig):
        client, delayed = rig.idle_client(), 0
        for _ in range(100):
            await rig.publish(client)
            began_s, committed = rig.monotonic(), rig.loop.create_future()
            rig.committer.submit(DropState(b"k"), committed.set_result, wait=Wait.NEXT_MESSAGE)
            await committed
            delayed += rig.monotonic() - began_s > 1.5 * COMMIT_S
        return delayed

    assert 0 < simulate(scenario) <= 20


def test_the_settlements_of_a_broadcast_share_the_commit_of_the_next_message():
    async def scenario(rig):
        savers = [Saver(rig.committer) for _ in range(200)]
        for saver in savers:
            rig.committer.join(saver, Wait.SETTLEMENT)
            await asyncio.sleep(0.0005)
        await rig.publish(rig.idle_client())
        return rig.committer.batches, [saver.saved for saver in savers]

    assert simulate(scenario) == (1, [[None]] * 200)
