"""Concurrent reads share one scan of the history, and each finds what it would find alone.

These tests also check the limits of a scan, and that many returning devices (a "fleet") do not
delay other readers.

``two_topics`` stores two indexed blocks (offsets 1-3 and 4-6) with the topics a, b, a, and an
unindexed block (7) with the topic c. ``damaged`` returns the first damaged offset that a read
meets, or 0.
"""

import asyncio
import random

import pytest

from storage.api.errors import EntryDamaged, StoreUnavailable
from storage.disk import readers
from storage.engine.reads import read_priorities, shared_scans
from storage.engine.reads.block_ranges import UnindexedBlocks
from tests.storage.engine.raw import Files
from tests.storage.engine.reads import Counting, as_subscriber, damaged, query, two_topics
from tests.storage.harness import Database, matching, message

pytestmark = pytest.mark.thorough

DEVICES = [b"d/%d" % n for n in range(40)]
ROUNDS = 12


async def after_an_outage(files: Files, before=None, *, indexes=True) -> Database:
    """Each block has one message for each device. The last two blocks are not indexed."""
    db = files.database()
    await db.open()
    for topic in DEVICES:
        await db.subscriber(topic, topic)
    await db.subscriber(b"backend", b"d/+", b"d/#")
    if before is not None:
        await before(db)
    for turn in range(ROUNDS + 2):
        if turn == ROUNDS and indexes:
            await db.prune(topics_max=10**6)
        await db.append(*(message(topic, b"%d" % turn * 50) for topic in DEVICES))
    return db


@pytest.fixture
def passes_made(monkeypatch):
    """Record the results of each shared scan."""
    made, read = [], shared_scans.read

    def noting(*args, **options):
        made.append(read(*args, **options))
        return made[-1]

    monkeypatch.setattr(shared_scans, "read", noting)
    return made


async def test_a_fleet_fetches_an_indexed_block_once_and_a_newer_one_twice(files: Files) -> None:
    db = await after_an_outage(files)
    await db.stop()

    def work(txn):
        counting = Counting(txn)
        answers = shared_scans.read(
            counting, [query(0, topic) for topic in DEVICES], UnindexedBlocks()
        )
        return counting.blocks, {len(answer.entries) for answer in answers}

    assert files.alter(work) == (ROUNDS + 2 * 2, {ROUNDS + 2})


@pytest.mark.parametrize("is_indexed", [False, True])
async def test_a_fleet_gets_one_copy_of_a_large_message(files: Files, is_indexed) -> None:
    db = files.database()
    await db.open()
    await db.subscriber(b"device", b"firmware")
    await db.append(message(b"firmware", bytes(200_000)))
    if is_indexed:
        await db.prune(topics_max=10**6)
    await db.stop()
    queries = [query(0, b"firmware") for _ in DEVICES]
    answers = files.alter(lambda txn: shared_scans.read(txn, queries, UnindexedBlocks()))
    payloads = [entry.payload for answer in answers for entry, _ in answer.entries]
    assert len(payloads) == len(DEVICES)
    assert len(set(map(id, payloads))) == 1


@pytest.mark.parametrize(
    "limit",
    [
        None,
        "reads.shared_scans.MEMORY_BYTES_MAX",
        "reads.shared_scans.FETCHED_BYTES_MAX",
        "indexing.extension.EFFORT_MAX",
    ],
)
async def test_concurrent_reads_each_find_exactly_their_messages(
    files, monkeypatch, passes_made, limit
) -> None:
    db = await after_an_outage(files)
    history, draw = await db.history(), random.Random(1)  # noqa: S311
    if limit:
        monkeypatch.setattr(f"storage.engine.{limit}", 50)
    monkeypatch.setattr(shared_scans, "EXTEND_MIN", 15)

    async def check(after, filters, most, subscribed):
        accept, found = matching(*filters), []
        expected = [entry for entry in history if entry.offset > after and accept(entry.topic)]
        options = {"entries_max": most, "bytes_max": 10**6, "subscribed": subscribed}
        while after < history[-1].offset:
            part = await db.store.read(after, accept, filters=filters, **options)
            found += [entry for entry, _ in part.entries]
            after = part.through
        assert found == expected

    await asyncio.gather(
        *(
            check(
                draw.randrange(len(history)),
                draw.sample([*DEVICES, b"d/+", b"d/#"], draw.choice([1, 1, 3])),
                draw.choice([3, 500]),
                subscribed=draw.random() < 0.8,
            )
            for _ in range(30)
        )
    )
    assert max(map(len, passes_made)) == 30
    await db.stop()


