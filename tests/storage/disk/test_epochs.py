"""One message has one id, and no id ever means two messages, whatever happens to the store."""

import random
import shutil
from unittest import mock

import pytest

from storage import open_store
from storage.api import epochs
from storage.api.epochs import EPOCHS, MessageIds
from storage.api.outbox import FOREVER_MS, ClaimNext, Enqueue
from storage.maintenance.backup import back_up, restore
from storage.maintenance.generation import start_new_generation
from storage.maintenance.migrate import migrate
from storage.maintenance.repair import repair
from storage.rows.kv import Space
from tests.storage.harness import NOW_MS, message
from tests.support.snapshots import Snapshot


@pytest.fixture
async def db(files):
    db = files.database()
    yield db
    await db.store.close()


def ids_of(opened, added=0):
    ids = MessageIds(opened.log, opened.states)
    return [ids.of_offset(offset + 1) for offset in range(opened.log.head + added)]


async def run(db, count):
    """Open the store, add messages, and close the store. Returns the ids of all offsets."""
    opened = await db.reopen()
    for _ in range(count):
        await db.append(message())
    await db.store.close()
    return ids_of(opened, count)


async def run_earlier_release(db, count):
    with mock.patch("storage.disk.store.begin_epoch", return_value=[]):
        head = len(await run(db, count))
    return [f"{db.opened.log.generation}-{offset + 1}" for offset in range(head)]


async def test_ids_stay_and_never_repeat_through_rollbacks_and_new_generations(db, files, seed):
    chance = random.Random(seed)  # noqa: S311 - not a secret
    stored = await run(db, 1)
    given, snapshots = set(stored), []
    for _ in range(30):
        snapshots.append((Snapshot(files.directory), stored))
        if chance.random() < 0.4:
            snapshot, stored = chance.choice(snapshots)
            snapshot.roll_back()
        for _ in range(chance.choice([0, 0, 1, 2])):
            start_new_generation(files.directory)
        ids = await run(db, chance.randrange(3))
        assert ids[: len(stored)] == stored
        assert given.isdisjoint(ids[len(stored) :])
        given.update(stored := ids)


@pytest.mark.parametrize("release", [run, run_earlier_release])
async def test_a_restore_and_a_migration_keep_the_ids(db, files, release, tmp_path_factory):
    await release(db, 2)
    ids = await release(db, 2)
    backup = tmp_path_factory.mktemp("backup")
    back_up(files.directory, backup, now_ms=NOW_MS)
    restore(backup, files.directory, keep_in=files.directory / "replaced")
    start_new_generation(files.directory)
    other = "lmdb" if files.kind == "sqlite" else "sqlite"
    migrate(files.directory, source=files.kind, target=other, keep_in=files.directory / "old")
    store = open_store(other, files.directory)
    opened = await store.open(now_ms=NOW_MS)
    await store.close()
    assert ids_of(opened) == ids


async def test_a_repair_keeps_the_ids(db, files):
    await run(db, 2)
    ids = await run(db, 2)
    files.alter(lambda txn: txn.put(Space.META, b"identity", b"damaged"))
    _, repaired, _ = repair(files.directory, keep_in=files.directory / "old")
    assert repaired.minted
    assert await run(db, 0) == ids


async def test_an_earlier_releases_messages_keep_their_ids_also_after_a_move(db, files):
    ids = await run_earlier_release(db, 3)
    shutil.move(shutil.copy(files.file, files.directory / "copy"), files.file)
    assert (await run(db, 1))[:3] == ids
    assert db.opened.minted
    start_new_generation(files.directory)
    assert (await run(db, 1))[:3] == ids


@pytest.mark.parametrize("is_noticed", [False, True])
async def test_a_downgrade_does_not_continue_the_epoch_of_a_snapshot(db, files, is_noticed):
    files.start = lambda: open_store(files.kind, files.directory, durability="fsync")
    oldest = await run(db, 1)
    await db.reopen()
    snapshot = Snapshot(files.directory)
    await db.append(message())
    lost = ids_of(db.opened, 1)[-1]
    await db.store.close()
    snapshot.roll_back()
    if is_noticed:
        start_new_generation(files.directory)
    *_, new = await run_earlier_release(db, 1)
    assert await run(db, 0) == [*oldest, new]
    assert new != lost


async def test_a_webhook_id_names_the_storing_epoch_unless_an_earlier_release_has_sent_it(db):
    (stored,) = await run(db, 1)
    opened = await db.reopen()
    ids, generation = MessageIds(opened.log, opened.states), opened.log.generation
    for claimed_in, wanted in ((ids.epoch, stored), (generation, f"{generation}-1")):
        await db.write(Enqueue(b"hook", message()._replace(offset=1), NOW_MS))
        (claimed,) = await db.write(
            ClaimNext(b"hook", NOW_MS, FOREVER_MS, 1, generation=claimed_in)
        )
        assert ids.of_claimed(claimed.messages[0]) == wanted


async def test_a_webhooks_unclaimed_qos0_message_keeps_its_id_through_a_rollback(db, files):
    enqueue = Enqueue(b"hook", message()._replace(offset=0, qos=0), NOW_MS)
    await db.reopen()
    await db.write(enqueue)
    await db.store.close()
    snapshot, sent = Snapshot(files.directory), []
    for _ in range(2):
        opened = await db.reopen()
        ids = MessageIds(opened.log, opened.states)
        claim = ClaimNext(b"hook", NOW_MS, FOREVER_MS, 2, generation=ids.epoch)
        _, claimed = await db.write(enqueue, claim)
        sent += map(ids.of_claimed, claimed.messages)
        await db.store.close()
        snapshot.roll_back()
    queued, lost, queued_again, new = sent
    assert queued_again == queued
    assert len({queued, lost, new}) == 3


async def test_starts_without_messages_leave_no_epochs(db):
    for count in (1, 0, 0, 0):
        await run(db, count)
    assert len(EPOCHS.among(db.opened.states)) == 2


async def test_beyond_the_limit_only_the_oldest_messages_are_renamed(db, monkeypatch):
    monkeypatch.setattr(epochs, "EPOCHS_MAX", 3)
    for _ in range(2):
        await run(db, 1)
    _, second, third = await run(db, 1)
    assert await run(db, 0) == [second.replace("-2", "-1"), second, third]
    assert len(EPOCHS.among(db.opened.states)) == 3


@pytest.mark.parametrize("release", [run, run_earlier_release])
async def test_a_renamed_message_does_not_count_as_replaced(db, monkeypatch, release):
    monkeypatch.setattr(epochs, "EPOCHS_MAX", 2)
    (first,) = await run(db, 1)
    await release(db, 1)
    assert first not in await run(db, 0)
    assert not MessageIds(db.opened.log, db.opened.states).has_replaced(1, first)


async def test_a_retained_copy_keeps_its_id_unless_its_number_goes_to_another_message(db, files):
    async def id_of(payload):
        await run(db, 0)
        ids = MessageIds(db.opened.log, db.opened.states)
        return ids.of_retained_copy(7, 1, message()._replace(payload=payload))

    first = await id_of(b"20")
    assert await id_of(b"21") != first
    start_new_generation(files.directory)
    assert await id_of(b"20") == first
