"""A witness file reveals a restored snapshot, raises no false alarm, and never stops the store."""

import json
import threading
from errno import EROFS
from unittest import mock

import pytest

from storage import open_store
from storage.api import PutState
from storage.disk import witness
from storage.disk.witness import WitnessFile
from storage.maintenance.generation import start_new_generation
from storage.system import tasks
from tests.storage.harness import NOW_MS, message
from tests.support.snapshots import Snapshot
from tests.support.waiting import until


@pytest.fixture
def file(tmp_path_factory):
    return tmp_path_factory.mktemp("share") / "witness.json"


@pytest.fixture
async def db(files, file, monkeypatch):
    def start():
        store = open_store(files.kind, files.directory, durability="fsync")
        store.witness = WitnessFile(file, files.directory)
        return store

    monkeypatch.setattr(witness, "UPDATE_S", 0.005)
    monkeypatch.setattr(witness, "_share_a_file_system", lambda *_: False)
    files.start = start
    db = files.database()
    await db.open()
    await db.append(message())
    yield db
    await db.store.close()


async def lose_a_message(db, files):
    snapshot = Snapshot(files.directory)
    await db.append(message())
    await db.store.close()
    snapshot.roll_back()


async def is_noticed(db):
    minted = (await db.reopen()).minted
    assert not minted or "witness_file" in minted
    return bool(minted)


@pytest.mark.parametrize("lost", ["message", "boot", "other commit"])
async def test_each_rollback_to_one_snapshot_is_noticed_once(db, files, lost):
    snapshot = Snapshot(files.directory)
    if lost == "message":
        await db.append(message())
    elif lost == "boot":
        await db.reopen()
    else:
        await db.write(PutState(b"key", b"1"), stored_ms=NOW_MS + 1)
    for _ in range(2):
        await db.store.close()
        snapshot.roll_back()
        assert [await is_noticed(db), await is_noticed(db)] == [True, False]


async def test_the_file_follows_a_running_store(db, file):
    await db.append(message())
    await until(lambda: json.loads(file.read_text())["head"] == 2)


async def test_a_file_that_cannot_be_written_gives_its_evidence_once(db, files, monkeypatch):
    snapshot = Snapshot(files.directory)
    for _ in range(3):
        await db.reopen()
        await db.append(message())
    await db.store.close()
    snapshot.roll_back()
    monkeypatch.setattr(witness, "write_file", mock.Mock(side_effect=OSError(EROFS, "Read-only")))
    assert [await is_noticed(db), await is_noticed(db)] == [True, False]
    assert "Read-only" in db.store.witness.trouble


async def test_a_new_generation_by_hand_answers_the_evidence(db, files):
    await lose_a_message(db, files)
    start_new_generation(files.directory)
    assert not await is_noticed(db)


async def test_a_missing_empty_or_old_file_is_no_evidence_and_is_replaced(db, file):
    old = json.loads(file.read_text())
    for text in (None, "", json.dumps(old)):
        await db.store.close()
        file.unlink()
        if text is not None:
            file.write_text(text)
        assert not await is_noticed(db)
        assert json.loads(file.read_text())["boot"] == db.opened.log.boot
        assert not db.store.witness.trouble


@pytest.mark.parametrize("content", [b'{"db_id": "', b"[]", b'{"db_id": "\xff"}', b"a: password"])
async def test_any_other_content_is_reported_and_kept_until_it_is_deleted(db, file, content):
    await db.store.close()
    file.write_bytes(content)
    assert not await is_noticed(db)
    assert witness.DAMAGED in db.store.witness.trouble
    assert file.read_bytes() == content
    file.unlink()
    await until(lambda: not db.store.witness.trouble)


@pytest.mark.usefixtures("db")
async def test_a_second_writer_is_reported(file, caplog):
    foreign = json.dumps(json.loads(file.read_text()) | {"generation": "other"})
    await until(lambda: file.write_text(foreign) and witness.SHARED in caplog.text)


