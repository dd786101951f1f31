"""Each message ("job") of a shared subscription has one receipt, whichever member received it.

``in_flight`` in a receipt means that a member may have received the dropped job. ``send`` publishes
one command for each given id. ``heard`` returns the backend's new events. ``receipts`` returns new
receipts as (subscriber, command id, outcome).
"""

import pytest

from broker_ext.admin.trace import trace
from broker_ext.wire import Puback, Publish
from tests.broker_ext.events.backend import heard, receipts, send, settled
from tests.broker_ext.events.receipts import ONE_AT_A_TIME, broker  # noqa: F401 - a fixture

# ruff: noqa: F811
GROUP = b"$share/g/cmd/jobs"


async def drops(broker):
    events = await heard(broker, "delivered", "dropped", "gap")
    return [(e["client_id"], e.get("id"), e.get("reason"), e.get("in_flight")) for e in events]


@pytest.mark.parametrize("then", ["acknowledges", "is deleted"])
async def test_jobs_from_memory_have_receipts_from_a_persistent_member(broker, then):
    first = await broker.subscriber(b"one", GROUP, clean=True, version=5, properties=ONE_AT_A_TIME)
    await send(broker, b"cmd/jobs", b"1", b"2")
    await first.next(Publish)
    second = await broker.connect(b"two")
    second.send_subscribe(GROUP)
    await broker.turns(lambda: broker.session(b"two").subscriber.window.sent)
    await settled(broker)
    await broker.crash_and_restart()
    (gap,) = [event for event in await heard(broker) if event["event"] == "gap"]
    assert "one" in gap["clients"]
    if then == "acknowledges":
        second = await broker.connect(b"two")
        await second.publishes(1)
        await second.quiet()
        assert await receipts(broker) == [("two", b"2", "delivered")]
    else:
        await broker.core.forget(b"two")
        assert await drops(broker) == [("two", b"2", "session_reset", True)]


@pytest.mark.parametrize("is_stored", [False, True])
async def test_a_job_sent_with_qos0_has_a_no_subscriber_receipt(broker, is_stored):
    if is_stored:
        await broker.offline_session(b"offline", GROUP)
    worker = await broker.subscriber(b"worker", (GROUP, 0), clean=True)
    await send(broker, b"cmd/jobs", b"1")
    assert (await worker.next(Publish)).qos == 0
    assert await drops(broker) == [("worker" if is_stored else None, b"1", "no_subscriber", True)]


async def test_the_receipt_names_no_client_once_all_members_have_qos0(broker):
    other = await broker.subscriber(b"other", GROUP, clean=True)
    await broker.subscriber(b"worker", (GROUP, 0), clean=True)
    await send(broker, b"cmd/jobs", b"1")
    await other.disconnect()
    await send(broker, b"cmd/jobs", b"2")
    assert [name for name, *_ in await drops(broker)] == ["worker", None]


@pytest.mark.thorough
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("end", ["expired", "session_ended"])
async def test_the_receipt_of_a_job_that_was_sent_to_a_worker_says_in_flight(broker, end, restarts):
    await broker.offline_session(b"offline", GROUP)
    worker = await broker.subscriber(b"worker", GROUP, clean=True)
    await send(broker, b"cmd/jobs", b"1", expiry=5)
    await worker.next(Publish)
    await worker.cut()
    if restarts:
        await broker.restart()
    if end == "expired":
        broker.clock.advance(ms=6000)
        broker.core.groups.checkpoint()
    else:
        await broker.core.forget(b"offline")
    assert await drops(broker) == [(GROUP.decode(), b"1", end, True)]


async def test_a_restart_drops_an_unstored_job_with_a_session_ended_receipt(broker):
    worker = await broker.subscriber(b"worker", GROUP, clean=True)
    await send(broker, b"cmd/jobs", b"1")
    await worker.next(Publish)
    await broker.offline_session(b"offline", GROUP)
    await broker.restart()
    assert await drops(broker) == [(GROUP.decode(), b"1", "session_ended", True)]


async def test_trace_knows_a_job_that_a_member_has_rejected(broker):
    worker = await broker.subscriber(b"worker", GROUP, version=5)
    await send(broker, b"cmd/jobs", b"1")
    worker.send(Puback((await worker.next(Publish)).packet_id, 0x80))
    await worker.quiet()
    await settled(broker)
    assert (await trace(broker.core, topic="cmd/jobs"))["counts"] == {"lost": 1}
