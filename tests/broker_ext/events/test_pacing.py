"""Receipts for deleted messages are published only as fast as their subscribers read them.

Otherwise the receipts of one large backlog would exceed the backend's own limits. Receipts that the
broker cannot keep are replaced by a ``gap`` event.

The broker fills at most half of a reader's ``max_held_messages`` with such receipts. ``listen``
subscribes a backend to events. ``send`` publishes one command for each given id. ``heard`` returns
the backend's new events. ``receipts`` returns new receipts as (subscriber, command id, outcome).
``compact`` advances the clock by some seconds, and runs compaction and limits.
"""

import json

import pytest

from broker_ext.events import publisher, receipt_pages, report_cache, reports
from broker_ext.retention import compaction
from broker_ext.sessions import subscriber
from broker_ext.wire import Publish
from storage.api.reports import DROPPED_PREFIX, REPORTS
from tests.broker_ext.events.backend import OPTIONS, heard, listen, receipts, send, settled
from tests.broker_ext.events.receipts import compact, numbers
from tests.support.mqtt import running

pytestmark = pytest.mark.thorough

RECEIPTS = {"receipts": ("cmd/#",)}


@pytest.fixture(autouse=True)
def _short_timeouts(monkeypatch):
    monkeypatch.setattr(reports, "STALL_S", 0.01)
    monkeypatch.setattr(reports, "QUOTA_RETRY_S", 0.01)


async def read(client, count):
    return [json.loads(payload) for payload in await client.payloads(count)]


@pytest.mark.parametrize("end", ["reset", "in flight", "expired"])
async def test_a_burst_of_receipts_does_not_reset_the_backend(files, end):
    async with running(files, **RECEIPTS, max_held_messages=20) as broker:
        await listen(broker)
        device = await broker.subscriber(b"dev", b"cmd/dev")
        if end != "in flight":
            await device.cut()
        await send(broker, b"cmd/dev", *numbers(45), expiry=5 if end == "expired" else None)
        if end == "in flight":
            await device.cut()
            await broker.core.forget(b"dev")
        await compact(broker, 6)
        await settled(broker)
        await broker.crash_and_restart()
        await settled(broker)
        await compact(broker, 60)
        assert (await broker.store.backlog(b"backend")).messages == 10
        backend = await broker.connect(b"backend")
        assert backend.connack.session_present
        events = await read(backend, 45)
        assert len({event["correlation_data"] for event in events}) == 45
        await settled(broker)
        await backend.quiet()


@pytest.mark.parametrize("has_memory", [True, False])
async def test_expiry_reports_are_read_from_the_store_only_if_not_cached(
    files, monkeypatch, has_memory
):
    monkeypatch.setattr(receipt_pages, "PAGE", 2)
    monkeypatch.setattr(
        report_cache, "BYTES_MAX", 2000 * has_memory
    )  # less than all rounds together
    async with running(files, **RECEIPTS) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", b"cmd/dev")
        backend = await broker.connect(b"backend")
        reads, read_report = [], REPORTS.read
        monkeypatch.setattr(REPORTS, "read", lambda *args: reads.append(1) or read_report(*args))
        for _ in range(8):
            await send(broker, b"cmd/dev", *numbers(5), expiry=5)
            await compact(broker, 6)
            assert len({event["correlation_data"] for event in await read(backend, 5)}) == 5
        await settled(broker)
        await backend.quiet()
        assert bool(reads) != has_memory


async def test_a_message_expires_behind_the_backlog_of_a_returning_fleet(files, monkeypatch):
    monkeypatch.setattr(compaction, "RETURNING_MIN", 1)
    monkeypatch.setattr(subscriber, "AHEAD_MIN", 1)
    async with running(files, **RECEIPTS, max_inflight=2) as broker:
        await listen(broker)
        await broker.offline_session(b"slow", b"news")
        await broker.offline_session(b"dev", b"cmd/dev")
        await send(broker, b"news", *numbers(20))
        await send(broker, b"cmd/dev", b"1", expiry=5)
        slow = await broker.connect(b"slow")
        await slow.publishes(2, ack=False)
        await compact(broker, 6)
        assert await receipts(broker) == [("dev", b"1", "expired")]


