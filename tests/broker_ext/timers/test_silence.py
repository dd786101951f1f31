"""The option ``silence`` on a manual clock, through restarts, crashes and edits."""

import json
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from broker_ext.config.settings import read_settings
from broker_ext.config.silence import silence_rules
from broker_ext.inline.publish_checks import encode_output
from broker_ext.sinks.state_order import key_of
from broker_ext.timers.silence import NAME_BYTES_MAX, SOURCES
from broker_ext.timers.silent_sources import KEPT_MS, SILENT
from broker_ext.wire import Connack
from storage.api import Entry, PutState
from tests.broker_ext.bridges.steps import bridged, connected, in_time, publish
from tests.support.mqtt import running, will
from tests.support.waiting import until

MINUTE = 60


class Watch:
    """A broker with ``silence``, whose events a session keeps in the history."""

    def __init__(self, broker):
        self.broker = broker
        self._seen = 0

    @property
    def silence(self):
        return self.broker.core.silence

    @property
    def silent(self):
        return [one.name.decode() for one in self.silence.silent()]

    async def report(self, *topics, qos=1):
        device = await self.broker.connect(clean=True)
        for topic in topics:
            await device.deliver(topic.encode(), b"1", qos=qos)
        await device.quiet()

    async def after(self, seconds):
        """Let the broker listen for a time, and return the new events."""
        self.broker.clock.advance(ms=seconds * 1000)
        self.silence.start()
        self.silence.count(seconds * 1000)
        await self.silence.look()
        events = [json.loads(one) for one in (await self.broker.history())[self._seen :]]
        self._seen += len(events)
        return [f"{one['event']} {one['source']}" for one in events]

    async def restart(self, silence=None, *, crash=False):
        await (self.broker.crash() if crash else self.broker.stop())
        await self.broker.start(**settings(silence) if silence else {})


def settings(silence, **more):
    return {"silence": silence_rules(silence), "will_recovery_delay_s": 0, **more}


@asynccontextmanager
async def watching(silence, **more):
    async with running(**settings(silence, **more)) as broker:
        await broker.offline_session(b"alarms", b"$events/#")
        yield Watch(broker)


@pytest.fixture
async def watch():
    async with watching({"s/+": "10m"}) as watch:
        yield watch


@pytest.mark.promise("P23")
@pytest.mark.parametrize("qos", [0, 1, 2])
async def test_a_source_is_active_then_silent_once_and_active_again(qos):
    async with watching({"devices/+/#": "10m"}) as watch:
        await watch.report("devices/7/temp", "devices/8", "other/9", qos=qos)
        assert await watch.after(9 * MINUTE) == ["active devices/7", "active devices/8"]
        await watch.report("devices/7/battery/level", qos=qos)
        assert await watch.after(MINUTE - 1) == []
        assert await watch.after(1) == ["silent devices/8"]
        assert await watch.after(60 * MINUTE) == ["silent devices/7"]
        assert watch.silent == ["devices/7", "devices/8"]
        await watch.report("devices/8/temp", qos=qos)
        assert await watch.after(0) == ["active devices/8"]
        assert watch.silent == ["devices/7"]


async def test_wills_the_program_and_deletions_are_no_sign_of_life(watch):
    broker = watch.broker
    await broker.core.publisher.publish(encode_output("s/program", "1"))
    device = await broker.connect(clean=True, will=will(b"s/will"))
    device.publish(b"s/deleted", b"", 0, retain=True)
    await device.quiet()
    await device.cut()
    assert await watch.after(0) == []


async def test_a_denied_message_is_no_sign_of_life():
    async with watching({"+/hall": "10m"}) as watch:
        watch.broker.slow = True  # a topic plugin decides
        await watch.report("forbidden/hall", "s/hall", qos=0)
        assert await watch.after(0) == ["active s/hall"]


async def test_the_narrowest_filter_sets_the_period():
    async with watching({"s/smoke": "1m", "s/+": "10m", "s/door": "1h"}) as watch:
        await watch.report("s/door", "s/hall", "s/smoke")
        assert len(await watch.after(0)) == 3
        events = [await watch.after(minutes * MINUTE) for minutes in (1, 9, 50)]
        assert events == [["silent s/smoke"], ["silent s/hall"], ["silent s/door"]]


@pytest.mark.promise("P23")
@pytest.mark.parametrize("crash", [False, True])
async def test_downtime_causes_no_alarm_and_repeats_no_event(watch, crash):
    await watch.report("s/gone")
    await watch.after(10 * MINUTE)
    await watch.report("s/alive", "s/dead")
    await watch.after(9 * MINUTE)
    await (watch.broker.crash() if crash else watch.broker.stop())
    watch.broker.clock.advance(ms=86_400_000)
    await watch.broker.start()
    assert await watch.after(9 * MINUTE) == []
    await watch.report("s/alive")
    assert await watch.after(MINUTE) == ["silent s/dead"]
    assert watch.silent == ["s/dead", "s/gone"]


