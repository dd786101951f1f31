"""``ClientIdLock`` handles the CONNECTs of one client id in order of arrival."""

import asyncio

import pytest

from broker_ext.sessions.client_id_lock import ClientIdLock
from storage.api import UNCLAIMED


@pytest.mark.promise("P4")
@pytest.mark.parametrize("is_last", [False, True], ids=["in the middle", "at the end"])
async def test_a_cancelled_waiter_does_not_release_the_lock_for_later_waiters(is_last):
    locks, passed = {}, []

    async def take_turn(name):
        async with ClientIdLock(locks, b"device", UNCLAIMED, 3600, None):
            passed.append(name)

    async def started(name):
        task = asyncio.create_task(take_turn(name))
        await asyncio.sleep(0)
        return task

    async with ClientIdLock(locks, b"device", UNCLAIMED, 3600, None):
        second = await started("second")
        third = None if is_last else await started("third")
        second.cancel()
        await asyncio.wait([second])
        third = third or await started("third")
        for _ in range(10):
            await asyncio.sleep(0)
        assert passed == []
    await third
    assert (passed, locks) == (["third"], {})


async def test_a_waiter_that_is_cancelled_as_its_turn_comes_leaves_no_lock_behind():
    locks = {}
    async with ClientIdLock(locks, b"device", UNCLAIMED, 3600, None):
        second = ClientIdLock(locks, b"device", UNCLAIMED, 3600, None)
        waiting = asyncio.create_task(second.__aenter__())
        await asyncio.sleep(0)
        waiting.cancel()
    await asyncio.wait([waiting])
    assert locks == {}
