"""The floor stands right below the oldest entry, in whatever order the others were deleted.

Each ``db.append`` writes one block. ``Erase`` deletes the given offsets. ``db.prune`` deletes all
messages up to ``through``, or the unneeded messages from before ``before_ms``. ``db.move`` sets a
cursor.
"""

import pytest

from storage.api import Erase
from tests.storage.harness import NOW_MS, message


@pytest.mark.parametrize("how", ["erased", "forced"])
async def test_the_floor_skips_entries_already_erased_from_the_next_block(db, how):
    await db.subscriber(b"dev", b"#")
    await db.append(message(b"a"))
    await db.append(message(b"a"), message(b"a"))
    await db.do(Erase((2,)))
    if how == "erased":
        await db.do(Erase((1,)))
    else:
        await db.prune(through=2)
    assert (await db.store.log()).floor == 2
    assert [entry.offset for entry in await db.history()] == [3]


async def test_the_floor_follows_a_subscriber_into_a_block_that_was_compacted(db):
    consumer = await db.subscriber(b"dev", b"a")
    await db.append(message(b"a"))
    await db.append(message(b"unwanted"), message(b"a"))
    assert (await db.prune(before_ms=NOW_MS + 1)).floor == 0
    await db.move(consumer, 1)
    assert (await db.prune(before_ms=NOW_MS + 1)).floor == 2
