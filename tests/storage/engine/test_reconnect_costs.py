"""A reconnect accesses few rows, and the record that the writer caches for it is never stale."""

from collections import Counter

import pytest

from storage.api import Advance, Assign, Detach, Subscribe, Subscription
from storage.api.errors import Fenced
from storage.engine import batch
from storage.rows.kv import Space
from tests.storage.engine.raw import Files
from tests.storage.harness import NOW_MS, A, B, C


class CountingTxn:
    """A WriteTxn that counts the uses of each space."""

    def __init__(self, txn, uses) -> None:
        self._txn, self._uses = txn, uses

    def __getattr__(self, name):
        def use(space, *args, **options):
            self._uses[space] += 1
            return getattr(self._txn, name)(space, *args, **options)

        return use


async def store_with_offline_session(files: Files):
    db = files.database()
    await db.open()
    consumer = await db.subscriber(b"dev", b"cmd")
    await db.do(Detach(consumer.id, A, NOW_MS))
    return db, consumer.id


async def test_a_reconnect_reads_its_rows_once_and_skips_empty_key_spaces(
    files: Files, monkeypatch
) -> None:
    db, number = await store_with_offline_session(files)
    uses, outcomes = Counter(), batch._outcomes
    monkeypatch.setattr(
        batch, "_outcomes", lambda txn, *rest: outcomes(CountingTxn(txn, uses), *rest)
    )
    await db.acquire(b"dev", B)
    await db.do(Detach(number, B, NOW_MS))
    assert uses == {Space.CLIENT: 1, Space.CONSUMER: 3, Space.SUBSCRIPTION: 1, Space.POSITION: 2}
    await db.stop()


@pytest.mark.promise("P3")
async def test_a_detach_keeps_what_has_changed_since_the_acquire(files: Files) -> None:
    db, number = await store_with_offline_session(files)
    await db.acquire(b"dev", C)
    await db.do(Subscribe(number, C, (Subscription(b"more", 1, 0),)))
    await db.do(Detach(number, C, NOW_MS))
    await db.acquire(b"dev", A)
    await db.do(Assign(b"dev", b"user"))
    await db.do(Advance(number, A, received=(7,)))
    await db.do(Detach(number, A, NOW_MS))
    assert (await db.snapshot()).consumer.user == b"user"
    assert (await db.acquire(b"dev", B, user=b"user")).inbound == {7}
    assert isinstance(await db.do(Detach(number, A, NOW_MS)), Fenced)
    await db.stop()
