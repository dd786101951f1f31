"""Encrypts rows on their way from the engine to the database file.

An encrypted database is a storage.rows.kv.Database that wraps another one. It encrypts the rows
with messages (storage.rows.kv.MESSAGE_SPACES) when they are written, and decrypts them when they
are read. The engine and the backends need no code for encryption. A block of history is one row, so
a commit costs one encryption, however many messages are in it. Live deliveries come from memory.

With ``seal_topics`` the rows of storage.rows.kv.TOPIC_SPACES are encrypted, too, and the topic in
their keys is replaced by its BLAKE2b hash under the *topic key*, 32 random bytes of this database.
Turning that on converts these rows in one transaction, and cannot be undone.

The associated data are an id of the database, and the row's space and key. So a row that was moved
to another place or database cannot be decrypted. An older value of the same row can still be
decrypted.

META has a row for each key that something may be encrypted with:

    b"key/" + id   16s  id that encrypted rows are bound to: that of the database when it got its
                        first key. The id of a new replica (storage.log) changes after that
                   ...  encrypted: u8 1 = there may be rows that are not encrypted; the topic key,
                        if any
                   u32  CRC-32

The database opens only if the keyring has the correct key for each of these rows.
"""

import logging
import os
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Final
from zlib import crc32

from storage.api.errors import SealKeyMissing, SealKeyWrong
from storage.encryption.cipher import OVERHEAD_BYTES, is_encrypted, number_in
from storage.encryption.keys import Key, Keyring
from storage.rows.checksum import CRC_BYTES, is_sound, with_crc
from storage.rows.kv import MESSAGE_SPACES, TOPIC_SPACES, Database, ReadTxn, Space, WriteTxn
from storage.rows.meta import MetaDamaged, read_identity

if TYPE_CHECKING:
    from storage.encryption.xaes import Xaes


security = logging.getLogger("amqtt_durable.security")

LOGGED_MAX: Final = 10_000
"""How many undecryptable rows are remembered, so that each row is logged only once."""

_KEY_ROW: Final = b"key/"
_KEY_ROWS_END: Final = b"key0"
_ID_BYTES: Final = 16
_TOPIC_KEY_BYTES: Final = 32


class DatabaseKeys:
    """The keys of one database. When the keys change, a new DatabaseKeys replaces this one.

    bound_id: the id of the database that rows are bound to.
    ciphers: the cipher of every key that a row may be encrypted with, by key number.
    current: the cipher for new rows.
    has_plain: some messages may not be encrypted.
    topic_key: the key that hashes topics; b"" means that topics are not encrypted.
    """

    def __init__(
        self,
        bound_id: bytes,
        ciphers: Mapping[int, Xaes],
        current: Xaes,
        *,
        has_plain: bool,
        topic_key: bytes = b"",
    ) -> None:
        self._bound_id = bound_id
        self._ciphers = ciphers
        self.current = current
        self.has_plain = has_plain
        self.topic_key = topic_key
        self.spaces = MESSAGE_SPACES.union(TOPIC_SPACES) if topic_key else MESSAGE_SPACES
        self.rekeyed: tuple[Space, bytes] | None = None
        """The last row that storage.encryption.rekey has looked at."""
        self._logged: set[tuple[Space, bytes]] = set()

    @property
    def key_ids(self) -> list[str]:
        """The ids of all keys that rows may be encrypted with, the current one first."""
        others = sorted(c.id for c in self._ciphers.values() if c is not self.current)
        return [self.current.id, *others]

    def blind(self, key: bytes) -> bytes:
        """Return the keyed hash that replaces a topic in a row's key, if topics are encrypted."""
        return blake2b(key, key=self.topic_key, digest_size=24).digest() if self.topic_key else key

    def seal_topics(self, txn: WriteTxn) -> None:
        """Encrypt the existing rows that contain topics, and store the new topic key."""
        for space, at in TOPIC_SPACES.items():
            for key in [key for key, _ in txn.scan(space)]:
                value = txn.get(space, key) or b""
                if space in MESSAGE_SPACES:
                    value = self.decrypt(space, key, value)
                txn.delete(space, key)
                blinded = key[:at] + self.blind(key[at:])
                txn.put(space, blinded, self.encrypt(space, blinded, value))
        self.write_key(txn)

    def encrypt(self, space: Space, key: bytes, value: bytes) -> bytes:
        """Encrypt a value for the row with this key."""
        return self.current.encrypt(value, _bound(self._bound_id, space, key))

    def try_decrypt(self, space: Space, key: bytes, raw: bytes) -> bytes | None:
        """Decrypt a value. If that fails, log the row once and return None.

        Such a row counts as damaged, and a consumer that needs it gets a 410. Plaintext is accepted
        only from turning on encryption until the first ``rekey`` (``has_plain``). After that, a
        plaintext row also counts as damaged.
        """
        if self.has_plain and not is_encrypted(raw):
            return raw
        if (cipher := self._ciphers.get(number_in(raw))) is not None:
            value = cipher.try_decrypt(raw, _bound(self._bound_id, space, key))
            if value is not None:
                return value
        self._log(space, key)
        return None

    def decrypt(self, space: Space, key: bytes, raw: bytes) -> bytes:
        """Decrypt a value. If that fails, return zeros, which every reader finds damaged."""
        value = self.try_decrypt(space, key, raw)
        return bytes(max(0, len(raw) - OVERHEAD_BYTES)) if value is None else value

    def is_outdated(self, raw: bytes) -> bool:
        """Return whether a value is not encrypted with the current key."""
        return not is_encrypted(raw) or number_in(raw) != self.current.number

    def _log(self, space: Space, key: bytes) -> None:
        if (space, key) in self._logged:
            return
        if len(self._logged) < LOGGED_MAX:
            self._logged.add((space, key))
        security.error(
            "a row of kind %s cannot be decrypted (key %s): it was changed, or comes from "
            "another place",
            space.name.lower(),
            key.hex()[:80],
        )

    def write_key(self, txn: WriteTxn) -> None:
        """Put the row of the current key.

        txn: a transaction of the wrapped database.
        """
        key = _KEY_ROW + self.current.id.encode("ascii")
        row = self._bound_id + self.encrypt(
            Space.META, key, bytes((self.has_plain,)) + self.topic_key
        )
        txn.put(Space.META, key, with_crc(row, crc32(key)))

    def forget_others(self, txn: WriteTxn) -> DatabaseKeys:
        """Forget the other keys, since everything is encrypted with the current one."""
        for key, _ in key_rows(txn):
            txn.delete(Space.META, key)
        ciphers = {self.current.number: self.current}
        done = DatabaseKeys(
            self._bound_id, ciphers, self.current, has_plain=False, topic_key=self.topic_key
        )
        done.write_key(txn)
        return done


