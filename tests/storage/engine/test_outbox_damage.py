"""A damaged outbox message is reported, and does not block other messages."""

from typing import Any

import pytest

from storage.api.errors import MessageDamaged
from storage.api.outbox import (
    ClaimNext,
    Credential,
    Enqueue,
    Failure,
    Reap,
    Settle,
    State,
)
from storage.rows.kv import U64, Space
from tests.storage.engine.raw import Files
from tests.storage.harness import NOW_MS, Database, message
from tests.storage.outbox.harness import HOOK, Outbox


async def damaged(files: Files, space: Space, message_id: int, **claim: Any) -> Database:
    """Open a store with three outbox messages, one of which is damaged."""
    db = files.database()
    await db.open()
    await Outbox(db).some(3, body=message(expires_ms=NOW_MS + 1000))
    if claim:
        await db.do(ClaimNext(HOOK, NOW_MS, NOW_MS + 1, limit=3))
    await db.store.close()
    files.flip(space, U64.pack(message_id), -2)
    db = files.database()
    await db.open()
    return db


async def test_a_body_that_cannot_be_read_is_a_dead_letter_at_once(files: Files) -> None:
    db = await damaged(files, Space.OUTBOX_BODY, 1)
    claimed = await Outbox(db).claim()
    assert ([one.id for one in claimed.messages], claimed.unreadable) == ([2, 3], (1,))
    (dead,) = await db.store.outbox.dead_letters(HOOK)
    assert (dead.id, dead.state, dead.failure) == (1, State.DEAD, Failure.UNREADABLE)
    assert (dead.message, dead.attempts) == (None, 0)
    with pytest.raises(MessageDamaged):
        await db.store.outbox.show(1)
    await db.store.close()


async def test_a_damaged_row_is_skipped_by_claims_and_reported_by_check(files: Files) -> None:
    db = await damaged(files, Space.OUTBOX, 1)
    claimed = await Outbox(db).claim()
    assert [one.id for one in claimed.messages] == [2, 3]
    assert "message 1 of the outbox is damaged" in await db.store.check()
    with pytest.raises(MessageDamaged):
        await db.store.outbox.show(1)
    await db.store.close()


async def test_reap_skips_a_damaged_row(files: Files) -> None:
    db = await damaged(files, Space.OUTBOX, 2, is_claimed=True)
    credential = Credential(2, 1)
    settle = Settle(credential, NOW_MS)  # type: ignore[arg-type]
    assert await db.do(settle) == MessageDamaged(2)
    assert (await db.do(Reap(NOW_MS + 1, 10))).waiting == (1, 3)
    await db.store.close()


async def test_the_key_of_a_damaged_message_can_be_reused(files: Files) -> None:
    db = files.database()
    await db.open()
    first = await Outbox(db).enqueue(key=b"k", supersede_key=b"s")
    await db.store.close()
    files.flip(Space.OUTBOX, U64.pack(first.id), -2)
    db = files.database()
    await db.open()
    again = await db.do(Enqueue(HOOK, message(), NOW_MS, key=b"k", supersede_key=b"s"))
    assert (again.id, again.is_new) == (2, True)
    assert (await Outbox(db).enqueue(key=b"k")).id == 2
    await db.store.close()