@pytest.mark.parametrize("crash", [False, True])
async def test_frequent_restarts_delay_an_alarm_by_one_period(watch, crash):
    await watch.report("s/dead", "s/alive")
    await watch.after(0)
    events = []
    for turn in range(5):
        await watch.restart(crash=crash)
        if turn % 2:
            await watch.report("s/alive")
        events.append(await watch.after(4 * MINUTE))
    assert events == [[], [], [], [], ["silent s/dead"]]


async def test_a_start_leaves_devices_time_to_reconnect():
    async with watching({"s/+": "1m"}, will_recovery_delay_s=150) as watch:
        await watch.report("s/dead")
        await watch.after(0)
        await watch.restart()
        assert await watch.after(209) == []
        assert await watch.after(1) == ["silent s/dead"]


@pytest.mark.promise("P23")
async def test_a_frozen_broker_begins_the_period_again(watch):
    await watch.report("s/hall")
    await watch.after(9 * MINUTE)
    watch.broker.clock.advance(ms=3_600_000)
    await watch.silence.look()
    assert await watch.after(10 * MINUTE - 1) == []
    assert await watch.after(1) == ["silent s/hall"]


@pytest.mark.promise("P23")
@pytest.mark.parametrize(("pause_s", "grace_s"), [(3, 0), (60, 150)])
async def test_an_outage_leaves_devices_time_to_reconnect(pause_s, grace_s):
    async with watching({"s/+": "1m"}, will_recovery_delay_s=150) as watch:
        await watch.report("s/dead")
        await watch.after(30)
        watch.broker.clock.advance(ms=pause_s * 1000)
        await watch.silence.look()
        await watch.report("s/buffered")
        assert await watch.after(59 + grace_s) == ["active s/buffered"]
        assert await watch.after(1) == ["silent s/dead", "silent s/buffered"]


async def test_a_source_that_has_returned_after_an_outage_has_no_grace():
    async with watching({"s/+": "1m"}, will_recovery_delay_s=150) as watch:
        await watch.report("s/dead", "s/returns")
        await watch.after(0)
        watch.broker.clock.advance(ms=60_000)
        await watch.silence.look()
        await watch.after(5)
        await watch.report("s/returns")
        assert await watch.after(60) == ["silent s/returns"]


async def test_a_saturated_disk_delays_an_alarm_by_one_period(monkeypatch):
    async with watching({"s/+": "4s"}) as watch:
        await watch.report("s/dead")
        await watch.after(0)
        monkeypatch.setattr(type(watch.broker.core.committer), "must_wait", lambda *_, **__: True)
        silent = []
        for _ in range(8):
            watch.broker.clock.advance(ms=1000)
            await watch.silence.look()
            silent.append(watch.silent)
        assert silent == [[]] * 7 + [["s/dead"]]


@pytest.mark.parametrize(
    ("is_bridge", "wait_s", "payload", "is_sign"),
    [(True, 9, b"1", False), (True, 10, b"1", True), (True, 0, b"2", True), (False, 0, b"1", True)],
)
async def test_a_value_that_a_bridge_resends_is_no_sign_of_life(
    watch, is_bridge, wait_s, payload, is_sign
):
    await publish(watch.broker, b"s/hall", b"1", retain=True)
    client = await watch.broker.dial()
    client.send(client.connect_packet(b"gateway", clean=True)._replace(is_bridge=is_bridge))
    await client.next(Connack)
    await watch.after(wait_s)
    for _ in range(2):
        client.publish(b"s/hall", payload, 0, retain=True)
    await client.quiet()
    assert await watch.after(0) == (["active s/hall"] if is_sign else [])


@pytest.mark.thorough
async def test_a_value_that_may_be_resent_gives_its_source_the_grace_once():
    async def report_after_connect():
        client = await watch.broker.dial()
        client.send(client.connect_packet(b"gateway", clean=True)._replace(is_bridge=True))
        await client.next(Connack)
        client.publish(b"s/door", b"closed", 0, retain=True)
        await client.quiet()

    async with watching({"s/+": "1m"}, will_recovery_delay_s=150) as watch:
        await watch.report("s/other")
        seen = []
        for _ in range(7):
            await report_after_connect()
            seen.append(await watch.after(30))
        first = [["active s/other", "active s/door"], ["silent s/other"]]
        assert seen == [*first, [], [], [], [], ["silent s/door"]]


@pytest.mark.parametrize("qos", [0, 1])
async def test_our_bridge_tells_a_first_report_from_a_fetched_value(qos):
    async with running() as hub:
        await publish(hub, b"s/dead", b"1", qos=qos, retain=True)
        bridges = bridged(hub.port, {"pattern": "s/#", "direction": "in", "qos": 1})
        async with running(bridges=bridges, **settings({"s/+": "10m"})) as edge:
            await connected(edge)
            end_s = edge.clock.monotonic() + 5
            await in_time(edge, lambda: edge.clock.monotonic() >= end_s, hub)
            assert edge.core.retained.get(b"s/dead")
            assert edge.core.silence.active_count == 0
            await publish(hub, b"s/new", b"1", qos=qos, retain=True)
            await until(lambda: edge.core.retained.get(b"s/new"))
            assert edge.core.silence.active_count == 1