def _bound(bound_id: bytes, space: Space, key: bytes) -> bytes:
    """Return the associated data, which binds a value to its database, space and key."""
    return b"".join((bound_id, bytes((space,)), key))


# ---------------------------------------------------------------------------------- unlocking


def key_rows(txn: ReadTxn) -> list[tuple[bytes, bytes]]:
    """Return the META rows that describe the encryption keys."""
    return list(txn.scan(Space.META, _KEY_ROW, _KEY_ROWS_END))


def _id_in(key: bytes) -> str:
    return key[len(_KEY_ROW) :].decode("ascii", "replace")


def key_ids(txn: ReadTxn) -> list[str]:
    """Return the ids of the keys that rows may be encrypted with. Empty without encryption."""
    return [_id_in(key) for key, _ in key_rows(txn)]


def unlock(
    database: Database,
    keyring: Keyring | None,
    *,
    path: str,
    is_new: bool = False,
    is_readonly: bool = False,
    seal_topics: bool = False,
) -> DatabaseKeys | None:
    """Find the keys of a database. Return None if it is not encrypted, and no keys were given.

    If the current key is new to the database, new rows are encrypted with it from now on.

    path: the data directory, for errors.
    is_new: the database has no rows yet.
    is_readonly: the database must stay as it is.
    seal_topics: encrypt topics and filters from now on.

    Raises SealKeyMissing, SealKeyWrong, MetaDamaged; then nothing was changed.
    """
    rows = database.read(key_rows)
    if keyring is None and rows:
        reason = (
            "the store is encrypted; name its keys with seal_key_file or seal_key_env, or for a "
            "command with --key-file or --key-env"
        )
        raise SealKeyMissing(path, reason, _id_in(rows[0][0]))
    if keyring is None or (is_readonly and not rows):
        return None
    bound_id = rows[0][1][:_ID_BYTES] if rows else _id_of(database)
    ciphers: dict[int, Xaes] = {}
    has_plain = not (rows or is_new)
    topic_key = b""
    for key, raw in rows:
        cipher, state = _known(key, raw, keyring, path)
        ciphers[cipher.number] = cipher
        has_plain |= state[0] != 0
        topic_key = topic_key or state[1:]
    current = next((c for c in ciphers.values() if c.id == keyring.current.id), None)
    if current is None and is_readonly:
        current = ciphers[max(ciphers)]
    change = None
    if current is None:
        current = _new_cipher(keyring.current, max(ciphers, default=0) + 1)
        change = DatabaseKeys.write_key
        ciphers[current.number] = current
    if seal_topics and not (topic_key or is_readonly):
        topic_key, change = os.urandom(_TOPIC_KEY_BYTES), DatabaseKeys.seal_topics
    database_keys = DatabaseKeys(
        bound_id, ciphers, current, has_plain=has_plain, topic_key=topic_key
    )
    if change is not None:
        # a full disk must not stop the opening, because only an open store can delete
        database.write(partial(change, database_keys), frees=True)
    return database_keys


