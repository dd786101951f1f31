"""Events of connections and sessions are durable messages.

The broker publishes these events as JSON on ``$events/KIND/CLIENT_ID``. ``listen`` subscribes a
backend to events. ``send`` publishes one command for each given id. ``heard`` returns the backend's
new events. ``receipts`` returns new receipts as (subscriber, command id, outcome).
"""

import asyncio
from urllib.parse import unquote_to_bytes

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker_ext.config.settings import read_settings
from broker_ext.connections.close_reasons import LOST
from broker_ext.events import presence
from broker_ext.events.publisher import LEVEL_BYTES_MAX, level_of
from broker_ext.sessions.connect import delete_offline
from broker_ext.wire import Connack, Properties, Property, Puback, Reason
from storage.api.errors import StoreUnavailable
from storage.commit.committer import Committer
from tests.broker_ext.events.backend import OPTIONS, heard, listen, receipts, send, settled
from tests.support.mqtt import running, will
from tests.support.retention import run_retention

pytestmark = pytest.mark.thorough


@pytest.fixture
async def broker(files):
    async with running(files, **OPTIONS) as broker:
        await listen(broker)
        yield broker


def kinds(events):
    return [(event["event"], event.get("reason") or event.get("session")) for event in events]


@pytest.mark.main_path
async def test_a_connection_has_two_events_with_one_id(broker):
    device = await broker.connect(b"dev", user=b"ann", version=5)
    await device.disconnect()
    await device.gone()
    connected, disconnected = await heard(broker)
    assert connected["on"] == b"$events/connected/dev"
    assert (connected["user"], connected["version"], connected["session"]) == ("ann", 5, "new")
    assert connected["address"].startswith("127.0.0.1:")
    assert connected["at_ms"] == broker.clock.now_ms()
    assert disconnected["on"] == b"$events/disconnected/dev"
    assert disconnected["reason"] == "disconnect"
    assert disconnected["connection"] == connected["connection"]


@pytest.mark.main_path
async def test_a_takeover_ends_the_older_connection_first(broker):
    await broker.connect(b"dev")
    await broker.connect(b"dev")
    events = await heard(broker)
    assert kinds(events) == [
        ("connected", "new"),
        ("disconnected", "taken over"),
        ("connected", "resumed"),
    ]
    assert events[0]["connection"] == events[1]["connection"] != events[2]["connection"]


@pytest.mark.main_path
@pytest.mark.parametrize("clean", [False, True])
async def test_after_a_crash_each_connected_has_one_disconnected(disk, clean):
    async with running(disk, **OPTIONS) as broker:
        await listen(broker)
        await broker.offline_session(b"watcher", b"wills")
        await heard(broker)
        await broker.connect(b"dev", clean=clean, will=will(b"wills"))
        await broker.crash_and_restart()
        await settled(broker)
        await broker.crash_and_restart()
        connected, disconnected, *gaps = await heard(broker)
        expected_gaps = [("$clean-sessions", "crash", [connected["client_id"]])] if clean else []
        assert [(gap["client_id"], gap["reason"], gap["clients"]) for gap in gaps] == expected_gaps
        assert disconnected["reason"] == "crash"
        assert disconnected["session"] == ("transient" if clean else "persistent")
        assert disconnected["connection"] == connected["connection"]
        broker.recover_wills()
        assert await (await broker.connect(b"watcher")).payloads(1) == [b"gone"]
        assert broker.core.metrics.wills == 1


@pytest.mark.main_path
async def test_the_journal_of_connections_stays_short_and_complete(broker, monkeypatch):
    monkeypatch.setattr(presence, "ROWS_MIN", 4)
    for number in range(12):
        device = await broker.connect(b"%d" % number, clean=True)
        if number % 3:
            await device.cut()
    await settled(broker)
    assert len(broker.core.event_service.presence._rows) <= 4
    await broker.crash_and_restart()
    ends = await heard(broker, "disconnected")
    assert len(ends) == 12
    assert [e["client_id"] for e in ends if e["reason"] == "crash"] == ["0", "3", "6", "9"]