async def test_a_full_disk_suspends_events(watch):
    await watch.report("s/old")
    await watch.after(9 * MINUTE)
    watch.broker.core.committer.note_space(is_nearly_full=True)
    await watch.report("s/new", qos=0)
    for _ in range(2 * MINUTE):
        watch.broker.clock.advance(ms=1000)
        await watch.silence.look()
    assert await watch.after(0) == []
    watch.broker.core.committer.note_space(is_nearly_full=False)
    assert await watch.after(0) == ["active s/new"]


async def test_the_messages_of_an_active_source_write_nothing(watch):
    await watch.report("s/hall")
    await watch.after(0)
    batches = watch.broker.core.committer.batches
    for _ in range(5):
        await watch.report("s/hall")
        await watch.after(MINUTE)
    assert watch.broker.core.committer.batches == batches


async def test_a_mistyped_filter_can_be_undone(watch):
    await watch.report("s/gone")
    await watch.after(10 * MINUTE)
    await watch.report("s/alive", "s/dead")
    await watch.after(0)
    await watch.restart({"typo/+": "10m"})
    assert (await watch.after(60 * MINUTE), watch.silent) == ([], [])
    await watch.restart({"s/+/#": "20m"})
    assert (await watch.after(19 * MINUTE), watch.silent) == ([], ["s/gone"])
    await watch.report("s/alive")
    assert await watch.after(MINUTE) == ["silent s/dead"]


async def test_silent_sources_make_room_and_active_sources_do_not(caplog):
    async with watching({"s/+": "10m"}, max_silence_sources=2) as watch:
        await watch.report("s/a", "s/b")
        assert not watch.silence.lacks_room
        await watch.report("s/c")
        assert watch.silence.lacks_room
        assert "max_silence_sources" in caplog.text
        events = await watch.after(10 * MINUTE)
        assert events == ["active s/a", "active s/b", "silent s/a", "silent s/b"]
        await watch.report("s/c")
        assert (await watch.after(0), watch.silent) == (["active s/c"], ["s/b"])
        assert not watch.silence.lacks_room


async def test_the_sources_of_a_removed_filter_make_room_first():
    async with watching({"old/+": "10m"}) as watch:
        await watch.report("old/a")
        await watch.after(0)
        await watch.broker.stop()
        await watch.broker.start(**settings({"s/+": "10m"}, max_silence_sources=2))
        await watch.report("s/dead")
        await watch.after(10 * MINUTE)
        await watch.report("s/new")
        assert (await watch.after(0), watch.silent) == (["active s/new"], ["s/dead"])
        assert len(await watch.broker.store.states_page(SOURCES.prefix)) == 1


async def test_a_silent_source_is_kept_for_thirty_days(watch):
    await watch.report("s/gone")
    await watch.after(10 * MINUTE)
    await watch.after(KEPT_MS // 1000 - 1)
    assert watch.silent == ["s/gone"]
    await watch.after(1)
    assert watch.silent == await watch.broker.store.states_page(SILENT.prefix) == []


async def test_a_long_name_is_not_watched(caplog):
    async with watching({"s/+": "10m"}, max_topic_bytes=4096) as watch:
        await watch.report("s/" + "x" * NAME_BYTES_MAX)
        assert await watch.after(0) == []
    assert "is not watched" in caplog.text


async def test_a_damaged_source_is_logged_and_learned_again(watch, caplog):
    await watch.report("s/hall")
    await watch.after(0)
    await watch.broker.core.committer.apply(PutState(SOURCES.numbered(1), b"\xc1"))
    await watch.restart()
    assert "1 source(s) are damaged" in caplog.text
    await watch.report("s/hall")
    assert await watch.after(0) == ["active s/hall"]


def test_a_webhook_orders_the_two_events_of_one_source():
    topics = b"$events/active/s/a", b"$events/silent/s/a", b"$events/silent/s/b"
    active, silent, other = (key_of(Entry(0, topic, b"", 2)) for topic in topics)
    assert active == silent != other


@pytest.mark.parametrize(
    "options",
    [
        {"silence": {"#": "1h"}},
        {"silence": {"a/#/b": "1h"}},
        {"silence": {"a/+": "soon"}},
        {"silence": {"a/+": 0}},
        {"silence": {"a/+": None}},
        {"silence": {"a/{room}": "1h"}},
        {"silence": {"$events/+": "1h"}},
        {"silence": ["a/+"]},
        {"silence": "10m"},
        {"silence": {"a/+": timedelta(hours=1)}, "shards": {"count": 2}},
    ],
)
def test_a_silence_that_cannot_work_is_refused(options):
    with pytest.raises(ValueError, match="silence"):
        read_settings({"data": "unused", **options})