@pytest.mark.parametrize("is_restored", [False, True])
async def test_evidence_on_a_share_that_appears_late_is_kept(db, files, file, is_restored):
    await (lose_a_message(db, files) if is_restored else db.store.close())
    unmounted = file.parent.rename(file.parent.with_suffix(".unmounted"))
    assert not await is_noticed(db)
    await db.append(message(), message(), message())
    unmounted.rename(file.parent)
    await until(lambda: json.loads(file.read_text())["head"] == 4)
    assert (witness.NOTICED_LATE in db.store.witness.trouble) == is_restored
    assert [await is_noticed(db), await is_noticed(db)] == [is_restored, False]


async def test_a_start_on_an_empty_disk_keeps_the_evidence(db, files, file, tmp_path_factory):
    await lose_a_message(db, files)
    empty = tmp_path_factory.mktemp("unmounted")
    other = open_store(files.kind, empty)
    other.witness = WitnessFile(file, empty)
    await other.open(now_ms=NOW_MS)
    await other.close()
    assert witness.OTHER_STORE in other.witness_trouble
    assert await is_noticed(db)


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("is_restored", [False, True])
async def test_restarts_and_new_messages_hide_no_rollback(db, files, file, is_restored, is_running):
    await (lose_a_message(db, files) if is_restored else db.store.close())
    unmounted = file.parent.rename(file.parent.with_suffix(".unmounted"))
    for _ in range(3):
        assert not await is_noticed(db)
        await db.append(message(), message())
    if not is_running:
        await db.store.close()
    unmounted.rename(file.parent)
    assert [await is_noticed(db), await is_noticed(db)] == [is_restored, False]


@pytest.mark.parametrize("access", ["open_regular", "write_file"])
async def test_a_hanging_share_stops_no_start_commit_or_stop(db, monkeypatch, access):
    await db.store.close()
    answers, real = threading.Event(), getattr(witness, access)
    hanging = mock.Mock(side_effect=lambda *given: answers.wait(60) and real(*given))
    monkeypatch.setattr(witness, access, hanging)
    monkeypatch.setattr(witness, "TIMEOUT_S", 0.02)
    for starts in (1, 2):
        assert not await is_noticed(db)
        await db.append(message())
        await until(lambda: hanging.call_count == starts)  # noqa: B023 - awaited right here
        await until(lambda: witness.HANGS in db.store.witness.trouble)
    answers.set()
    await until(lambda: not db.store.witness.trouble)


async def test_a_snapshot_that_includes_the_running_broker_keeps_its_evidence(db, file):
    await until(lambda: json.loads(file.read_text())["head"] == 1)
    later = file.with_suffix(".later")  # what the broker wrote between snapshot and rollback
    later.write_text(json.dumps(json.loads(file.read_text()) | {"head": 2}))
    later.replace(file)
    await until(lambda: witness.NOTICED_LATE in db.store.witness.trouble)
    await db.append(message(), message())
    assert [await is_noticed(db), await is_noticed(db)] == [True, False]


async def test_a_share_that_appears_during_an_update_keeps_its_evidence(db, files, file):
    await lose_a_message(db, files)
    unmounted = file.parent.rename(file.parent.with_suffix(".unmounted"))
    write_file = witness.write_file

    def mount():
        if unmounted.exists():
            unmounted.rename(file.parent)

    def mount_and_write(*arguments):
        mount()
        write_file(*arguments)

    with mock.patch.object(witness, "write_file", mount_and_write):
        assert not await is_noticed(db)
    mount()
    assert await is_noticed(db)


async def test_a_bug_in_an_update_is_reported_until_an_update_works(db, file, monkeypatch):
    monkeypatch.setattr(tasks, "RESTART_S", 0.01)
    with mock.patch.object(db.store.witness, "_write", side_effect=KeyError):
        await until(lambda: "not updated" in db.store.witness.trouble)
        await db.append(message())
    await until(lambda: not db.store.witness.trouble and json.loads(file.read_text())["head"] == 2)
