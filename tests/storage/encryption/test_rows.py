"""Encrypted rows cannot be read without the key, and moved, changed or forged rows are rejected.

``populate`` fills a store with every kind of data, and returns its dump.
"""

import logging
from dataclasses import replace

import pytest

from storage.api import (
    OWN_COPY,
    Acquire,
    Acquired,
    Advance,
    Claim,
    Delivery,
    Prune,
    Retain,
    StoreWill,
    Will,
)
from storage.api.errors import EntryDamaged, RecordDamaged, SealKeyMissing, SealKeyWrong
from storage.disk.identity import new_identity
from storage.encryption.cipher import is_encrypted
from storage.encryption.database import DatabaseKeys, key_ids, unlock
from storage.encryption.keys import Keyring
from storage.maintenance.files import open_database
from storage.rows.kv import U64, U64_U64, ReadTxn, Space
from storage.rows.meta import read_identity
from storage.rows.names import key_of
from tests.storage.encryption.conftest import BOTH, NEW, OLD, OTHER
from tests.storage.encryption.contents import SECRET, TOPIC, everything_once, raw_bytes
from tests.storage.harness import A, message
from tests.storage.maintenance.stores import Files, content, populate

pytestmark = pytest.mark.thorough


@pytest.mark.main_path
async def test_no_payload_is_anywhere_in_the_files(files: Files) -> None:
    await everything_once(files)
    raw = raw_bytes(files)
    assert SECRET not in raw
    assert b"secret!" not in raw
    for key in (OLD.secret, OLD.secret.hex().encode()):
        assert key not in raw


@pytest.mark.main_path
async def test_without_keys_the_files_contain_the_plaintext(files: Files) -> None:
    """This control shows that the search in the previous test can find a payload."""
    files.keyring = None
    await everything_once_unsealed(files)
    assert SECRET in raw_bytes(files)


async def everything_once_unsealed(files: Files) -> None:
    store = files.store()
    await store.open()
    await store.append(message(TOPIC, SECRET))
    await store.stop()


async def test_an_encrypted_store_returns_the_same_contents_as_a_plain_store(files: Files) -> None:
    plain = Files(files.path / "plain", files.kind)
    before = await populate(plain)
    encrypted = await populate(files)
    assert content(encrypted) == replace(
        content(before),
        consumers={
            client_id: replace(
                snapshot,
                consumer=replace(
                    snapshot.consumer, generation=encrypted.consumers[client_id].consumer.generation
                ),
            )
            for client_id, snapshot in before.consumers.items()
        },
        retained=encrypted.retained,
    )
    assert sorted(encrypted.retained) == sorted(before.retained)


# ----------------------------------------------------------------------------------- starting


async def test_an_encrypted_database_is_not_opened_without_its_key(files: Files) -> None:
    await populate(files)
    before = raw_bytes(files)
    for keyring, error in (
        (None, SealKeyMissing),
        (Keyring([NEW]), SealKeyMissing),
        (Keyring([OTHER]), SealKeyWrong),
    ):
        files.keyring = keyring
        store = files.store()
        with pytest.raises(error) as caught:
            await store.open()
        assert caught.value.key_id == "2025"  # type: ignore[attr-defined]
        assert "'2025'" in str(caught.value)
    assert raw_bytes(files) == before or files.kind == "lmdb"  # its reader table may differ
    files.keyring = Keyring([OLD])
    await files.dump()


async def test_a_database_from_before_encryption_stays_readable(files: Files) -> None:
    keyring, files.keyring = files.keyring, None
    before = await populate(files)
    files.keyring = keyring
    after = await files.dump()
    assert content(replace(after, retained=sorted(after.retained))) == content(
        replace(before, retained=sorted(before.retained))
    )
    store = files.store()
    await store.open()
    await store.append(message(b"a/1", SECRET))
    await store.do(
        Retain(message(b"state", SECRET))
    )  # takes the place of one that is not encrypted
    retained = await store.store.retained()
    assert sorted(m.topic for m in retained) == sorted(m.topic for m in before.retained)
    assert SECRET in {m.payload for m in retained}
    await store.do(Retain(message(b"state", b"")))
    assert len(await store.store.retained()) == len(before.retained) - 1
    assert (await store.history())[-1].payload == SECRET
    await store.stop()
    assert SECRET not in raw_bytes(files)


# ------------------------------------------------------------------ rows that fail to decrypt


