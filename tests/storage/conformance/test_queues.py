"""``Producer`` and ``Worker``, the asynchronous interface of an outbox queue.

A worker claims messages for a limited time, the lease, and reports each message as done or failed.
``Handles`` creates producers and workers without a broker. Its ``reap`` requeues messages whose
lease has run out.
"""

import asyncio
import logging
from collections.abc import AsyncIterator

import pytest

from storage.api.errors import ReissueRefused
from storage.api.outbox import (
    Failure,
    State,
)
from tests.storage.harness import NOW_MS, Database, message
from tests.storage.outbox.harness import Handles
from tests.support.clock import ManualClock


@pytest.fixture
def clock() -> ManualClock:
    """A clock that starts at the time when the database was opened."""
    return ManualClock(NOW_MS)


@pytest.fixture
async def handles(db: Database, clock: ManualClock) -> AsyncIterator[Handles]:
    """Handles over one store."""
    made = Handles(db.store, clock)
    yield made
    await made.drain()
    made.close()


async def test_producer_and_worker_take_a_message_from_enqueue_to_reissue(
    handles: Handles, clock: ManualClock
) -> None:
    producer, worker = handles.producer(b"hook"), handles.worker(b"hook")
    ids = [(await producer.enqueue(message(payload=b"%d" % n))).id for n in range(3)]
    first, second, third = (await worker.claim()).messages
    assert [first.id, second.id, third.id] == ids
    assert await worker.done(first)
    assert await worker.failed(second, Failure.REJECTED) is State.DEAD
    assert await worker.extend(third)
    assert await worker.failed(third, Failure.THROTTLED, retry_at_ms=NOW_MS + 7) is State.WAITING
    (counts,) = await handles.outbox.backlog()
    assert (counts.waiting, counts.done, counts.dead, counts.oldest_due_ms) == (
        1,
        1,
        1,
        NOW_MS + 7,
    )
    (letter,) = await handles.outbox.dead_letters(b"hook")
    fresh = await handles.reissue(letter.id)
    with pytest.raises(ReissueRefused):
        await handles.reissue(letter.id)
    clock.advance(ms=10)
    assert [one.id for one in (await worker.claim()).messages] == [fresh.id, third.id]
    clock.advance(ms=worker.lease_ms)
    assert (await handles.reap()).waiting == (third.id, fresh.id)
    assert [record.actor for record in await handles.outbox.audit()] == [b"ann"]


async def test_a_late_report_is_counted_and_logged_and_the_worker_goes_on(
    handles: Handles, clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    producer, worker = handles.producer(b"hook"), handles.worker(b"hook")
    for _ in range(2):
        await producer.enqueue(message())
    lost, kept = (await worker.claim()).messages
    clock.advance(ms=worker.lease_ms - 1)
    assert await worker.extend(kept)
    clock.advance(ms=1)
    with caplog.at_level(logging.WARNING, "amqtt_durable.outbox"):
        assert not await worker.done(lost)
        assert await worker.failed(lost, Failure.UNAVAILABLE) is None
        assert not await worker.extend(lost)
        assert not await worker.release(lost)
        assert await worker.done(kept)
    assert worker.refused == 4
    told = f"message {lost.id}: claim 1 is no longer held (lapsed)"
    assert [told in record.getMessage() for record in caplog.records] == [True] * 4


@pytest.mark.parametrize("turns", range(6))
async def test_a_claim_whose_caller_is_cancelled_is_given_back(
    handles: Handles, turns: int
) -> None:
    producer, worker = handles.producer(b"hook"), handles.worker(b"hook")
    sent = await producer.enqueue(message())
    claiming = asyncio.ensure_future(worker.claim())
    for _ in range(turns):
        await asyncio.sleep(0)
    claiming.cancel()
    result = await asyncio.gather(claiming, return_exceptions=True)
    if isinstance(result[0], BaseException):
        await handles.drain()
        await asyncio.sleep(0)  # the release is submitted
        (again,) = (await worker.claim()).messages
        assert (again.id, again.attempts) == (sent.id, 0)
