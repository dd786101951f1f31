"""Runs a real login queue in virtual time, and measures what devices and the check would notice.

The devices and the check are coroutines on an event loop that never waits. The other tests in this
folder use real connections.
"""

import asyncio
import heapq
import random
from contextlib import suppress
from math import inf
from typing import NamedTuple

from broker_ext.access.login_queue import LoginQueue, PendingLogin
from broker_ext.access.rate_limits import NotVerifiedError

GIVE_UP_S = 600
"""A scenario ends this long after its fleet has begun to log in."""


class SkippingLoop(asyncio.SelectorEventLoop):
    """Advances its clock instead of waiting."""

    now_s = 0.0

    def __init__(self):
        super().__init__()
        self._selector.select = self._skip

    def _skip(self, seconds):
        self.now_s += seconds
        return []

    def time(self):
        return self.now_s


class Figures(NamedTuple):
    """The result of a scenario, for the healthy devices.

    left_out: the devices that have not got in when the scenario ends.
    median_s, longest_s: how long a device needs to get in. An outage does not count.
    calls: the calls of the check for these devices.
    concurrent: the most calls that ran at the same time, including those of bad devices.
    """

    left_out: int
    median_s: float
    longest_s: float
    calls: int
    concurrent: int


class World:
    """The devices and the check of one scenario."""

    def __init__(self, scenario, seed, make_queue):
        self.scenario = scenario
        self.chance = random.Random(seed)  # noqa: S311 - jitter
        self.queue = make_queue(scenario.calls_max)
        self.workers = [0.0] * scenario.workers
        """A heap of the times at which the server's workers are free."""
        self.now = asyncio.get_running_loop().time
        self.recovers_s = scenario.begins_s + scenario.outage_s
        self.calls = self.running = self.concurrent = 0
        self.waits_s = []

    def serve(self):
        """Return how long the server needs for a new request. Its work goes on after a timeout."""
        done_s = max(self.workers[0], self.now()) + self.chance.uniform(*self.scenario.check_s)
        heapq.heapreplace(self.workers, done_s)
        return done_s - self.now()

    async def check(self, *, is_bad):
        self.calls += not is_bad
        self.running += 1
        self.concurrent = max(self.concurrent, self.running)
        try:
            if is_bad or self.now() < self.recovers_s:
                await asyncio.sleep(self.scenario.fails_after_s)
                raise TimeoutError
            takes_s = self.serve()
            await asyncio.sleep(min(takes_s, self.scenario.timeout_s))
            if takes_s > self.scenario.timeout_s:
                raise TimeoutError
            return True
        finally:
            self.running -= 1

    async def attempt(self, name, *, is_bad=False):
        """Connect once. Returns whether the device has got in before it gave up."""
        scenario = self.scenario
        leaves_s = self.now() + scenario.patience_s
        client_id, user = (
            pattern.format(name=name, random=self.chance.random()).encode()
            for pattern in (scenario.client_id, scenario.user)
        )
        login = PendingLogin(client_id, user, lambda: self.now() < leaves_s, lambda _: None)

        async def ask():
            with suppress(NotVerifiedError, TimeoutError):
                return await self.queue.ask(login, lambda: self.check(is_bad=is_bad))

        done, _ = await asyncio.wait([asyncio.create_task(ask())], timeout=scenario.patience_s)
        return any(task.result() for task in done)

    async def keep_trying(self, name, *, is_bad=False):
        while not await self.attempt(name, is_bad=is_bad):  # noqa: ASYNC110 - a backoff
            await asyncio.sleep(self.chance.uniform(1, 3))

    async def healthy_device(self, name):
        await asyncio.sleep(self.scenario.begins_s + self.chance.uniform(0, self.scenario.spread_s))
        began_s = max(self.now(), self.recovers_s)
        await self.keep_trying(name)
        self.waits_s.append(self.now() - began_s)

    async def run(self):
        scenario = self.scenario
        bad = [self.keep_trying(f"bad-{n}", is_bad=True) for n in range(scenario.bad_devices)]
        healthy = [self.healthy_device(f"device-{n}") for n in range(scenario.devices)]
        tasks = [asyncio.create_task(one) for one in (*bad, *healthy)]
        await asyncio.wait(tasks[len(bad) :], timeout=scenario.begins_s + GIVE_UP_S)
        left_out = scenario.devices - len(self.waits_s)
        waits_s = sorted(self.waits_s) + [inf] * left_out
        median_s, longest_s = round(waits_s[len(waits_s) // 2], 1), round(waits_s[-1], 1)
        return Figures(left_out, median_s, longest_s, self.calls, self.concurrent)


def measure(scenario, seed=1, make_queue=LoginQueue):
    async def run():
        return await World(scenario, seed, make_queue).run()

    with asyncio.Runner(loop_factory=SkippingLoop) as runner:
        return runner.run(run())
