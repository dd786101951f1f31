"""Key rotation re-encrypts a store while it is in use, so that the old key is no longer needed.

``populate`` fills a store with every kind of data, and returns its dump.
"""

import asyncio
import threading
from dataclasses import replace
from typing import Any

import pytest

from storage.api import Retain, StoreWill, Will
from storage.api.errors import SealKeyMissing, SealKeyWrong
from storage.disk.lmdb import LmdbDatabase
from storage.disk.sqlite import SqliteDatabase
from storage.disk.store import DurableStore
from storage.encryption.cipher import is_encrypted, number_in
from storage.encryption.database import key_ids
from storage.encryption.keys import Key, Keyring
from storage.encryption.rekey import RekeyStep
from storage.rows.kv import MESSAGE_SPACES, ReadTxn
from tests.storage.encryption.conftest import BOTH, NEW, OLD, OTHER
from tests.storage.encryption.contents import in_order, raw_bytes
from tests.storage.harness import A, Database, message
from tests.storage.maintenance.stores import Files, content, populate

pytestmark = pytest.mark.thorough


def durable_store(store: Database) -> DurableStore:
    assert isinstance(store.store, DurableStore)
    return store.store


async def finish_rekey(store: Database) -> list[RekeyStep]:
    steps = [await durable_store(store).reencrypt()]
    while not steps[-1].is_done:
        steps.append(await durable_store(store).reencrypt())
    return steps


def encrypted_with(files: Files) -> set[int]:
    """Numbers of the keys of all rows that must be encrypted; 0 = not encrypted."""
    found: set[int] = set()

    def work(txn: ReadTxn) -> None:
        for space in MESSAGE_SPACES:
            for _, raw in txn.scan(space):
                found.add(number_in(raw) if is_encrypted(raw) else 0)

    files.read(work)
    return found


def ids(files: Files) -> list[str]:
    found: list[str] = []
    files.read(lambda txn: found.extend(key_ids(txn)))
    return found


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("storage.encryption.rekey.STEP_ROWS", 7)


