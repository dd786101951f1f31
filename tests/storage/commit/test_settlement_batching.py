"""With many active clients, settlements wait briefly to share a commit with the next message.

A settlement is the write that follows a subscriber's acknowledgement. No client waits for it. A
``Saver`` submits one operation to each batch that it joins.
"""

import asyncio

import pytest

from tests.storage.commit.harness import Saver, acquire, committer, store  # noqa: F401

# ruff: noqa: F811 - the fixtures are imported


@pytest.mark.parametrize(("clients", "commits"), [(10, 1), (1, 2)])
async def test_settlements_wait_for_the_next_message_only_with_many_clients(
    store, committer, clients, commits
):
    await asyncio.gather(*(committer.begin(acquire(b"%d" % n)) for n in range(clients)))
    committer.join(Saver(committer))
    for _ in range(4):
        await asyncio.sleep(0)
    committer.append(b"t", b"x", 1)
    await committer.drain()
    assert len(store.batches) == 1 + commits
