"""Steps share one operation, but otherwise behave like an ``Advance`` each."""

import asyncio

from storage.api import Acquire, Advance, AdvanceMany
from storage.api.errors import Fenced
from tests.storage.commit.harness import A, acquire, committer, store

__all__ = ["committer", "store"]


class Outcomes(dict):
    """The outcome of each step, by its context."""

    def __call__(self, _consumer_id, context, outcome):
        self[context] = outcome


async def consumers(committer, count):
    """Store three messages, and return the ids of new consumers."""
    found = await asyncio.gather(*(committer.begin(acquire(b"%d" % n)) for n in range(count)))
    for _ in range(3):
        committer.append(b"t", b"", 1)
    await committer.drain()
    return [one.snapshot.consumer.id for one in found]


def move(consumer_id, cursor, incarnation=A):
    return Advance(consumer_id, incarnation, cursor).step()


async def cursors(store, count):
    return [(await store.snapshot(b"%d" % n)).consumer.cursor for n in range(count)]


async def test_steps_share_an_operation_and_a_refusal_reaches_only_its_own_step(store, committer):
    first, second, third = await consumers(committer, 3)
    outcomes = Outcomes()
    committer.submit_step(move(first, 1), outcomes, "first")
    committer.submit_step(move(second, 2, b"B" * 16), outcomes, "taken over")
    committer.submit_step(move(third, 3), outcomes, "third")
    await committer.drain()
    assert [type(op) for op in store.applied[-1].ops] == [AdvanceMany]
    assert isinstance(outcomes.pop("taken over"), Fenced)
    assert outcomes == {"first": None, "third": None}
    assert await cursors(store, 3) == [1, 0, 3]


async def test_a_step_keeps_its_place_among_other_operations(store, committer):
    (consumer_id,) = await consumers(committer, 1)
    outcomes = Outcomes()
    committer.submit_step(move(consumer_id, 1), outcomes, "before")
    committer.submit(Acquire(b"0", b"B" * 16, b"", 0))
    committer.submit_step(move(consumer_id, 2), outcomes, "after")
    await committer.drain()
    assert outcomes["before"] is None
    assert isinstance(outcomes["after"], Fenced)
    assert await cursors(store, 1) == [1]


async def test_a_bug_in_one_step_fails_only_that_step(store, committer):
    first, second, third = await consumers(committer, 3)
    outcomes = Outcomes()
    committer.submit_step(move(first, 1), outcomes, "first")
    committer.submit_step(Advance(second, A, 2, claims=[None]).step(), outcomes, "bug")
    committer.submit_step(move(third, 3), outcomes, "third")
    await committer.drain()
    assert isinstance(outcomes.pop("bug"), AttributeError)
    assert outcomes == {"first": None, "third": None}
    assert await cursors(store, 3) == [1, 0, 3]


async def test_a_bug_in_one_callback_does_not_affect_the_other_steps(committer, caplog):
    first, second = await consumers(committer, 2)
    outcomes = Outcomes()
    committer.submit_step(move(first, 1), lambda *_: 1 / 0, "bug")
    committer.submit_step(move(second, 2), outcomes, "second")
    await committer.drain()
    assert outcomes == {"second": None}
    assert "ZeroDivisionError" in caplog.text


async def test_a_cluster_gets_only_operations_that_release_0_6_0_knows(store, committer):
    first, second = await consumers(committer, 2)
    committer.is_replicated = True
    outcomes = Outcomes()
    committer.submit_step(move(first, 1), outcomes, "first")
    committer.submit_step(move(second, 2), outcomes, "second")
    await committer.drain()
    assert store.applied[-1].ops == [Advance(first, A, 1), Advance(second, A, 2)]
    assert outcomes == {"first": None, "second": None}