async def test_a_read_that_races_with_a_key_rotation_uses_the_new_key(
    files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = files.store()
    await store.open()
    loop = asyncio.get_running_loop()
    kind = SqliteDatabase if files.kind == "sqlite" else LmdbDatabase
    original = kind.read
    rotations = [BOTH]

    async def rotate(keyring: Keyring) -> None:
        await durable_store(store).encrypt_with(keyring)
        await store.write(entries=[message(b"t", b"new")._replace(offset=1)])

    def read(database: Any, work: Any) -> Any:
        if rotations and threading.current_thread() is not threading.main_thread():
            asyncio.run_coroutine_threadsafe(rotate(rotations.pop()), loop).result(10)
        return original(database, work)

    monkeypatch.setattr(kind, "read", read)
    chunk = await store.read()
    assert [entry.payload for entry, _ in chunk.entries] == [b"new"]
    await store.stop()


async def test_after_a_rekey_the_old_key_is_not_needed(files: Files) -> None:
    before = await populate(files)
    files.keyring = BOTH
    store = files.store()
    await store.open()
    steps = await finish_rekey(store)
    await store.stop()
    assert steps[-1].key_ids == ["2026"]
    assert sum(step.unreadable for step in steps) == 0
    assert max(step.looked_at for step in steps) == 7, "a step is bounded"
    assert encrypted_with(files) == {2}
    assert ids(files) == ["2026"]
    files.keyring = Keyring([NEW])
    assert in_order(await files.dump()) == in_order(before)
    files.keyring = Keyring([OLD])
    with pytest.raises(SealKeyMissing, match="2026"):
        await files.dump()


async def test_the_old_key_is_needed_until_the_rekey_finishes(files: Files) -> None:
    await populate(files)
    files.keyring = BOTH
    store = files.store()
    await store.open()
    await durable_store(store).reencrypt()
    await store.stop()
    files.keyring = Keyring([NEW])
    with pytest.raises(SealKeyMissing, match="2025"):
        await files.dump()


async def test_after_a_crash_a_rekey_writes_only_what_is_left(files: Files) -> None:
    before = await populate(files)
    files.keyring = BOTH
    store = files.store()
    await store.open()
    first = [await durable_store(store).reencrypt() for _ in range(5)]
    await store.stop()
    store = files.store()
    await store.open()
    second = await finish_rekey(store)
    third = await finish_rekey(store)
    await store.stop()
    rows = sum(step.looked_at for step in third)
    assert sum(step.written for step in first) == 35
    assert sum(step.written for step in second) == rows - 35 - 1  # the opening wrote its epoch
    assert sum(step.written for step in third) == 0
    assert encrypted_with(files) == {2}
    files.keyring = Keyring([NEW])
    assert in_order(await files.dump()) == in_order(before)


async def test_a_key_added_during_a_rekey_ends_up_encrypting_every_row(files: Files) -> None:
    """Rows that already have the second key must be re-encrypted before that key is dropped."""
    before = await populate(files)
    files.keyring = BOTH
    store = files.store()
    await store.open()
    for _ in range(5):
        await durable_store(store).reencrypt()
    third = Key("2027", b"3" * 32)
    await durable_store(store).encrypt_with(Keyring([third, NEW, OLD]))
    assert (await finish_rekey(store))[-1].key_ids == ["2027"]
    await store.stop()
    files.keyring = Keyring([third])
    assert in_order(await files.dump()) == in_order(before)


async def test_a_database_from_before_encryption_is_encrypted_by_rekey(files: Files) -> None:
    keyring, files.keyring = files.keyring, None
    before = await populate(files)
    files.keyring = keyring
    store = files.store()
    await store.open()
    await finish_rekey(store)
    await store.stop()
    assert encrypted_with(files) == {1}
    assert in_order(await files.dump()) == in_order(before)


@pytest.mark.main_path
async def test_a_rekey_beside_writes_and_reads_loses_nothing(files: Files) -> None:
    await populate(files)
    store = files.store()
    await store.open()
    head = (await store.store.log()).head
    assert await durable_store(store).encrypt_with(BOTH) == ["2026", "2025"]
    rekey = asyncio.ensure_future(finish_rekey(store))
    wrote = 0
    while not rekey.done() or wrote < 20:
        wrote += 1
        await store.append(message(b"a/%d" % wrote, b"m%d" % wrote))
        await store.do(Retain(message(b"r/%d" % (wrote % 5), b"%d" % wrote)))
        await store.do(Retain(message(b"r/%d" % (wrote % 7), b"")))
        await store.do(StoreWill(Will(b"d", A, b"", message(b"w", b"%d" % wrote))))
        await store.subscriber(b"new%d" % wrote, b"n/%d" % wrote, b"a/#")
        assert len(await store.history()) == head + wrote
    await rekey
    await store.stop()
    assert encrypted_with(files) == {2}
    files.keyring = Keyring([NEW])
    store = files.store()
    await store.open()
    history = await store.history()
    assert [e.payload for e in history[head:]] == [b"m%d" % n for n in range(1, wrote + 1)]
    assert {m.topic for m in await store.store.retained()} >= {b"state"}
    await store.stop()


async def test_a_keyring_without_the_old_key_is_refused(files: Files) -> None:
    await populate(files)
    store = files.store()
    await store.open()
    with pytest.raises(SealKeyMissing):
        await durable_store(store).encrypt_with(Keyring([NEW]))
    with pytest.raises(SealKeyWrong):
        await durable_store(store).encrypt_with(Keyring([NEW, OTHER]))
    await store.append(message(b"t", b"still with the old one"))
    await store.stop()
    files.keyring = Keyring([OLD])
    await files.dump()
    assert ids(files) == ["2025"]


async def test_an_undecryptable_row_is_counted_and_stays_damaged(files: Files) -> None:
    await populate(files)
    files.flip_block(3, 40)
    files.keyring = BOTH
    store = files.store()
    await store.open()
    steps = await finish_rekey(store)
    assert sum(step.unreadable for step in steps) == 1
    assert await store.store.check() == ["the block of 3 is damaged"]
    await store.store.close()
    files.keyring = Keyring([NEW])
    store = files.store()
    await store.open()
    assert await store.store.check() == ["the block of 3 is damaged"]
    await store.store.close()


async def test_a_third_key_may_be_added_before_the_rekey_to_the_second(files: Files) -> None:
    before = await populate(files)
    files.keyring = BOTH
    store = files.store()
    await store.open()
    await store.append(message(b"a/1", b"new"))
    third = Key("2027", b"3" * 32)
    with pytest.raises(SealKeyMissing):
        await durable_store(store).encrypt_with(Keyring([third, NEW]))
    await durable_store(store).encrypt_with(Keyring([third, NEW, OLD]))
    await finish_rekey(store)
    await store.stop()
    files.keyring = Keyring([third])
    after = await files.dump()
    assert after.history[:-1] == before.history
    assert content(after).consumers == content(before).consumers


async def test_encrypting_a_store_later_leaves_no_plaintext_in_sqlite(files: Files) -> None:
    """LMDB is exempt, because a free page keeps its contents until the page is reused."""
    keyring, files.keyring = files.keyring, None
    secret = b"launch at dawn"
    store = files.store()
    await store.open()
    for n in range(50):
        await store.append(message(b"t", secret * (n * 10 + 1)))
        await store.do(Retain(message(b"t", secret * (n * 10 + 1))))
    await store.do(Retain(message(b"t", b"")))
    await store.stop()
    assert secret in raw_bytes(files)
    files.keyring = keyring
    store = files.store()
    await store.open()
    await finish_rekey(store)
    await store.stop()
    if files.kind == "sqlite":
        assert secret not in raw_bytes(files)


async def test_a_new_key_does_not_keep_a_store_on_a_full_disk_from_opening(
    files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = files.store()
    await store.open()
    await store.stop()
    monkeypatch.setattr(SqliteDatabase, "_free_space", lambda _: (True, True))
    store = replace(files, keyring=BOTH).store()
    await store.open()
    await store.stop()
    assert ids(files) == [OLD.id, NEW.id]
