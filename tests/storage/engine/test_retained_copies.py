"""A large retained payload is stored and read once, however many sessions have it in flight."""

from unittest.mock import Mock

from storage.api import Acquire, Advance, Retain
from storage.engine.consumers import retained_copies
from storage.rows.kv import Space, WriteTxn
from tests.storage.engine.raw import Files
from tests.storage.harness import NOW_MS, A, message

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


async def test_sessions_that_resume_together_read_each_payload_once(files, monkeypatch):
    db = files.database()
    await db.open()
    payloads = [PAYLOAD + b"old"] * 3 + [PAYLOAD + b"new"] * 3
    for number, payload in enumerate(payloads):
        retained = message(b"r", payload)._replace(offset=7 + number // 3)
        if number % 3 == 0:
            await db.do(Retain(retained))
        consumer = (await db.acquire(b"%d" % number)).consumer
        await db.do(Advance(consumer.id, A, held=[(1, retained)]))
    decode = Mock(wraps=retained_copies.decode_message)
    monkeypatch.setattr(retained_copies, "decode_message", decode)
    resumed = await db.write(*(Acquire(b"%d" % number, A, b"", NOW_MS) for number in range(6)))
    assert [one.snapshot.copies[1].payload for one in resumed] == payloads
    assert sum(len(call.args[0]) > len(PAYLOAD) for call in decode.call_args_list) == 2
    await db.stop()
