"""Re-encrypts everything that is stored with the current key, a step at a time.

A step is one transaction in the writer's thread. It looks at up to STEP_BYTES of rows, in the order
of spaces and keys, and rewrites those that are not encrypted with the current key. So traffic
continues between the steps. Rows that are written meanwhile have the current key already, so one
pass is enough. The last step forgets the other keys: the database opens without them.

After a crash the next pass starts over, and has to write only what is left. A row that cannot be
decrypted is damaged with any key: it is counted, and stays as it is.
"""

from typing import Final, NamedTuple

from storage.encryption.database import DatabaseKeys
from storage.rows.kv import Database, Space, WriteTxn
from storage.rows.meta import read_counters

STEP_BYTES: Final = 1 << 20
STEP_ROWS: Final = 500
"""The limits of one step, which delays a concurrent commit by a few milliseconds."""


class RekeyStep(NamedTuple):
    """The result of one step.

    looked_at: how many rows the step has read.
    written: how many rows it has re-encrypted.
    unreadable: how many rows it could not decrypt.
    key_ids: the keys that are needed now, the current one first.
    is_done: this was the last step.
    space: the kind of rows that the step has reached.
    through: about how far the pass is through that space, from 0 to 1.
    """

    looked_at: int
    written: int
    unreadable: int
    key_ids: list[str]
    is_done: bool
    space: str = ""
    through: float = 1.0


def reencrypt(database: Database, database_keys: DatabaseKeys) -> tuple[RekeyStep, DatabaseKeys]:
    """Re-encrypt the next rows. Returns the step's result, and the keys that are valid from now on.

    database: the wrapped database.
    """
    order = sorted(database_keys.spaces)
    space, last = database_keys.rekeyed or (order[0], b"")

    def work(txn: WriteTxn) -> tuple[list[bytes], int, int, DatabaseKeys | None]:
        keys: list[bytes] = []
        size = unreadable = 0
        old: list[tuple[bytes, bytes]] = []
        for key, raw in txn.scan(space, last + b"\x00"):
            if len(keys) == STEP_ROWS or size > STEP_BYTES:
                break
            keys.append(key)
            size += len(raw)
            if database_keys.is_outdated(raw):
                old.append((key, raw))
        for key, raw in old:
            value = database_keys.try_decrypt(space, key, raw)
            if value is None:
                unreadable += 1
            else:
                txn.put(space, key, database_keys.encrypt(space, key, value))
        done = None if keys or space is not order[-1] else database_keys.forget_others(txn)
        return keys, len(old) - unreadable, unreadable, done

    keys, written, unreadable, done = database.write(work)
    if keys:
        database_keys.rekeyed = space, keys[-1]
    elif done is None:
        database_keys.rekeyed = order[order.index(space) + 1], b""
    now = done or database_keys
    through = _through(database, space, keys[-1]) if keys else 1.0
    return RekeyStep(
        len(keys), written, unreadable, now.key_ids, done is not None, space.name.lower(), through
    ), now


def _through(database: Database, space: Space, key: bytes) -> float:
    # only the history's keys show progress, and the history is most of the data
    if space is not Space.HISTORY:
        return 0.5
    counters = database.read(read_counters)
    return max(int.from_bytes(key, "big") - counters.floor, 0) / max(
        counters.head - counters.floor, 1
    )
