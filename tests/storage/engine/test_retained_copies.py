"""Payloads of retained messages that are in flight to many."""

from __future__ import annotations

from storage.api import Advance, Retain
from storage.rows.kv import Space, WriteTxn
from tests.storage.engine.raw import Files
from tests.storage.harness import A, message

PAYLOAD = bytes(100_000)


def held_bytes(txn: WriteTxn) -> int:
    return sum(len(raw) for space in (Space.HELD, Space.LENT) for _, raw in txn.scan(space))


async def test_a_large_payload_is_not_copied_for_each_subscriber(files: Files) -> None:
    db = files.database()
    await db.open()
    retained = message(b"r", PAYLOAD)._replace(offset=7)
    await db.do(Retain(retained))
    for number in range(50):
        consumer = (await db.acquire(b"%d" % number)).consumer
        await db.do(Advance(consumer.id, A, held=[(1, retained)]))
    await db.stop()
    assert files.alter(held_bytes) < len(PAYLOAD) // 10
    db = files.database()
    await db.open()
    await db.do(Retain(message(b"r", b"new")._replace(offset=8)))
    assert (await db.snapshot(b"7")).copies == {1: retained._replace(offset=0)}
    await db.stop()
    assert files.alter(held_bytes) < 2 * len(PAYLOAD)
