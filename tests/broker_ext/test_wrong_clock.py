"""A wrong or corrected wall clock expires nothing early, as on a gateway without an RTC."""

from contextlib import closing

import pytest

from broker_ext.admin.dates import with_dates
from broker_ext.admin.operations import OPERATIONS, Caller, Operations
from broker_ext.wire import Properties, Property, Puback
from storage.api import Entry
from storage.api.outbox import Failure
from storage.commit.queues import Producer, Worker
from storage.maintenance.files import database_file, open_database
from storage.maintenance.repair import repair
from storage.rows.kv import Space
from storage.system.timeline import Shift, Timeline
from tests.storage.harness import OnDisk
from tests.support.mqtt import running

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
EXPIRY = {"session_expiry_interval_s": 86_400}


async def queue_for_an_hour(broker):
    await broker.offline_session(b"valve", b"valve")
    backend = await broker.connect(b"backend", clean=True, version=5)
    an_hour = Properties(((Property.MESSAGE_EXPIRY_INTERVAL, 3600),))
    backend.publish(b"valve", b"close", properties=an_hour)
    await backend.next(Puback)


async def assert_still_queued(broker):
    await broker.core._expire()
    valve = await broker.connect(b"valve")
    assert valve.connack.session_present
    assert await valve.payloads(1) == [b"close"]


async def correct_clock(broker, ms):
    broker.clock.set_right(ms=ms)
    broker.core._follow_wall_clock()
    await broker.core.committer.drain()


async def ask(broker, name, body=b""):
    _, answer = await Operations(broker.core, OPERATIONS).answer(name, body, Caller("test", True))
    return answer["result"]


async def test_a_clock_correction_before_a_power_cut_expires_nothing(disk):
    async with running(disk, **EXPIRY) as broker:
        await correct_clock(broker, 3 * DAY_MS)
        await queue_for_an_hour(broker)
        await broker.crash()
        broker.clock.jump(ms=HOUR_MS // 2)
        await broker.start()
        await assert_still_queued(broker)


async def test_a_clock_correction_during_downtime_expires_nothing(disk):
    async with running(disk, **EXPIRY) as broker:
        await queue_for_an_hour(broker)
        await broker.crash()
        broker.clock.set_right(ms=3 * DAY_MS)
        await broker.start()
        await assert_still_queued(broker)


@pytest.mark.parametrize(
    ("ahead_ms", "options"), [(3000 * DAY_MS, {}), (3 * DAY_MS, {"max_downtime_s": 0})]
)
async def test_a_boot_with_a_clock_in_the_future_expires_nothing(disk, ahead_ms, options):
    async with running(disk, **EXPIRY, **options) as broker:
        await queue_for_an_hour(broker)
        await broker.stop()
        broker.clock.jump(ms=ahead_ms)
        await broker.start()
        await assert_still_queued(broker)


async def test_real_downtime_counts_towards_expiry_after_a_correction(disk):
    async with running(disk, **EXPIRY) as broker:
        await correct_clock(broker, 3 * DAY_MS)
        await queue_for_an_hour(broker)
        await broker.stop()
        broker.clock.jump(ms=2 * DAY_MS)
        await broker.start()
        assert not (await broker.connect(b"valve")).connack.session_present


async def test_idle_time_before_a_stop_counts_towards_expiry(disk):
    async with running(disk, **EXPIRY, max_downtime_s=0) as broker:
        await queue_for_an_hour(broker)
        broker.clock.advance(ms=DAY_MS + 1)
        await broker.stop()
        broker.clock.jump(ms=-DAY_MS)
        await broker.start()
        assert not (await broker.connect(b"valve")).connack.session_present


@pytest.mark.parametrize("row", [(Space.WILL, bytes(16)), (Space.META, b"timeline")])
async def test_a_correction_outlasts_damage_and_a_repair(tmp_path, row):
    data = tmp_path / "sqlite"
    async with running(OnDisk("sqlite", tmp_path), **EXPIRY) as broker:
        await correct_clock(broker, 3 * DAY_MS)
        await queue_for_an_hour(broker)
        await broker.stop()
        with closing(open_database(database_file(data, "sqlite"), "sqlite")) as database:
            database.write(lambda txn: txn.put(*row, b"damaged"))
        repair(data, keep_in=data / "damaged")
        broker.clock.jump(ms=0)
        await broker.start()
        await assert_still_queued(broker)


@pytest.mark.parametrize("step_ms", [3 * DAY_MS, -300 * DAY_MS])
async def test_shown_times_follow_the_corrected_clock(broker, step_ms):
    await queue_for_an_hour(broker)
    broker.clock.advance(ms=5000)
    await correct_clock(broker, step_ms)
    then_ms = broker.clock.wall_ms() - 5000
    assert {event["at_ms"] for event in (await ask(broker, "events"))["events"]} == {then_ms}
    trail = await ask(broker, "trace", b'{"topic": "valve", "at_ms": %d}' % then_ms)
    assert trail["message"]["stored_ms"] == then_ms
    assert trail["message"]["expires_ms"] == then_ms + HOUR_MS


def test_only_timestamps_are_shifted_by_a_clock_correction():
    time_ms, timeline = 1 << 41, Timeline(shifts=(Shift(0, 5000),))
    result = {"rows": [{"at_ms": [time_ms], "oldest_ms": 7000, "due_ms": 0, "bytes": time_ms}]}
    (row,) = with_dates(result, timeline)["rows"]
    assert row == {"at_ms": [time_ms + 5000], "oldest_ms": 7000, "due_ms": 0, "bytes": time_ms}


async def test_outbox_due_times_follow_the_corrected_wall_clock(broker):
    await correct_clock(broker, 3 * DAY_MS)
    committer, clock = broker.core.committer, broker.clock
    worker = Worker(committer, b"mail")

    async def comes_in_a_minute():
        assert not (await worker.claim()).messages
        clock.advance(ms=60_000)
        (message,) = (await worker.claim()).messages
        return message

    mail = Entry(0, b"mail", b"hello", 1)
    await Producer(committer, b"mail").enqueue(mail, not_before_ms=clock.wall_ms() + 60_000)
    message = await comes_in_a_minute()
    await worker.failed(message, Failure.THROTTLED, retry_at_ms=clock.wall_ms() + 60_000)
    await comes_in_a_minute()