@pytest.mark.parametrize("waits_s", [0, 6])
async def test_a_deleted_backlog_that_awaits_receipts_keeps_no_later_message(files, waits_s):
    async with running(files, **RECEIPTS, max_held_messages=20) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", b"cmd/all", b"+/all")
        await send(broker, b"cmd/all", *numbers(15))
        await broker.core.forget(b"dev")
        await broker.offline_session(b"other", b"+/all")
        await send(broker, b"news/all", *numbers(12))
        await compact(broker, waits_s)
        other = await broker.connect(b"other")
        await other.payloads(12)
        await other.quiet()
        await broker.restart()
        await settled(broker)
        await compact(broker, 6)
        # 10 receipts, and 5 commands that await their receipts
        assert (await broker.store.log()).messages == 10 + 5
        assert await broker.store.check() == []
        events = await read(await broker.connect(b"backend"), 15)
        assert len({event["correlation_data"] for event in events}) == 15


async def test_an_abandoned_reader_does_not_keep_receipts_from_another(files):
    async with running(files, **RECEIPTS, max_held_messages=20) as broker:
        await broker.offline_session(b"abandoned", b"$events/#")
        backend = await broker.subscriber(b"backend", b"$events/#")
        await broker.offline_session(b"dev", b"cmd/dev")
        await send(broker, b"cmd/dev", *numbers(15))
        await broker.core.forget(b"dev")
        await read(backend, 10)
        await broker.turns(lambda: broker.core.event_service.reports.quota.__self__._full)
        await backend.quiet()
        broker.clock.advance(ms=61_000)
        await read(backend, 5)


@pytest.mark.parametrize("lead", [0, 2], ids=["full at once", "full in turn"])
async def test_offline_readers_share_one_deadline(files, lead):
    async with running(files, **RECEIPTS, max_held_messages=20) as broker:
        for name in numbers(3):
            await broker.offline_session(name, b"$events/#", b"news")
            await send(broker, b"news", *numbers(lead))
        backend = await broker.subscriber(b"backend", b"$events/#")
        await broker.offline_session(b"dev", b"cmd/dev")
        await send(broker, b"cmd/dev", *numbers(13))
        await broker.core.forget(b"dev")
        await read(backend, 10 - 3 * lead)
        await settled(broker)
        await backend.quiet()
        broker.clock.advance(ms=61_000)
        await read(backend, 3 + 3 * lead)


async def test_a_reader_that_has_just_left_is_waited_for_beside_an_abandoned_reader(files):
    async with running(files, **RECEIPTS, max_held_messages=20) as broker:
        await broker.offline_session(b"abandoned", b"$events/#")
        backend = await broker.subscriber(b"backend", b"$events/#")
        await broker.offline_session(b"dev", b"cmd/dev")
        await send(broker, b"cmd/dev", *numbers(15))
        await broker.core.forget(b"dev")
        await read(backend, 10)
        await settled(broker)
        broker.clock.advance(ms=50_000)
        await broker.offline_session(b"restarting", b"$events/#", b"news")
        await send(broker, b"news", *numbers(8))
        broker.clock.advance(ms=11_000)
        await read(backend, 2)
        await settled(broker)
        await backend.quiet()
        await (await broker.connect(b"restarting")).publishes(8 + 5)


async def test_empty_backlogs_do_not_queue_in_front_of_receipts(files, monkeypatch):
    monkeypatch.setattr(reports, "DUE_MAX", 3)
    async with running(files, **RECEIPTS, max_held_messages=20) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", b"cmd/dev")
        await send(broker, b"cmd/dev", *numbers(15))
        await broker.core.forget(b"dev")  # five receipts have to wait
        caller = await broker.connect(b"caller")
        for _ in range(5):
            await caller.subscribe(b"cmd/answer")
            await caller.unsubscribe(b"cmd/answer")
        await settled(broker)
        dropped = [one.dropped for one in await broker.store.consumers() if one.dropped]
        assert [one.subscriber for one in dropped] == [b"dev"]
        events = await read(await broker.connect(b"backend"), 15)
        assert {event["reason"] for event in events} == {"session_reset"}


