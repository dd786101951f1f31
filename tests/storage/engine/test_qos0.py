"""The store operations for queued QoS 0 messages."""


from storage.api import MoveCursors
from tests.storage.engine.test_fleet import db  # noqa: F401
from tests.storage.harness import NOW_MS, message

# ruff: noqa: F811 - the fixture is imported


async def test_a_moved_cursor_frees_the_backlog_of_a_session_that_was_idle(db):
    device = await db.subscriber(b"dev", b"t")
    await db.append(message(b"t", b"m", qos=0))
    for _ in range(3):  # compaction stops visiting a filter whose subscribers do not move
        await db.prune(before_ms=NOW_MS + 1)
    assert len(await db.history()) == 1
    assert await db.do(MoveCursors(1, {device.id: device.incarnation})) is True
    await db.prune(before_ms=NOW_MS + 1)
    assert await db.history() == []
