"""The cost of a read, and that damage is reported only to readers that may miss a message.

The "tail" is the newest blocks, which are not yet in the filter index.

``two_topics`` stores two indexed blocks (offsets 1-3 and 4-6) with the topics a, b, a, and an
unindexed block (7) with the topic c. ``damaged`` returns the first damaged offset that a read
meets, or 0.
"""

import pytest

from storage.api import Advance, Claim, Delivery, Entry, Prune
from storage.api.errors import EntryDamaged
from storage.engine.reads import shared_scans
from storage.engine.reads.block_ranges import UnindexedBlocks
from storage.rows.blocks import Block, Damage
from storage.rows.kv import U64, Space, WriteTxn
from tests.storage.engine.raw import Files
from tests.storage.engine.reads import Counting, as_subscriber, damaged, query, two_topics
from tests.storage.harness import A, Database, matching, message

pytestmark = pytest.mark.thorough

BLOCKS = 640
TAIL = 20


async def filled(files: Files) -> Database:
    """Store blocks of nine entries on busy topics. Every hundredth block also has a rare topic."""
    db = files.database()
    await db.open()
    await db.subscriber(b"dev", b"rare/1", b"rare/+", b"rare/#", b"busy/#", b"#")
    for block in range(BLOCKS):
        if block == BLOCKS - TAIL:
            await db.prune(topics_max=10**6)
        busy = [message(b"busy/%d" % (n % 3), b"%d" % block) for n in range(9)]
        rare = [message(b"rare/1", b"%d" % block)] if block % 100 == 7 else []
        await db.append(*busy, *rare)
    return db


def cost(files: Files, after: int, *filters: bytes) -> tuple[list[Entry], Counting]:
    """Read a closed database to its head. Return the entries and the counts of rows."""

    def work(txn: WriteTxn) -> tuple[list[Entry], Counting]:
        counting = Counting(txn)
        (chunk,) = shared_scans.read(counting, [query(after, *filters)], UnindexedBlocks())
        assert chunk.through == chunk.head
        return [entry for entry, _ in chunk.entries], counting

    return files.alter(work)


@pytest.mark.parametrize("topic_filter", [b"rare/1", b"rare/+", b"rare/#"])
async def test_a_rare_topic_costs_its_own_blocks_and_the_tail(
    files: Files, topic_filter: bytes
) -> None:
    db = await filled(files)
    await db.stop()
    entries, counting = cost(files, 0, topic_filter)
    assert [int(entry.payload) for entry in entries] == list(range(7, BLOCKS, 100))
    assert counting.blocks <= len(entries) + TAIL
    assert counting.steps < BLOCKS / 3


async def test_a_reader_that_missed_little_pays_little_whatever_is_stored(files: Files) -> None:
    db = await filled(files)
    head = (await db.store.log()).head
    await db.stop()
    _, counting = cost(files, head - 5, b"#")
    assert counting.steps < 10
    _, counting = cost(files, head - 5, b"rare/1")
    assert counting.steps < 10


async def test_a_reader_of_everything_scans(files: Files) -> None:
    db = await filled(files)
    await db.stop()
    entries, counting = cost(files, 0, b"busy/#", b"rare/#")
    assert counting.blocks <= BLOCKS + 3
    assert len(entries) == BLOCKS * 9 + len(range(7, BLOCKS, 100))


async def test_a_read_by_index_begins_and_ends_anywhere(files: Files) -> None:
    db = await filled(files)
    entries = [entry for entry in await db.history() if entry.topic == b"rare/1"]
    for after in (0, entries[0].offset - 1, entries[0].offset, entries[2].offset + 1):
        expected = [entry for entry in entries if entry.offset > after]
        for most in (1, 100):
            assert (
                await as_subscriber(db, after, b"rare/1", b"rare/+", most=most) == expected[:most]
            )
    assert await as_subscriber(db, 0, b"rare/1", b"no account") == entries
    await db.stop()


async def test_a_failed_batch_rolls_back_its_indexing(files: Files) -> None:
    db = files.database()
    await db.open()
    consumer = await db.subscriber(b"dev", b"t/3")
    too_many = Claim(1, tuple(Delivery(n, n, 1) for n in range(1, 300)))
    poison = Advance(consumer.id, A, claims=[too_many])
    for n in range(TAIL * 2 + 3):
        offset = (await db.store.log()).head + 1
        entry = message(b"t/%d" % (n % 5))._replace(offset=offset)
        with pytest.raises(AssertionError):
            await db.write(Prune(0, 0, 100), poison, entries=[entry])
        await db.write(entries=[entry])
    read = await as_subscriber(db, 0, b"t/3")
    assert [entry.offset for entry in read] == list(range(4, TAIL * 2 + 4, 5))
    await db.stop()