async def test_a_backlog_whose_receipts_do_not_fit_the_history_has_one_gap(files):
    async with running(files, **RECEIPTS, max_messages=80) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", b"cmd/dev")
        await broker.offline_session(b"bystander", b"other")
        await send(broker, b"other", b"kept")
        await send(broker, b"cmd/dev", *numbers(80))
        await compact(broker, 1)
        assert (await broker.store.log()).messages == 12
        *dropped, gap = await heard(broker)
        assert [event["id"] for event in dropped] == numbers(10)
        assert (gap["client_id"], gap["reason"], gap["messages"]) == ("dev", "max_messages", 70)
        assert await (await broker.connect(b"bystander")).payloads(1) == [b"kept"]


async def test_too_many_reports_that_wait_have_one_gap(files, monkeypatch):
    monkeypatch.setattr(reports, "DUE_MAX", 2)
    monkeypatch.setattr(reports, "NAMED_MAX", 2)
    async with running(files, **RECEIPTS, max_held_messages=8) as broker:
        await listen(broker)
        for name in numbers(3):
            await broker.offline_session(name, b"cmd/all")
        await send(broker, b"cmd/all", *numbers(5))
        for name in numbers(3):
            await broker.core.forget(name)
        await broker.turns(lambda: not broker.core.event_service.reports.has_backlogs)
        *dropped, gap = await heard(broker)
        assert (len(dropped), gap["client_id"], gap["reason"]) == (4, None, "readers-behind")
        assert not any(
            c.client_id.startswith(DROPPED_PREFIX) for c in await broker.store.consumers()
        )


@pytest.mark.parametrize("restarts", [False, True])
async def test_connection_events_catch_up_after_a_disk_full_gap(files, monkeypatch, restarts):
    monkeypatch.setattr(publisher, "NEARLY_FULL_BYTES_MAX", 100)
    async with running(files, **OPTIONS) as broker:
        await listen(broker)
        leaves = await broker.connect(b"leaves")
        await heard(broker)
        with monkeypatch.context() as patch:
            patch.setattr(broker.core.committer, "note_space", lambda **_: None)
            broker.core.committer.is_nearly_full = True
            await broker.connect(b"before")
            await (await broker.connect(b"passes")).cut()
            await leaves.disconnect()
            await leaves.gone()
            await broker.connect(b"comes")
            await settled(broker)
            if restarts:
                await broker.restart()
        broker.core.committer.note_space(is_nearly_full=False)
        events = await heard(broker)
        assert [(e["event"], e["client_id"], e.get("reason"), e.get("ended")) for e in events] == [
            ("connected", "before", None, None),
            ("gap", None, "disk-full", False),
            ("disconnected", "leaves", "disconnect", None),
            ("disconnected", "before", "shutdown", None)
            if restarts
            else ("connected", "comes", None, None),
            ("gap", None, "disk-full", True),
        ]


async def test_events_that_wait_for_a_stalled_store_are_bounded(files):
    async with running(files, **RECEIPTS) as broker:
        await listen(broker)
        device = await broker.subscriber(b"dev", b"cmd/dev", clean=True)
        await settled(broker)
        broker.core.committer.bytes_max = 500
        gate = broker.store.hang_submit()
        for _ in range(50):
            broker.core.router.publish(b"cmd/dev", b"", 1)
            await device.publishes(1)
        await gate.reached.wait()
        await device.quiet()
        gate.release()
        await settled(broker)
        broker.core.router.publish(b"cmd/dev", b"", 1)
        await device.next(Publish)
        await device.cut()
        *delivered, begin, end, last = await heard(broker)
        assert len(delivered) < 10
        assert (begin["reason"], begin["ended"], end["ended"]) == ("store-stalled", False, True)
        assert last["reason"] == "session_ended"
