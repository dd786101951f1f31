"""A worker can ask that a dead letter keeps no payload."""

from storage.api.outbox import ClaimNext, Enqueue, Failure, Settle, State
from tests.storage.harness import NOW_MS, message


async def test_the_body_is_erased_by_the_last_attempt_only(files):
    db = files.database()
    await db.open()
    await db.do(Enqueue(b"mail", message(payload=b"private"), NOW_MS, attempts_max=2))
    for state in (State.WAITING, State.DEAD):
        (one,) = (await db.do(ClaimNext(b"mail", NOW_MS, NOW_MS + 1))).messages
        assert one.message.payload == b"private"
        op = Settle(one.credential, NOW_MS, Failure.THROTTLED, said=b"later", erase=True)
        assert await db.do(op) is state
    (letter,) = await db.store.outbox.dead_letters(b"mail")
    assert letter.message is None
    await db.stop()