async def test_a_normal_stop_is_reported_as_shutdown(broker):
    await broker.connect(b"dev")
    await broker.restart()
    assert kinds(await heard(broker)) == [("connected", "new"), ("disconnected", "shutdown")]


async def test_a_stop_during_a_connect_is_reported_as_no_connack(broker):
    presence_of = broker.core.event_service.presence
    connected, has_event = presence_of.connected, asyncio.Event()

    async def is_slow(*about):
        await connected(*about)
        has_event.set()
        await broker.turns(lambda: all(c.ended for c in broker.core.connection_set.connections))
        await broker.core.committer.drain()
        await asyncio.sleep(0.02)

    presence_of.connected = is_slow
    device = await broker.dial()
    device.send(device.connect_packet(b"dev", clean=True))
    await has_event.wait()
    await broker.restart()
    assert kinds(await heard(broker)) == [
        ("connected", "transient"),
        ("disconnected", "no connack"),
    ]


async def test_a_connect_that_dies_at_its_event_does_not_cancel_a_delayed_will(broker):
    watcher = await broker.subscriber(b"watcher", b"wills")
    delay = Properties(((Property.WILL_DELAY_INTERVAL, 5),))
    delayed = will(b"wills")._replace(properties=delay)
    await (await broker.connect(b"dev", version=5, will=delayed)).cut()
    presence_of = broker.core.event_service.presence
    connected = presence_of.connected

    async def dies(*about):
        await connected(*about)
        for connection in list(broker.core.connection_set.connections):
            if connection.session is None:
                connection.finish(LOST)

    presence_of.connected = dies
    again = await broker.dial()
    again.send(again.connect_packet(b"dev", version=5))
    await again.closed()
    await broker.turns(lambda: not broker.core.registry._locks)
    broker.clock.advance(ms=6000)
    broker.core.wills.publish_due()
    assert await watcher.payloads(1) == [b"gone"]


async def test_connack_waits_for_the_commit_of_connected(broker):
    await settled(broker)
    gate = broker.store.hang_submit()
    device = await broker.dial()
    device.send(device.connect_packet(b"dev", clean=True))
    answer = asyncio.ensure_future(device.next(Connack))
    await gate.reached.wait()
    assert b"dev" not in broker.core.registry.owners
    gate.release()
    await answer


async def test_a_connect_that_is_abandoned_ends_no_session(broker):
    presence_of = broker.core.event_service.presence
    connected, device = presence_of.connected, await broker.dial()

    async def hangs_up(*about):
        presence_of.connected = connected
        await connected(*about)
        device.abort()
        await broker.turns(lambda: any(c.ended for c in broker.core.registry._taking))

    presence_of.connected = hangs_up
    device.send(device.connect_packet(b"dev"))
    await device.gone()
    await broker.turns(lambda: not broker.core.registry._taking)
    assert kinds(await heard(broker)) == [("connected", "new"), ("disconnected", "no connack")]


async def test_refused_connects_do_not_pile_up_events_while_the_store_fails(broker):
    await settled(broker)
    broker.store.fail_submit(StoreUnavailable("test"), times=10_000)
    for _ in range(5):
        connack = await (await broker.dial()).connect(b"dev", clean=True, version=5)
        assert connack.reason == Reason.SERVER_UNAVAILABLE
    broker.store.heal()
    assert kinds(await heard(broker)) == [
        ("connected", "transient"),
        ("disconnected", "no connack"),
    ]


async def test_the_reset_event_has_reason_and_count_and_precedes_connected(files):
    async with running(files, **OPTIONS, max_held_messages=20) as broker:
        await listen(broker, b"$events/+/dev")
        await broker.offline_session(b"dev", b"other")
        await send(broker, b"other", *[b"x"] * 21)
        await run_retention(broker.core)
        await broker.connect(b"dev")
        *_, reset, connected = await heard(broker)
        assert reset["on"] == b"$events/reset/dev"
        assert (reset["code"], reset["reason"], reset["messages"]) == (410, "max_held_messages", 21)
        assert connected["session"] == "new"


