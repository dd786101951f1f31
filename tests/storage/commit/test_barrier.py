"""The barrier of the committer: what it waits for, and when it fails.

``await committer.barrier()`` returns when all earlier writes are committed. A participant is an
object that joins a batch, and submits its operations when the batch closes. A ``Saver`` submits one
operation to each batch that it joins. ``Poison`` is an invalid operation, which stands for a bug.
"""

import asyncio
from contextlib import suppress

import pytest

from storage.api import Erase
from storage.api.errors import StoreFull, StoreUnavailable
from storage.commit.policy import Wait
from tests.storage.commit.harness import Poison, Saver, committer, retain, store
from tests.support.waiting import REPLY_TIMEOUT_S, until

__all__ = ["committer", "store"]


async def is_waiting(task):
    for _ in range(20):
        await asyncio.sleep(0)
    return not task.done()


async def fill(committer, store):
    failing = asyncio.Event()
    committer.on_health = lambda _: failing.set()
    store.fill()
    committer.append(b"t", b"waits for space", 1)
    await failing.wait()


async def test_a_barrier_alone_writes_nothing(committer, store):
    await committer.barrier()
    assert not store.applied


async def test_a_barrier_waits_for_the_running_commit_and_for_delayed_participants(
    committer, store
):
    gate = store.hang_submit()
    committer.append(b"t", b"", 1)
    first = asyncio.ensure_future(committer.barrier())
    assert await is_waiting(first)
    saver = Saver(committer)
    committer.join(saver, Wait.BRIEFLY)
    gate.release()
    await committer.barrier()
    assert first.done()
    assert (committer.head, saver.saved) == (1, [None])


async def test_a_barrier_waits_for_all_parts_of_a_split_batch(committer):
    outcomes = []
    committer.submit(Poison(), lambda _: None)
    committer.submit(retain(), outcomes.append)
    await committer.barrier()
    assert outcomes == [None]


async def test_a_barrier_fails_when_the_store_fails(committer, store):
    store.fail_submit(StoreUnavailable("broken"), times=1000)
    committer.append(b"t", b"", 1)
    for _ in ("in the failed batch", "behind it"):
        with pytest.raises(StoreUnavailable):
            await committer.barrier()


async def test_on_a_full_disk_a_barrier_waits_only_for_deletions(committer, store):
    await fill(committer, store)
    gate = store.hang_submit()
    deletion = asyncio.ensure_future(committer.delete(Erase((1,))))
    barrier = asyncio.ensure_future(committer.barrier())
    assert await is_waiting(barrier)
    gate.release()
    await barrier
    assert deletion.done()
    assert committer.head == 0


@pytest.mark.parametrize(("error", "head"), [(StoreFull("no space"), 0), (None, 2)])
async def test_the_running_retry_decides_whether_a_barrier_waits_for_all_writes(
    committer, store, error, head
):
    await fill(committer, store)
    store.heal()
    retry = store.hang_submit()
    await retry.reached.wait()
    committer.append(b"t", b"in the next batch", 1)
    barrier = asyncio.ensure_future(committer.barrier())
    assert await is_waiting(barrier)
    retry.release(error)
    await barrier
    assert committer.head == head


@pytest.mark.parametrize("fails_before", ["barrier", "delete"])
@pytest.mark.parametrize("is_known", [False, True])
async def test_a_deletion_and_a_retry_never_wait_for_each_other(
    committer, store, fails_before, is_known
):
    """is_known: the committer knows of the full disk when the deletion takes its next step."""
    steps = {"barrier": committer.barrier, "delete": lambda: committer.delete(Erase((9,)))}
    async with asyncio.timeout(REPLY_TIMEOUT_S):
        with committer.deletions.pending():
            for name, step in steps.items():
                if name == fails_before and is_known:
                    await fill(committer, store)
                elif name == fails_before:
                    store.fill()
                    committer.append(b"t", b"waits for space", 1)
                with suppress(StoreFull):
                    await step()
            store.heal()
            await until(lambda: committer.deletions._waiting)
            assert committer.head == 0
        await committer.drain()
    assert committer.head == 1


async def test_a_full_disk_is_an_error_for_a_caller_that_needs_all_writes(committer, store):
    await fill(committer, store)
    with pytest.raises(StoreUnavailable):
        await committer.barrier(fails_if_full=True)


async def test_closing_fails_waiting_and_later_barriers(committer):
    waiting = asyncio.ensure_future(committer.barrier())
    await asyncio.sleep(0)
    committer.close()
    for barrier in (waiting, committer.barrier()):
        with pytest.raises(StoreUnavailable, match="closed"):
            await barrier
