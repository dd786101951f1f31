"""``find`` returns a queue's copy of a message of the history, in whatever state the copy is."""

import pytest

from storage.api.outbox import Drop, Failure, Reissue, State
from storage.outbox import reads
from tests.storage.harness import message
from tests.storage.outbox.harness import HOOK, Outbox


@pytest.fixture
def outbox(db, monkeypatch):
    monkeypatch.setattr(reads, "SEARCH_STEP", 2)
    return Outbox(db)


def at(offset):
    return message()._replace(offset=offset)


async def test_each_state_is_found_beyond_the_first_step_and_only_in_its_queue(db, outbox):
    for offset in range(1, 21):
        await outbox.enqueue(at(offset))
    claimed = (await outbox.claim(limit=15)).messages
    for one in claimed[:10]:
        await outbox.settle(one, Failure.NONE if one.offset <= 5 else Failure.REJECTED)
    await outbox.enqueue(at(21), queue=b"other")
    await outbox.claim(queue=b"other")
    found = [await db.store.outbox.find(HOOK, offset) for offset in range(1, 21)]
    states = State.DONE, State.DEAD, State.CLAIMED, State.WAITING
    assert [one.state for one in found] == [state for state in states for _ in range(5)]
    assert await db.store.outbox.find(HOOK, 21) is None
    assert await db.store.outbox.find(b"unknown", 1) is None


async def test_the_newest_remaining_copy_of_a_reissued_message_is_found(db, outbox):
    letter = await outbox.dead(body=at(7))
    reissued = await db.do(Reissue(letter.id, outbox.now_ms, b"operator"))
    assert (await db.store.outbox.find(HOOK, 7)).id == reissued.id
    await outbox.settle(await outbox.claim_one(), Failure.REJECTED)
    await db.do(Drop(reissued.id, outbox.now_ms, b"operator"))
    assert (await db.store.outbox.find(HOOK, 7)).state is State.REISSUED