@pytest.mark.parametrize("found_by", ["timer", "connect"])
async def test_an_expiry_is_published_once(broker, found_by):
    await (await broker.subscriber(b"dev", b"a", version=5, expiry=10)).cut()
    await settled(broker)
    broker.clock.advance(ms=11_000)
    if found_by == "timer":
        await broker.core._expire()
    await broker.connect(b"dev")
    assert kinds(await heard(broker))[2:] == [("expired", "expired"), ("connected", "new")]


async def test_the_notice_of_a_session_expires_without_an_event(broker):
    await (await broker.subscriber(b"dev", b"a", version=5, expiry=10)).cut()
    for _ in range(2):
        await settled(broker)
        broker.clock.advance(ms=200_000)
        await broker.core._expire()
    assert len(await heard(broker, "expired")) == 1


async def test_a_clean_start_ends_the_session(broker):
    await broker.offline_session(b"dev", b"a")
    await broker.connect(b"dev", clean=True)
    assert kinds(await heard(broker))[2:] == [("ended", "clean-start"), ("connected", "transient")]


async def test_a_session_that_is_deleted_while_the_broker_is_down_is_published_at_start(disk):
    async with running(disk, **OPTIONS) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", b"cmd/dev")
        await send(broker, b"cmd/dev", b"1")
        others = [b"%d" % number for number in range(20)]  # their events take some time
        for name in others:
            await broker.offline_session(name, b"other")
        await broker.stop()
        store = disk.start()
        opened = await store.open(now_ms=broker.clock.now_ms())
        committer = Committer(store, broker.clock, head=opened.log.head)
        for name in (*others, b"dev"):
            await delete_offline(committer, name)
        await store.close()
        await broker.start()
        events = await heard(broker, "reset", "dropped")
        assert kinds(events) == [*[("reset", "deleted")] * 21, ("dropped", "session_reset")]


async def test_a_client_id_is_escaped_to_one_topic_level_and_ignores_max_topic_bytes(files):
    async with running(files, **OPTIONS, max_topic_bytes=64) as broker:
        await listen(broker, b"$events/connected/+")
        await broker.connect("a/b+#%ü\u2028".encode() + b"x" * 100)
        (event,) = await heard(broker)
        assert event["on"] == "$events/connected/a%2Fb%2B%23%25ü%E2%80%A8".encode() + b"x" * 100
        assert event["client_id"] == "a/b+#%ü\u2028" + "x" * 100


@settings(derandomize=True)
@given(st.text() | st.binary())
def test_a_level_decodes_to_its_name(name):
    name = name.encode() if isinstance(name, str) else name
    level = level_of(name)
    assert unquote_to_bytes(level) == name
    assert level.decode().isprintable()
    assert not set(level) & set(b"/+#")


def test_long_names_have_short_levels_that_differ():
    one, other = level_of(b"/" * 65_534 + b"a"), level_of(b"/" * 65_534 + b"b")
    assert one != other
    assert len(one) <= LEVEL_BYTES_MAX


async def test_a_client_cannot_publish_an_event(broker):
    client = await broker.connect(b"sender", clean=True, version=5)
    client.publish(b"$events/connected/dev", b'{"event": "connected", "client_id": "dev"}')
    assert (await client.next(Puback)).reason == Reason.TOPIC_NAME_INVALID
    assert await heard(broker) == []


async def test_nothing_is_published_or_stored_with_events_disabled(broker):
    await broker.restart(events=False)
    await heard(broker)
    await broker.offline_session(b"dev", b"cmd/dev")
    await send(broker, b"cmd/dev", b"1")
    await broker.core.forget(b"dev")
    assert await heard(broker) == []
    assert {one.client_id for one in await broker.store.consumers()} == {b"backend", b"dev"}


async def test_receipts_need_no_events(files):
    async with running(files, receipts=("cmd/#",)) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", b"cmd/dev")
        await send(broker, b"cmd/dev", b"1")
        await broker.core.forget(b"dev")
        assert kinds(await heard(broker)) == [("dropped", "session_reset")]
        assert await receipts(broker) == []


@pytest.mark.parametrize("name", ["$events/#", "$share/g/a", "a/#/b", ""])
def test_an_invalid_receipts_filter_is_refused(name):
    with pytest.raises(ValueError, match="receipts has"):
        read_settings({"receipts": [name]})