async def test_each_read_of_a_scan_gets_an_equal_share_of_memory(files, monkeypatch) -> None:
    db = await after_an_outage(files)
    monkeypatch.setattr(shared_scans, "MEMORY_BYTES_MAX", 3 * 1000)
    found = await asyncio.gather(
        as_subscriber(db, 0, b"d/#"), as_subscriber(db, 0, b"d/1"), as_subscriber(db, 300, b"d/#")
    )
    assert [len(entries) for entries in found] == [3, 3, 3]
    await db.stop()


async def test_a_scan_has_a_limit_of_reads_and_of_filters(files, monkeypatch, passes_made) -> None:
    db = await after_an_outage(files)
    monkeypatch.setattr(readers, "READS_MAX", 3)
    monkeypatch.setattr(readers, "FILTERS_MAX", 4)
    widths = 1, 1, 1, 9, 2, 2, 1
    await asyncio.gather(*(as_subscriber(db, 0, *DEVICES[:width]) for width in widths))
    assert list(map(len, passes_made)) == [3, 1, 2, 1]
    await db.stop()


async def test_only_a_few_read_results_are_returned_per_commit(files, monkeypatch) -> None:
    db = await after_an_outage(files)
    monkeypatch.setattr(readers, "CROWD_MIN", len(DEVICES))  # all reads get the same priority
    monkeypatch.setattr(readers, "TURN_ENTRIES_MAX", 4 * (ROUNDS + 2))
    monkeypatch.setattr(readers, "TURN_S_MAX", 3600)
    reads = [asyncio.ensure_future(as_subscriber(db, 0, topic)) for topic in DEVICES]
    for answered in (4, 8):
        await reads[answered - 1]
        await db.store.log()
        assert sum(read.done() for read in reads) == answered
        if answered == 8:  # without commits, a timer releases the remaining results
            monkeypatch.setattr(readers, "TURN_S_MAX", 0.001)
        await db.append(message(b"live"))
    await asyncio.gather(*reads)
    await db.stop()


@pytest.mark.parametrize(
    ("after", "name"),
    [
        pytest.param(0, b"late", id="one old message"),
        pytest.param(0, b"d/#", id="a backend with a backlog"),
        pytest.param(ROUNDS * len(DEVICES) + 1, b"d/#", id="live traffic"),
    ],
)
@pytest.mark.parametrize("indexes", [True, False])
async def test_a_returning_fleet_does_not_delay_other_readers(
    files, monkeypatch, after, name, indexes
) -> None:
    async def with_a_late_device(db):
        await db.subscriber(b"late", b"late")
        await db.append(message(b"late"))

    db = await after_an_outage(files, with_a_late_device, indexes=indexes)
    monkeypatch.setattr(read_priorities, "FEW_ENTRIES", 4)
    monkeypatch.setattr(read_priorities, "FLEET_MIN", 8)
    monkeypatch.setattr(readers, "TURN_ENTRIES_MAX", 1)
    monkeypatch.setattr(readers, "TURN_S_MAX", 3600)
    fleet = [asyncio.ensure_future(as_subscriber(db, 0, topic)) for topic in DEVICES]
    await fleet[0]
    for _ in range(3):
        assert await asyncio.wait_for(as_subscriber(db, after, name), 20)
    assert sum(read.done() for read in fleet) == 1
    monkeypatch.setattr(readers, "TURN_S_MAX", 0)
    await db.append(message(b"live"))
    assert {len(entries) for entries in await asyncio.gather(*fleet)} == {ROUNDS + 2}
    await db.stop()


