"""Fleets log in through slow checks, in simulated time."""

import asyncio
import random
from contextlib import suppress
from math import inf

import pytest

from broker_ext.access.login_queue import CALM_S, HANGING_S, STALLED_S, LoginQueue, PendingLogin
from broker_ext.access.rate_limits import NotVerifiedError
from tests.broker_ext.access.virtual_time import SkippingLoop


@pytest.fixture
def run():
    with asyncio.Runner(loop_factory=SkippingLoop) as runner:
        yield runner.run


class Fleet:
    """Devices that give up and reconnect, and a server that takes ``check_s`` for each login."""

    def __init__(self, check_s, workers=10_000, calls_max=inf, timeout_s=None):
        self.queue = LoginQueue(calls_max)
        self.check_s, self.timeout_s = check_s, timeout_s
        self.workers = asyncio.Semaphore(workers)
        self.random = random.Random(1)  # noqa: S311 - jitter
        self.asked, self.reports = [], []
        self.shared_user = None

    async def serve(self):
        async with self.workers:
            await asyncio.sleep(self.check_s)

    async def attempt(self, client_id, patience_s):
        now = asyncio.get_running_loop().time
        leaves_s = now() + patience_s

        async def check():
            self.asked.append((client_id, patience_s))
            assert now() < leaves_s
            await asyncio.wait_for(asyncio.shield(self.serve()), self.timeout_s)
            return True

        async def ask():
            login = PendingLogin(
                client_id,
                self.shared_user or client_id,
                lambda: now() < leaves_s,
                self.reports.append,
            )
            with suppress(NotVerifiedError, TimeoutError):
                return await self.queue.ask(login, check)

        done, _ = await asyncio.wait([asyncio.create_task(ask())], timeout=patience_s)
        return any(task.result() for task in done)

    async def attempts(self, *clients):
        return await asyncio.gather(*(self.attempt(*client) for client in clients))

    async def returns(self, devices, patience_s):
        """Return the seconds until all devices are logged in."""

        async def device(client_id):
            while not await self.attempt(client_id, patience_s):  # noqa: ASYNC110 - a backoff
                await asyncio.sleep(self.random.uniform(1, 3))

        now = asyncio.get_running_loop().time
        began_s = now()
        async with asyncio.timeout(devices * 10):
            await asyncio.gather(*(device(b"%d" % number) for number in range(devices)))
        return now() - began_s


@pytest.mark.parametrize(
    ("check_s", "workers", "patience_s", "timeout_s"),
    [(0.3, 1, 3, None), (0.3, 1, 10, None), (1.2, 4, 5, None), (0.3, 1, 60, 3)],
)
def test_a_fleet_gets_through_an_overloaded_check(run, check_s, workers, patience_s, timeout_s):
    fleet = Fleet(check_s, workers, timeout_s=timeout_s)
    assert run(fleet.returns(100, patience_s)) < 3 * 100 * check_s / workers
    assert 50 < max(fleet.reports) <= 100


def test_the_growing_limit_does_not_overload_the_check_again(run):
    fleet = Fleet(0.3, workers=1)
    run(fleet.returns(100, patience_s=5))
    assert len(fleet.asked) < 2.2 * 100  # the first login of most devices is wasted


def test_a_check_with_a_limit_of_its_own_wastes_few_calls(run):
    fleet = Fleet(0.3, workers=1, calls_max=8)
    run(fleet.returns(100, patience_s=10))
    assert len(fleet.asked) < 130


def test_a_distant_server_is_not_limited_because_two_clients_have_left(run):
    fleet = Fleet(1.5)
    run(fleet.attempts((b"a", 1), (b"b", 1)))
    run(asyncio.sleep(1))
    assert run(fleet.returns(300, patience_s=10)) == pytest.approx(1.5)
    assert fleet.reports == []


@pytest.mark.parametrize(("pause_s", "rounds"), [(30, 7), (30 + CALM_S, 1)])
def test_a_distant_server_regains_its_speed_after_an_outage(run, pause_s, rounds):
    fleet = Fleet(20)
    run(fleet.attempts(*[(b"%d" % number, 5) for number in range(100)]))
    run(asyncio.sleep(pause_s))
    fleet.check_s = 2
    assert run(fleet.returns(100, patience_s=60)) == pytest.approx(2 * rounds)


@pytest.mark.parametrize(
    ("shared_user", "bad_devices"), [(None, 1), (None, 10), (b"fleet", 1), (b"fleet", 2)]
)
def test_timeouts_of_a_few_devices_limit_no_other_device(run, shared_user, bad_devices):
    fleet = Fleet(20, timeout_s=2)
    fleet.shared_user = shared_user
    for _ in range(3):
        run(fleet.attempts(*[(b"bad-%d" % number, 10) for number in range(bad_devices)]))
    fleet.check_s = 1.5
    assert run(fleet.returns(100, patience_s=10)) == pytest.approx(1.5)


def test_a_first_login_gets_a_spare_call_beside_calls_that_hang(run):
    fleet = Fleet(86_400, calls_max=8)
    run(fleet.attempts(*[(b"stuck-%d" % number, 0.1) for number in range(8)]))
    fleet.check_s = 0.01
    assert run(fleet.returns(3, patience_s=60)) == pytest.approx(STALLED_S - 0.1 + 0.03)


def test_spare_calls_have_a_limit(run):
    fleet = Fleet(86_400, calls_max=2)
    run(fleet.attempts(*[(b"stuck-%d" % number, HANGING_S) for number in range(20)]))
    assert len(fleet.asked) == 4


def test_the_login_of_a_departed_client_is_not_checked(run):
    fleet = Fleet(0.3, calls_max=1)
    run(fleet.attempts((b"stays", 10), (b"leaves", 0.1)))
    run(asyncio.sleep(10))
    assert fleet.asked == [(b"stays", 10)]


def test_calls_that_hang_delay_a_repeated_login_only_once(run):
    fleet = Fleet(86_400, calls_max=8)
    run(fleet.attempts(*[(b"0", 1)] * 8))
    fleet.check_s = 0.1
    assert run(fleet.returns(1, patience_s=60)) < HANGING_S + 2
    assert run(fleet.returns(8, patience_s=60)) == pytest.approx(0.1)


def test_the_newest_first_login_goes_first_and_one_client_id_keeps_its_order(run):
    fleet = Fleet(0.4, calls_max=1)
    run(fleet.attempts((b"a", 10), (b"b", 11), (b"c", 12), (b"b", 13), (b"d", 14)))
    assert fleet.asked == [(b"a", 10), (b"d", 14), (b"c", 12), (b"b", 11), (b"b", 13)]


def test_clients_that_have_published_and_left_keep_their_order(run):
    queue, asked = LoginQueue(1), []

    async def log_in(name):
        async def check():
            asked.append(name)
            await asyncio.sleep(0.1)

        await queue.ask(PendingLogin(name, b"sensor", lambda: True, print, name.isdigit), check)

    async def scenario():
        await asyncio.gather(*map(log_in, (b"0", b"1", b"2", b"3", b"waits")))

    run(scenario())
    assert asked == [b"0", b"waits", b"1", b"2", b"3"]
