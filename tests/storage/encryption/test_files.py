"""Check, backup, migration, repair and rekey of an encrypted directory, with its keys and
without.

``populate`` fills a store with every kind of data, and returns its dump.
"""

import pytest

from storage.api.errors import SealKeyMissing, SealKeyWrong, StoreUnusable
from storage.api.outbox import ClaimNext, Enqueue, Failure, Settle
from storage.encryption.keys import Keyring
from storage.maintenance.backup import back_up, restore
from storage.maintenance.inspect import inspect
from storage.maintenance.migrate import migrate
from storage.maintenance.repair import repair
from storage.rows.kv import U64, Space, WriteTxn
from tests.storage.encryption.conftest import OTHER
from tests.storage.encryption.contents import SECRET, TOPIC, in_order, raw_bytes
from tests.storage.harness import NOW_MS, Dump, message
from tests.storage.maintenance.stores import Files, populate


def same(one: Dump, other: Dump) -> bool:
    return in_order(one) == in_order(other)


async def test_check_without_keys_counts_the_rows_that_it_could_not_verify(files: Files) -> None:
    await populate(files)
    seen = inspect(files.data, files.keyring)
    assert (seen.violations, seen.unseen, seen.key_ids) == ([], 0, ["2025"])
    blind = inspect(files.data)
    assert blind.violations == []
    assert blind.unseen > 100
    assert seen.log == blind.log
    counted = [{kind: rows for kind, (rows, _) in one.rows.items()} for one in (seen, blind)]
    assert counted[0] == counted[1]
    with pytest.raises(SealKeyWrong):
        inspect(files.data, Keyring([OTHER]))


async def test_check_finds_a_flipped_bit_with_the_key_only(files: Files) -> None:
    await populate(files)
    files.flip_block(3, 40)
    assert inspect(files.data).violations == []
    assert inspect(files.data, files.keyring).violations == ["the block of 3 is damaged"]


async def test_check_without_keys_finds_faults_in_unencrypted_rows(files: Files) -> None:
    await populate(files)
    files.write(lambda txn: txn.put(Space.CLIENT, b"nobody", bytes(8)))
    assert inspect(files.data).violations == ["6 rows of kind client, consumers have 5"]


@pytest.mark.thorough
async def test_backup_and_restore_need_no_key(files: Files) -> None:
    before = await populate(files)
    manifest, violations = back_up(files.data, files.path / "blind", now_ms=5)
    assert (manifest.violations, violations) == (0, [])
    _, violations = back_up(files.data, files.path / "seen", now_ms=5, keyring=files.keyring)
    assert violations == []
    for name in ("blind", "seen"):
        restore(files.path / name, files.path / "restored", keep_in=files.path / f"kept-{name}")
        assert same(await files.dump(data=files.path / "restored"), before)
    files.keyring = None
    with pytest.raises(SealKeyMissing):
        await files.dump(data=files.path / "restored")


@pytest.mark.thorough
@pytest.mark.parametrize("with_keys", [True, False])
async def test_a_migration_moves_encrypted_rows_as_they_are(
    files: Files, *, with_keys: bool
) -> None:
    before = await populate(files)
    migrate(
        files.data,
        source=files.kind,
        target=files.other,
        keep_in=files.path / "kept",
        keyring=files.keyring if with_keys else None,
    )
    assert same(await files.dump(files.other), before)


async def test_a_repair_needs_the_keys_and_omits_undecryptable_blocks(files: Files) -> None:
    await populate(files)
    for first in (3, 10, 90):
        files.flip_block(first, 40)
    # This fault is visible without a key, so that the first repair has work to do.
    files.write(lambda txn: txn.put(Space.CLIENT, b"nobody", bytes(8)))
    with pytest.raises(StoreUnusable, match="give its keys"):
        repair(files.data, keep_in=files.path / "kept")
    found, done, _ = repair(files.data, keep_in=files.path / "kept", keyring=files.keyring)
    assert len([v for v in found.violations if "is damaged" in v]) == 3
    assert done is not None
    assert done.lost_through == 90
    assert inspect(files.data, files.keyring).violations == []
    store = files.store()
    await store.open()
    history = await store.history()
    assert [entry.payload for entry in history] == [
        b"m%d" % n for n in range(1, 101) if n not in (3, 10, 90)
    ]
    await store.stop()
    assert b"m95" not in raw_bytes(files)


# --------------------------------------------------------------------------------- outbox


async def test_a_body_in_the_outbox_is_encrypted_and_erased_when_it_is_done(files: Files) -> None:
    store = files.store()
    await store.open()
    await store.do(Enqueue(b"hook", message(TOPIC, SECRET), NOW_MS))
    await store.do(Enqueue(b"hook", message(TOPIC, SECRET * 2), NOW_MS))
    assert SECRET not in raw_bytes(files)
    claimed = await store.do(ClaimNext(b"hook", NOW_MS, until_ms=NOW_MS + 9, limit=9))
    assert [m.message.payload for m in claimed.messages] == [SECRET, SECRET * 2]
    first, second = claimed.messages
    await store.do(Settle(first.credential, NOW_MS))
    await store.do(Settle(second.credential, NOW_MS, Failure.EXPIRED))
    shown = await store.store.outbox.show(first.id)
    assert shown is not None
    assert shown.message is None
    await store.stop()
    assert SECRET not in raw_bytes(files)
    bodies: list[bytes] = []
    files.read(lambda txn: bodies.extend(raw for _, raw in txn.scan(Space.OUTBOX_BODY)))
    assert bodies == []


async def test_an_undecryptable_outbox_body_is_reported_as_unreadable(
    files: Files, caplog: pytest.LogCaptureFixture
) -> None:
    store = files.store()
    await store.open()
    for payload in (b"one", b"two", b"three"):
        await store.do(Enqueue(b"hook", message(b"t", payload), NOW_MS))
    await store.stop()

    def swap(txn: WriteTxn) -> None:
        body = txn.get(Space.OUTBOX_BODY, U64.pack(2)) or b""
        txn.put(Space.OUTBOX_BODY, U64.pack(1), body)

    files.write(swap)
    store = files.store()
    await store.open()
    claimed = await store.do(ClaimNext(b"hook", NOW_MS, until_ms=NOW_MS + 9, limit=9))
    assert [m.message.payload for m in claimed.messages] == [b"two", b"three"]
    assert claimed.unreadable == (1,)
    told = [r for r in caplog.records if r.name == "amqtt_durable.security"]
    assert len(told) == 1
    await store.store.close()
