"""Compaction reads the payloads of a large block only if it needs them.

The writer caches the head of such a block, which is the part before the payloads.
"""

import pytest

from storage.api import Batch, Entry, Erase, Prune
from storage.api.errors import EntryDamaged
from storage.engine import batch
from storage.engine.deletion import block_heads
from storage.engine.reads import block_ranges
from storage.rows.blocks import Block
from storage.rows.kv import U64, Space
from tests.storage.harness import NOW_MS

ENTRIES = [Entry(offset, b"picture", b"%d" % offset * 80_000, 1) for offset in range(1, 10)]
"""Three blocks of three entries."""


@pytest.fixture
async def db(files):
    db = files.database()
    await db.open()
    yield db
    await db.stop()


@pytest.mark.parametrize(("memory_bytes", "expected"), [(1 << 20, []), (500, [1, 4])])
async def test_only_blocks_whose_head_is_not_cached_are_read(
    db, monkeypatch, memory_bytes, expected
):
    read = []

    def decode(first, raw):
        read.append(first)
        return Block(first, raw)

    monkeypatch.setattr(block_heads, "MEMORY_BYTES_MAX", memory_bytes)
    monkeypatch.setattr(block_heads.BlockHeads, "_read", lambda *_: read.append("bodies"))
    monkeypatch.setattr(block_ranges, "Block", decode)
    await db.commit(Batch(ENTRIES, [Prune(0, NOW_MS + 1, 100)], NOW_MS))
    state = await db.store.log()
    assert (state.floor, state.bytes, read) == (9, 0, expected)


async def test_a_rewritten_block_keeps_its_other_payloads(db):
    await db.commit(Batch(ENTRIES, [Erase([4]), Erase([6])], NOW_MS))
    assert await db.store.fetch([5]) == [ENTRIES[4]]


async def test_the_heads_of_a_failed_commit_are_forgotten(db):
    await db.commit(Batch(ENTRIES, [], NOW_MS))
    writer = db.store._history

    def fail(txn):
        batch.apply(txn, writer, Batch([], [Erase([4])], NOW_MS))
        raise RuntimeError("the commit fails")

    with pytest.raises(RuntimeError, match="the commit fails"):
        await db.store._writer.run(lambda database: writer.change(database, fail))
    await db.do(Erase([6]))
    assert await db.store.fetch([4, 5]) == ENTRIES[3:5]


async def test_a_rewrite_does_not_hide_damage_behind_a_known_head(db):
    await db.commit(Batch(ENTRIES, [], NOW_MS))

    def truncate(txn):
        txn.put(Space.HISTORY, U64.pack(4), txn.get(Space.HISTORY, U64.pack(4))[:-1])

    await db.store._writer.run(lambda database: database.write(truncate))
    await db.do(Erase([4]))
    assert await db.store.fetch([5]) == [ENTRIES[4]]
    with pytest.raises(EntryDamaged):
        await db.store.fetch([6])
    await db.do(Erase([6]))
