"""Many CONNECTs with one client id: their order, rate limit and timeout.

The tests run the real broker on the exploration's event loop, with simulated time.

``World(Usual())`` is a broker with a simulated store and network, whose events run in the default
order. ``world.link("dev/7")`` is connection 7 of the client "dev", and ``link.refused`` is the
return code of its refusal. ``world.ledger`` checks the promises of DESIGN.md.
"""

import asyncio
from typing import TYPE_CHECKING

import pytest

from broker_ext.access.rate_limits import BURST_S, RateLimit
from broker_ext.config.settings import Settings
from broker_ext.connections.admission import COUNTED_S
from broker_ext.sessions.client_id_lock import TICK_S, ConnectDeadlines
from tests.exploration.choices import Usual
from tests.exploration.world import World
from tests.support.mqtt import REFUSES

if TYPE_CHECKING:
    from tests.exploration.clients import Link


def run(world: World, *, seconds: float | None = None) -> None:
    """Run the broker until it is idle, or for at most ``seconds`` of simulated time."""
    loop, store = world.loop, world.store
    until = float("inf") if seconds is None else loop.time() + seconds
    while True:
        if loop.ready:
            loop.run_next()
        elif store.may_tell:  # the broker has not yet received a commit's result
            store.tell()
        elif store.may_commit:
            store.commit()
        elif store.asked:  # a read is waiting
            store.answer()
        elif (due_s := loop.next_timer_s) is not None and due_s <= until:
            loop.fire_timer()
        else:
            return


def arrive(link: Link) -> None:
    """Open a connection, and deliver its CONNECT to the broker."""
    link.dial()
    link._deliver_all()


@pytest.mark.thorough
@pytest.mark.parametrize("clean", [False, True])
def test_a_thousand_connects_together_end_with_one_owner(clean: bool) -> None:
    world = World(Usual())
    links = [world.link(f"dev/{n}", will=b"w", clean=clean) for n in range(1000)]
    with world.loop.running():
        for link in links:
            arrive(link)
        run(world)
        last = links[-1]
        assert last.accepted
        assert world.core.registry.owners == {b"dev": last.session}
        assert sum(link.accepted for link in links) == 1000, "every CONNECT was accepted in turn"
        assert all(link.closing for link in links[:-1])
        assert len(world.store.memory.wills) == 1
        assert (world.store.memory.record_of(b"dev") is None) == clean
        assert len(world.store.memory._tables.consumers) == (not clean)
        assert world.loop.pending_tasks() == []
        assert world.core.registry._locks == {}
        for link in links:
            link.lose()
        run(world)
        assert not world.core.connection_set.connections
        assert not world.core.registry.owners
    world.ledger.look()
    assert not world.ledger.violations


def test_a_client_id_in_a_reconnect_loop_is_throttled_without_delaying_others() -> None:
    settings = Settings(max_connects_per_second=10.0, takeover_timeout_s=5.0, **REFUSES)
    world = World(Usual(), settings=settings)
    with world.loop.running():
        flapping = [world.link(f"flap/{n}") for n in range(100)]
        for link in flapping:
            arrive(link)
        run(world, seconds=0.0)
        burst = int(10.0 * BURST_S)
        assert sum(link.accepted for link in flapping) == burst, "the burst is not delayed"
        other = world.link("other/1")
        arrive(other)
        run(world, seconds=2 * COUNTED_S)
        assert other.accepted, "another client id is not throttled"
        run(world, seconds=1.0)
        assert abs(sum(link.accepted for link in flapping) - burst - 10) <= 1
        run(world)
        refused = [link for link in flapping if link.refused is not None]
        assert {link.refused for link in refused} == {3}, "a timeout gives Server unavailable"
        assert len(refused) + sum(link.accepted for link in flapping) == 100
        assert world.loop.time() < settings.takeover_timeout_s + 0.2, "no task runs much longer"
        assert world.core.metrics.connects_delayed > 0
        assert world.loop.pending_tasks() == []


@pytest.mark.thorough
def test_a_hundred_takeovers_per_second_are_not_throttled_by_default() -> None:
    """Four clients that take over from each other make about 100 CONNECTs per second."""
    world = World(Usual())
    with world.loop.running():
        for n in range(1000):
            link = world.link(f"dev/{n}")
            arrive(link)
            run(world, seconds=0.01)
            assert link.accepted
            world.loop.pass_time(0.01)
        assert world.core.metrics.connects_delayed == 0


def test_the_rate_limit_forgets_a_client_whose_bucket_has_refilled() -> None:
    allowance = RateLimit(100.0)
    for n in range(10_000):
        assert allowance.take(b"%d" % n, n / 1000) == 0
    assert len(allowance) < 100
    assert allowance.take(b"late", 1e6) == 0
    assert len(allowance) == 1


def test_the_rate_limit_allows_a_burst_of_two_seconds() -> None:
    allowance = RateLimit(100.0)
    assert [allowance.take(b"dev", 5.0) for _ in range(200)] == [0.0] * 200
    assert allowance.take(b"dev", 5.0) == pytest.approx(0.01)
    assert allowance.take(b"dev", 5.0) == pytest.approx(0.02)
    assert allowance.take(b"dev", 6.0) == 0.0


@pytest.mark.parametrize("pause_s", [9.9, 12.0])
def test_a_pause_of_the_process_does_not_count_against_a_connect(pause_s: float) -> None:
    loop = World(Usual()).loop
    refused_at = {}
    with loop.running():
        deadlines = ConnectDeadlines(10.0, lambda name: refused_at.update({name: loop.time()}))
        deadlines.add("before")
        loop.pass_time(pause_s)
        deadlines.add("after")
        while loop.ready or loop.next_timer_s is not None:
            if loop.ready:
                loop.run_next()
            else:
                loop.fire_timer()
    assert refused_at == pytest.approx({"before": pause_s + 10 - TICK_S, "after": pause_s + 10})


def test_a_connect_is_refused_after_a_timeout_when_the_store_hangs() -> None:
    """Each of 50 CONNECTs is refused after the timeout, and their tasks do not pile up."""
    world = World(Usual(), settings=Settings(takeover_timeout_s=2.0, **REFUSES))
    with world.loop.running():
        for n in range(50):
            link = world.link(f"dev/{n}", will=b"w")
            arrive(link)
            while world.loop.ready or world.loop.next_timer_s is not None:
                if world.loop.ready:
                    world.loop.run_next()
                else:
                    world.loop.fire_timer()
            assert link.refused == 3  # Server unavailable
            link.lose()
        assert world.loop.time() == pytest.approx(100.0)
        assert len(asyncio.all_tasks(world.loop)) == 1, "only the first CONNECT awaits the store"
        assert len(world.core.registry._locks) == 1
        run(world)
        assert world.loop.pending_tasks() == []
        assert not world.store.memory.wills
        assert world.store.memory.record_of(b"dev") is None, "a refused CONNECT leaves no session"
        after = world.link("dev/after")
        arrive(after)
        run(world)
        assert after.accepted
        assert after.present is False