def rows(files: Files, space: Space) -> dict[bytes, bytes]:
    found: dict[bytes, bytes] = {}

    def work(txn: ReadTxn) -> None:
        found.update(txn.scan(space))

    files.read(work)
    return found


def put(files: Files, space: Space, key: bytes, value: bytes) -> None:
    files.write(lambda txn: txn.put(space, key, value))


def security_log(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [r.getMessage() for r in caplog.records if r.name == "amqtt_durable.security"]


async def test_a_moved_block_does_not_decrypt(
    files: Files, caplog: pytest.LogCaptureFixture
) -> None:
    store = files.store()
    await store.open()
    await store.append_each(message(b"t", b"one"), message(b"t", b"two"), message(b"u", b"three"))
    await store.stop()
    blocks = rows(files, Space.HISTORY)
    put(files, Space.HISTORY, U64.pack(2), blocks[U64.pack(1)])
    store = files.store()
    await store.open()
    with pytest.raises(EntryDamaged) as caught:
        await store.history()
    assert caught.value.offset == 2
    with pytest.raises(EntryDamaged):
        await store.store.fetch([2])
    assert [e.payload for e in await store.store.fetch([1, 3])] == [b"one", b"three"]
    assert await store.store.check() == ["the block of 2 is damaged"]
    assert len(security_log(caplog)) == 1, "it is told once"
    await store.store.close()


@pytest.mark.parametrize("at", [0, 1, 2, 3, 5, 20, 30, -1])
async def test_a_flipped_bit_damages_the_block(
    files: Files, caplog: pytest.LogCaptureFixture, at: int
) -> None:
    store = files.store()
    await store.open()
    await store.append_each(message(b"t", b"one"), message(b"t", b"two"))
    await store.stop()
    files.flip_block(2, at)
    store = files.store()
    await store.open()
    with pytest.raises(EntryDamaged):
        await store.store.fetch([2])
    assert [e.payload for e in await store.store.fetch([1])] == [b"one"]
    assert await store.store.check() == ["the block of 2 is damaged"]
    assert len(security_log(caplog)) == 1
    await store.store.close()


async def test_a_retained_message_decrypts_only_under_its_topic(
    files: Files, caplog: pytest.LogCaptureFixture
) -> None:
    store = files.store()
    await store.open()
    await store.write(Retain(message(b"a", b"1")), Retain(message(b"b", b"2")))
    await store.stop()
    (first, value), (second, _) = sorted(rows(files, Space.RETAINED).items())
    assert first == key_of(b"a")
    put(files, Space.RETAINED, second, value)
    store = files.store()
    await store.open()
    assert len(await store.store.retained()) == 1
    assert await store.store.check() == ["retained message 1 is damaged"]
    assert len(security_log(caplog)) == 1
    await store.store.close()


async def test_a_will_decrypts_only_under_its_incarnation(files: Files) -> None:
    store = files.store()
    await store.open()
    await store.do(StoreWill(Will(b"dev", A, b"", message(b"w", b"gone"))))
    await store.stop()
    ((incarnation, value),) = rows(files, Space.WILL).items()
    put(files, Space.WILL, bytes(16), value)
    store = files.store()
    opened = await store.open()
    assert [will.incarnation for will in opened.wills] == [incarnation]
    assert await store.store.check() == ["will 0 is damaged"]
    await store.store.close()


async def test_a_retained_copy_decrypts_only_for_its_consumer(files: Files) -> None:
    store = files.store()
    await store.open()
    for client_id in (b"one", b"two"):
        consumer = (await store.acquire(client_id)).consumer
        held = [(1, message(b"kept", client_id))]
        claims = [Claim(1, (Delivery(1, 10, 1, OWN_COPY),))]
        assert await store.do(Advance(consumer.id, A, claims=claims, held=held)) is None
    await store.stop()
    held_rows = rows(files, Space.HELD)
    put(files, Space.HELD, U64_U64.pack(2, 1), held_rows[U64_U64.pack(1, 1)])
    store = files.store()
    await store.open()
    outcome = await store.do(Acquire(b"two", A, b"", 1))
    assert isinstance(outcome, RecordDamaged)
    assert isinstance(await store.do(Acquire(b"one", A, b"", 1)), Acquired)
    await store.store.close()


async def test_a_row_of_another_database_does_not_decrypt(files: Files) -> None:
    for data in ("other", files.kind):
        store = files.store(data=files.path / data)
        await store.open()
        await store.append(message(b"t", data.encode()))
        await store.stop()
    other = Files(files.path, files.kind)
    database = open_database(files.path / "other" / files.database.name, files.kind)
    value = database.read(lambda txn: txn.get(Space.HISTORY, U64.pack(1)))
    database.close()
    assert value is not None
    put(other, Space.HISTORY, U64.pack(1), value)
    store = files.store()
    await store.open()
    with pytest.raises(EntryDamaged):
        await store.store.fetch([1])
    await store.store.close()


async def test_a_plaintext_row_in_an_encrypted_database_is_rejected(
    files: Files, caplog: pytest.LogCaptureFixture
) -> None:
    """Write access to the file is not enough to insert a message."""
    plain = Files(files.path / "plain", files.kind)
    for some in (plain, files):
        store = some.store()
        await store.open()
        await store.append(message(b"t", b"forged"))
        await store.stop()
    put(files, Space.HISTORY, U64.pack(1), rows(plain, Space.HISTORY)[U64.pack(1)])
    store = files.store()
    await store.open()
    with pytest.raises(EntryDamaged):
        await store.store.fetch([1])
    assert len(security_log(caplog)) == 1
    await store.store.close()


@pytest.mark.main_path
@pytest.mark.promise("P13")
async def test_what_is_logged_has_no_payload_and_no_key(
    files: Files, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    await everything_once(files)
    files.flip_block(3, 40)
    store = files.store()
    await store.open()
    with pytest.raises(EntryDamaged) as caught:
        await store.read()
    await store.store.close()
    text = caplog.text + str(caught.value) + repr(store.store)
    assert "secret-payload" not in text
    assert OLD.secret.hex() not in text


def test_a_read_only_unlock_writes_nothing(files: Files) -> None:
    """A plain database stays plain, even if the reader has keys."""
    database = open_database(files.path / files.database.name, files.kind, create=True)
    try:
        assert unlock(database, BOTH, path="x", is_readonly=True) is None
        assert database.read(key_ids) == []
    finally:
        database.close()


async def test_every_value_of_an_encrypted_space_is_encrypted(files: Files) -> None:
    await populate(files)
    spaces = [Space.HISTORY, Space.HELD, Space.RETAINED, Space.WILL]

    def work(txn: ReadTxn) -> None:
        read_identity(txn)
        for space in spaces:
            values = [value for _, value in txn.scan(space)]
            assert values
            assert all(map(is_encrypted, values))

    files.read(work)


def test_a_value_decrypts_only_unchanged_and_with_its_own_space_row_key_and_database(
    files: Files,
) -> None:
    database = open_database(files.path / files.database.name, files.kind, create=True)
    try:
        database.write(new_identity().write)
        here = unlock(database, BOTH, path="x", is_new=True)
        assert here is not None
        other = DatabaseKeys(b"1" * 16, here._ciphers, here.current, has_plain=False)
    finally:
        database.close()
    encrypted = here.encrypt(Space.WILL, b"k" * 16, b"value")
    assert here.try_decrypt(Space.WILL, b"k" * 16, encrypted) == b"value"
    assert here.try_decrypt(Space.HELD, b"k" * 16, encrypted) is None
    assert here.try_decrypt(Space.WILL, b"K" * 16, encrypted) is None
    assert other.try_decrypt(Space.WILL, b"k" * 16, encrypted) is None
    for at in range(len(encrypted)):
        flipped = bytearray(encrypted)
        flipped[at] ^= 1
        assert here.try_decrypt(Space.WILL, b"k" * 16, bytes(flipped)) is None
        assert here.try_decrypt(Space.WILL, b"k" * 16, encrypted[:at]) is None


async def test_what_is_deleted_is_overwritten_in_sqlite(files: Files) -> None:
    """The ciphertext of what was settled is gone from the file, not only from the tree. A free page
    of LMDB keeps it until the page is used again."""
    store = files.store()
    await store.open()
    await store.do(Retain(message(b"t", SECRET * 200)))
    await store.append(message(b"t", SECRET * 2000))
    await store.stop()
    encrypted = [*rows(files, Space.RETAINED).values(), *rows(files, Space.HISTORY).values()]
    assert all(raw[-64:] in raw_bytes(files) for raw in encrypted)
    store = files.store()
    await store.open()
    await store.do(Retain(message(b"t", b"")))
    await store.do(Prune(through=1, before_ms=0, blocks_max=10))
    await store.stop()
    assert [*rows(files, Space.RETAINED), *rows(files, Space.HISTORY)] == []
    if files.kind == "sqlite":
        assert not any(raw[-64:] in raw_bytes(files) for raw in encrypted)
