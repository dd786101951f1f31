"""Ending ``history_filters`` on a full disk hides no gap, and does not make publishers wait."""

import pytest

from broker_ext.config.settings import Settings
from broker_ext.history import subscription
from broker_ext.wire import Puback
from storage.api import HISTORY_CLIENT_ID
from storage.api.errors import ResumeHistoryUnavailable, StoreFull
from tests.resume.steps import backend  # noqa: F401
from tests.support.mqtt import running
from tests.support.waiting import until

# ruff: noqa: F811 - the fixture is imported

FOLLOWERS = {"history_filters": ("sensors/#",), "retain_for_s": 3600.0}


async def fill_disk_without_options(broker):
    """Restart without options, and let a commit fail for lack of space. Returns a publisher."""
    await broker.stop()
    broker.settings = Settings()
    await broker.start()
    sensor, camera = await broker.connect(clean=True), await broker.connect(clean=True)
    broker.store.fail_submit(StoreFull("no space"))
    broker.store.fill()
    camera.publish(b"picture", b"large", retain=True)
    await until(lambda: broker.core.committer.full)
    return sensor


def is_stored(broker):
    return broker.core.router.audience(b"sensors/1").log


async def test_a_message_that_is_acknowledged_on_a_full_disk_leads_to_a_410(backend, monkeypatch):
    monkeypatch.setattr("tests.storage.faults._has_deleted", lambda _: False)  # the disk stays full
    async with running(backend, **FOLLOWERS) as broker:
        position = broker.core.history.position
        sensor = await fill_disk_without_options(broker)
        await broker.core._end_missing_options()
        await until(lambda: not is_stored(broker))
        await sensor.deliver(b"sensors/1", b"not stored")
        assert broker.core.committer.full
        await broker.crash_and_restart(**FOLLOWERS)
        with pytest.raises(ResumeHistoryUnavailable):
            broker.core.history.subscribe(["sensors/#"], resume=position)


async def test_messages_are_stored_until_the_store_has_deleted_the_filters(backend, monkeypatch):
    monkeypatch.setattr(subscription, "_DISCARD_AGAIN_S", 0.01)
    async with running(backend, **FOLLOWERS) as broker:
        position = broker.core.history.position
        sensor = await fill_disk_without_options(broker)
        broker.store.fail_submit(StoreFull("no space even for a deletion"), times=10_000)
        await broker.core._end_missing_options()
        with pytest.raises(ResumeHistoryUnavailable):
            broker.core.history.subscribe(["sensors/#"], resume=position)
        sensor.publish(b"sensors/1", b"waits")
        await sensor.quiet()
        broker.store.heal()
        await sensor.next(Puback)
        await until(lambda: not is_stored(broker))
        assert await broker.store.snapshot(HISTORY_CLIENT_ID) is None
