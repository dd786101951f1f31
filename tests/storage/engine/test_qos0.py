"""The store operations for queued QoS 0 messages.

``MoveCursors`` saves the cursors of many sessions at once. ``DropQos0`` deletes the oldest queued
QoS 0 messages.
"""

import pytest

from storage.api import Batch, DropQos0, MoveCursors
from tests.storage.engine.fleet import db  # noqa: F401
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


@pytest.mark.parametrize(("is_older", "dropped"), [(False, b"camera"), (True, b"sensor")])
async def test_a_standby_drops_the_same_messages_as_its_owner(db, is_older, dropped):
    for name in (b"camera", b"sensor"):
        await db.subscriber(name, name)
    readings = [message(b"sensor", b"21", qos=0)] * 50
    queued = await db.append(message(b"camera", bytes(50_000), qos=0), *readings)
    await db.prune(before_ms=NOW_MS + 1)
    drop = DropQos0(client_id=b"", messages=0, bytes=1)
    await db.commit(Batch([], [drop], NOW_MS, older_format=15 if is_older else 0))
    assert [entry.topic for entry in set(queued) - set(await db.history())] == [dropped]
