"""A changed ``session_expiry_interval`` also applies to offline sessions, but the change alone
deletes no session at startup."""

import pytest

from broker_ext.admin.sessions import sessions
from broker_ext.wire import Disconnect, Properties, Property
from storage.api.expiry import NEVER_S, ChangeExpiry
from tests.storage.harness import BACKENDS, scratch
from tests.support.mqtt import running


@pytest.fixture(params=["sqlite", "lmdb"])
def backend(request, monkeypatch):
    monkeypatch.setattr("broker_ext.retention.session_expiry.CHANGE_MAX", 1)
    with scratch() as path:
        yield BACKENDS[request.param](path)


async def seconds_left(broker):
    now_ms, rows = broker.clock.now_ms(), (await sessions(broker.core))["sessions"]
    return [
        round((one["expires_ms"] - now_ms) / 1000) if one["expires_ms"] else None for one in rows
    ]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("asked", "options", "left"),
    [
        (None, [150, 1000], 900),
        (None, [50, 1000], 900),  # the old interval has ended while the broker was down
        (None, [150, None], None),
        (None, [None, 60], 60),
        (None, [1000, 60], 60),
        (None, [150, 120], 50),
        (None, [None, 150, 150], 50),
        (None, [None, 150, 180], 80),
        (None, [150, 0], 50),
        (150, [150, 1000], 50),
        (500, [None, 60], 400),
        (NEVER_S, [None, 60], None),
        (500, [150, 1000], 400),
        (NEVER_S, [150, None], None),
        (NEVER_S, [1000, 60], 60),
    ],
)
async def test_remaining_expiry_after_restarts_with_other_intervals(backend, asked, options, left):
    async with running(backend, session_expiry_interval_s=options[0]) as broker:
        for name in b"a", b"b":
            how = {"version": 5, "expiry": asked} if asked else {}
            await (await broker.subscriber(name, b"cmd", **how)).disconnect()
        for option in options[1:]:
            await broker.stop()
            broker.clock.advance(ms=100_000)
            await broker.start(session_expiry_interval_s=option)
        assert await seconds_left(broker) == [left, left]
        broker.clock.advance(ms=(left or 10_000) * 1000 - 1000)
        await broker.core._expire()
        assert (await broker.connect(b"a")).connack.session_present
        broker.clock.advance(ms=2000)
        await broker.core._expire()
        assert broker.core.metrics.expired == (left is not None)


async def test_a_changed_option_spares_notices_and_an_interval_set_by_disconnect(backend):
    async with running(backend, session_expiry_interval_s=100) as broker:
        await broker.offline_session(b"deleted", b"cmd")
        await broker.core.forget(b"deleted")
        client = await broker.subscriber(b"c", b"cmd", version=5, expiry=NEVER_S)
        client.send(Disconnect(0, Properties(((Property.SESSION_EXPIRY_INTERVAL, 30),))))
        await client.closed()
        await broker.restart(session_expiry_interval_s=200)
        assert (await broker.store.snapshot(b"c")).consumer.expiry_s == 30
        assert (await broker.store.snapshot(b"deleted")).consumer.expiry_s == 1000


async def test_an_interrupted_change_is_undone_when_the_option_is_changed_back(backend):
    async with running(backend) as broker:
        for name in b"a", b"b":
            await broker.offline_session(name, b"cmd")
        await broker.core.committer.apply(ChangeExpiry(60, broker.clock.now_ms(), 0, 1))
        assert set(await seconds_left(broker)) == {60, None}
        await broker.crash_and_restart()
        assert await seconds_left(broker) == [None, None]
