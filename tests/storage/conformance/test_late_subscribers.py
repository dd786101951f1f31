"""A new consumer that starts at an old offset causes no loss for a filter's other subscribers.

``latest`` creates a message under ``keep: latest``, which the next message on its topic supersedes.
A session does not need superseded messages, so compaction deletes them. But a sink needs every
message. A snapshot's ``loss`` names a deleted message that the consumer needed.
"""

from storage.api import SINK_PREFIX
from tests.storage.conformance.steps import compact, latest, offline_session, offsets
from tests.storage.harness import message


async def test_a_superseded_message_is_a_loss_only_to_a_sink_that_starts_before_it(db):
    await db.append(message(b"t/other"))
    await offline_session(db, b"dev", b"t/#")
    await db.append_each(latest(b"t/1"), latest(b"t/1"))
    await compact(db)
    assert await offsets(db) == [3]
    sink = await db.subscriber(SINK_PREFIX + b"hook", b"t/#", from_offset=0)
    await db.move(sink, 0)  # the cursor is now before the deleted message at offset 2
    assert (await db.snapshot(SINK_PREFIX + b"hook")).loss is not None
    assert (await db.snapshot(b"dev")).loss is None