def _new_cipher(key: Key, number: int) -> Xaes:
    from storage.encryption.xaes import Xaes  # noqa: PLC0415 - large, and needed only with keys

    return Xaes(key, number)


def _id_of(database: Database) -> bytes:
    return bytes.fromhex(database.read(read_identity).db_id)


def _known(key: bytes, raw: bytes, keyring: Keyring, path: str) -> tuple[Xaes, bytes]:
    """Verify a key row against the keyring. Returns the cipher and the row's decrypted content.

    Raises SealKeyMissing, SealKeyWrong, MetaDamaged.
    """
    key_id = _id_in(key)
    if len(raw) <= _ID_BYTES + OVERHEAD_BYTES or not is_sound(raw, crc32(key)):
        raise MetaDamaged(f"the store's record of key {key_id!r} is damaged")
    known = keyring.get(key_id)
    if known is None:
        reason = (
            "data in the store is encrypted with this key: put the key back; after `rekey`, the "
            "key is no longer needed"
        )
        raise SealKeyMissing(path, reason, key_id)
    bound_id, encrypted = raw[:_ID_BYTES], raw[_ID_BYTES:-CRC_BYTES]
    cipher = _new_cipher(known, number_in(encrypted))
    content = cipher.try_decrypt(encrypted, _bound(bound_id, Space.META, key))
    if content is None:
        raise SealKeyWrong(path, "the store was encrypted with another key of this id", key_id)
    return cipher, content


# -------------------------------------------------------------------------------- the wrapper


class EncryptedTxn:
    """Wraps a backend's transaction, and encrypts and decrypts the rows that pass through."""

    __slots__ = ("_database_keys", "_txn", "blind")

    def __init__(self, txn: WriteTxn, database_keys: DatabaseKeys) -> None:
        self._txn = txn
        self.blind = database_keys.blind
        self._database_keys = database_keys

    def get(self, space: Space, key: bytes) -> bytes | None:
        value = self._txn.get(space, key)
        if value is None or space not in self._database_keys.spaces:
            return value
        return self._database_keys.decrypt(space, key, value)

    def put(self, space: Space, key: bytes, value: bytes) -> None:
        if space in self._database_keys.spaces:
            value = self._database_keys.encrypt(space, key, value)
        self._txn.put(space, key, value)

    def delete(self, space: Space, key: bytes) -> bool:
        return self._txn.delete(space, key)

    def scan(
        self, space: Space, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        rows = self._txn.scan(space, start, stop, reverse=reverse)
        database_keys = self._database_keys
        if space not in database_keys.spaces:
            return rows
        return ((key, database_keys.decrypt(space, key, value)) for key, value in rows)

    def is_in_order(self) -> bool:
        return self._txn.is_in_order()


class EncryptedDatabase:
    """Wraps a storage.rows.kv.Database, so that all its transactions encrypt and decrypt."""

    def __init__(self, database: Database, database_keys: DatabaseKeys) -> None:
        self._database = database
        self._database_keys = database_keys

    def write[T](self, work: Callable[[WriteTxn], T], *, frees: bool = False) -> T:
        return self._database.write(
            lambda txn: work(EncryptedTxn(txn, self._database_keys)), frees=frees
        )

    def read[T](self, work: Callable[[ReadTxn], T]) -> T:
        # EncryptedTxn expects a write transaction, but ``work`` calls only the read methods
        return self._database.read(lambda txn: work(EncryptedTxn(txn, self._database_keys)))  # type: ignore[arg-type]

    def is_log_pinned(self) -> bool:
        return self._database.is_log_pinned()

    def keep_free_pages(self, size: int) -> None:
        self._database.keep_free_pages(size)

    def reusable_bytes(self) -> int:
        return self._database.reusable_bytes()

    def sync(self) -> None:
        self._database.sync()

    def has_damaged_page(self) -> bool:
        return self._database.has_damaged_page()

    def scrub(self) -> None:
        self._database.scrub()

    def close(self) -> None:
        self._database.close()


def with_encryption(database: Database, database_keys: DatabaseKeys | None) -> Database:
    """Wrap a database for encryption, or return it unchanged if there are no keys."""
    return database if database_keys is None else EncryptedDatabase(database, database_keys)
