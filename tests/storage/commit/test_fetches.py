"""Identical fetches share one read.

A fetch reads messages from the history by offset, for example to resend them after a reconnect.
"""

import asyncio

from storage.commit.fetches import Fetches


class CountingStore:
    reads = 0

    async def fetch(self, offsets, _bytes_max):
        self.reads += 1
        await asyncio.sleep(0)
        return list(offsets)


async def test_only_identical_and_simultaneous_fetches_share_a_read():
    store = CountingStore()
    fetches, wanted = Fetches(store), [[1], [1, 2], [1], [1]]
    for reads in (2, 4):
        assert await asyncio.gather(*(fetches.fetch(offsets, 100) for offsets in wanted)) == wanted
        assert store.reads == reads


async def test_a_cancelled_fetch_does_not_fail_the_others():
    fetches = Fetches(CountingStore())
    first, second = (asyncio.create_task(fetches.fetch([1], 100)) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    assert await second == [1]