# ---------------------------------------------------------------------------------- damage


async def test_a_damaged_body_is_told_to_readers_of_its_topic_only(files: Files) -> None:
    await two_topics(files)
    files.flip_block(4, -3)  # in "bb", the payload of 5
    db = files.database()
    await db.open()
    assert await damaged(db, b"a") == 0
    assert await damaged(db, b"b") == 5
    assert await damaged(db, b"#") == 5
    with pytest.raises(EntryDamaged):
        await db.store.fetch([4, 5])
    assert [entry.payload for entry in await db.store.fetch([4, 6])] == [b"aa", b"cc"]
    assert await db.store.check() == ["entry 5 is damaged"]
    await db.store.close()


async def test_a_damaged_qos0_message_is_skipped(files: Files) -> None:
    db = files.database()
    await db.open()
    await db.append(message(b"a", b"aa"), message(b"a", b"bb", qos=0), message(b"a", b"cc"))
    await db.store.close()
    files.flip_block(1, -3)  # in "bb"
    await db.open()
    assert [entry.payload for entry in await db.read_all(0, matching(b"a"))] == [b"aa", b"cc"]
    assert await db.store.check() == ["entry 2 is damaged"]
    await db.store.close()


async def test_a_damaged_table_is_told_to_readers_of_any_topic_in_the_block(files: Files) -> None:
    await two_topics(files)
    files.flip_block(4, -6 - 1 - 13)  # the origin of 5
    db = files.database()
    await db.open()
    assert await damaged(db, b"a") == await damaged(db, b"b") == 4
    assert await damaged(db, b"c") == 0
    await db.store.close()


async def test_a_damaged_indexed_block_fails_only_readers_of_its_topics(files: Files) -> None:
    await two_topics(files)
    files.flip_block(4, 5)  # stored_ms
    db = files.database()
    await db.open()
    assert await damaged(db, b"a") == await damaged(db, b"b") == 4
    assert await damaged(db, b"c") == 0
    assert len((await db.read(4 + 2)).entries) == 1
    with pytest.raises(EntryDamaged):
        await db.store.fetch([6])
    await db.store.close()


async def test_a_damaged_unindexed_block_fails_every_reader(files: Files) -> None:
    await two_topics(files)
    files.flip_block(7, 5)
    db = files.database()
    await db.open()
    for topic in (b"a", b"c", b"none"):
        assert await damaged(db, topic) == 7
    await db.prune()  # indexes it, under every filter
    for _ in range(TAIL + 2):
        await db.append(message(b"d"))
    assert await damaged(db, b"none") == 7
    pruned = await db.prune(through=7)
    assert pruned.floor == 7
    assert await damaged(db, b"none") == 0
    chunk = await db.read(6, matching(b"none"))
    assert chunk.loss is not None, "it may have been of this topic"
    await db.store.close()


async def test_a_missing_block_is_damage(files: Files) -> None:
    await two_topics(files)
    files.alter(lambda txn: txn.delete(Space.HISTORY, U64.pack(4)))
    db = files.database()
    await db.open()
    assert await damaged(db, b"a") == 4
    with pytest.raises(EntryDamaged):
        await db.store.fetch([5])
    assert "entries 4 to 6 are missing" in await db.store.check()
    await db.store.close()


async def test_a_block_under_another_offset_is_damaged(files: Files) -> None:
    await two_topics(files)

    def swap(txn: WriteTxn) -> None:
        one, four = txn.get(Space.HISTORY, U64.pack(1)), txn.get(Space.HISTORY, U64.pack(4))
        assert one is not None
        assert four is not None
        txn.put(Space.HISTORY, U64.pack(1), four)
        txn.put(Space.HISTORY, U64.pack(4), one)

    files.alter(swap)
    db = files.database()
    await db.open()
    assert await damaged(db, b"a") == 1
    await db.store.close()


async def test_a_prune_of_a_damaged_block_is_a_loss_to_the_filters_that_the_index_knows(
    files: Files,
) -> None:
    await two_topics(files)
    files.flip_block(1, 5)
    db = files.database()
    await db.open()
    assert (await db.prune(through=3)).floor == 3
    for topic, loss in ((b"a", (b"", 3)), (b"b", (b"", 2)), (b"c", None)):
        assert (await db.snapshot(topic)).loss == loss
    assert (await db.read(0, matching(b"a"))).loss == (b"", 3)
    await db.stop()


def test_an_empty_block_is_damaged() -> None:
    with pytest.raises(Damage):
        Block(1, b"")