@pytest.mark.parametrize("indexes", [True, False])
async def test_a_backend_overtakes_a_fleet_that_reads_a_broadcast(files, monkeypatch, indexes):
    """All reads have the same position and size. Only the number of subscribers differs."""
    db = files.database()
    await db.open()
    for device in DEVICES:
        await db.subscriber(device, b"all")
    await db.subscriber(b"backend", b"state")
    await db.append(*(message(topic) for topic in (b"all", b"state") * ROUNDS))
    if indexes:
        await db.prune(topics_max=10**6)
    monkeypatch.setattr(read_priorities, "FLEET_MIN", 8)
    monkeypatch.setattr(readers, "TURN_ENTRIES_MAX", 1)
    monkeypatch.setattr(readers, "TURN_S_MAX", 3600)
    fleet = [asyncio.ensure_future(as_subscriber(db, 0, b"all")) for _ in DEVICES]
    await fleet[0]
    assert len(await asyncio.wait_for(as_subscriber(db, 0, b"state"), 20)) == ROUNDS
    assert sum(read.done() for read in fleet) == 1
    monkeypatch.setattr(readers, "TURN_S_MAX", 0)
    await db.append(message(b"live"))
    await asyncio.gather(*fleet)
    await db.stop()


async def test_the_first_read_of_a_connection_overtakes_the_fleet_with_a_few_entries(
    files, monkeypatch
):
    db = await after_an_outage(files)
    monkeypatch.setattr(readers, "TURN_ENTRIES_MAX", 1)
    monkeypatch.setattr(readers, "TURN_S_MAX", 3600)

    def first_read(topic):
        limits = {"entries_max": 99, "bytes_max": 1 << 20, "subscribed": True, "is_first": True}
        return db.store.read(0, matching(topic), filters=[topic], **limits)

    whole = (await first_read(DEVICES[0])).entries
    assert len(whole) == ROUNDS + 2  # without other readers, a first read is not shortened
    fleet = [asyncio.ensure_future(as_subscriber(db, 0, topic)) for topic in DEVICES]
    await fleet[0]
    for _ in range(3):  # it reconnects
        first = await asyncio.wait_for(first_read(DEVICES[0]), 20)
        assert first.entries == whole[: read_priorities.FEW_ENTRIES]
        assert first.through == whole[read_priorities.FEW_ENTRIES][0].offset - 1
    assert sum(read.done() for read in fleet) < len(DEVICES) // 3
    monkeypatch.setattr(readers, "TURN_S_MAX", 0)
    await db.append(message(b"live"))
    await asyncio.gather(*fleet)
    await db.stop()


async def test_damage_and_errors_fail_only_the_reads_that_meet_them(files: Files) -> None:
    await two_topics(files)
    files.flip_block(4, -3)  # in the payload of 5, whose topic is b
    db = files.database()
    await db.open()
    withdrawn = asyncio.ensure_future(as_subscriber(db, 0, b"a"))
    asyncio.get_running_loop().call_soon(withdrawn.cancel)
    sound, refused, faulty, other = await asyncio.gather(
        as_subscriber(db, 0, b"a"),
        as_subscriber(db, 2, b"b"),
        db.store.read(0, lambda _: 1 // 0, entries_max=9, bytes_max=99),
        as_subscriber(db, 0, b"c"),
        return_exceptions=True,
    )
    assert [entry.offset for entry in sound + other] == [1, 3, 4, 6, 7]
    assert (type(refused), refused.offset) == (EntryDamaged, 5)
    assert type(faulty) is ZeroDivisionError
    await db.store.close()


async def test_a_damaged_unindexed_block_fails_every_read_of_a_shared_scan(files: Files) -> None:
    db = await after_an_outage(files)
    await db.store.close()
    last = (ROUNDS + 1) * len(DEVICES) + 1
    files.flip_block(last, 5)
    await db.open()
    assert set(await asyncio.gather(*(damaged(db, topic) for topic in DEVICES))) == {last}
    await db.store.close()


async def test_closing_the_store_fails_pending_reads(files: Files, monkeypatch) -> None:
    db = await after_an_outage(files)
    monkeypatch.setattr(readers, "READS_MAX", 2)
    reads = [db.store._readers.read(query(0, topic)) for topic in DEVICES]
    await db.store.close()
    assert {type(read.exception()) for read in reads} == {StoreUnavailable}
