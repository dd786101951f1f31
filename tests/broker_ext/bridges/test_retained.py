"""A bridge keeps the retained messages of a gateway (`edge`) and its remote broker (hub) in sync.

A "value" is the retained message of a topic: "ours" was published at the gateway, and "theirs" at
the hub. In a "download", the bridge subscribes in order to receive a "copy" of each of the hub's
values. If both sides write a topic at once, the bridge resolves the conflict by "reading" that
topic with a temporary subscription.

The fixture `broker` is a real hub, and `remote` is a fake hub that the test drives.

`in_time` advances the clock until a condition holds.
"""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from broker_ext.bridges.inbound_retained import Copies
from broker_ext.bridges.stored_state import STATE_PREFIX, PendingTask, drop_others
from broker_ext.history.followers import UNUSED_S
from broker_ext.wire import Property, Puback, Pubcomp, Publish, Pubrec, Pubrel, Reason, Subscribe
from storage.api.outbox import Reissue
from storage.maintenance.backup import back_up, restore
from tests.broker_ext.bridges.steps import (
    IN,
    SESSION,
    bridge,
    bridged,
    connected,
    dead_letters,
    gateway,
    in_time,
    publish,
)
from tests.gateway.uplink import Uplink
from tests.storage.harness import OnDisk
from tests.support.clock import pass_time
from tests.support.mqtt import running
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


class Deployment:
    """A gateway, its hub, and the link between them."""

    def __init__(self, edge, hub, uplink):
        self.edge, self.hub, self.uplink = edge, hub, uplink

    async def settle(self):
        await connected(self.edge)
        end_s = self.edge.clock.monotonic() + 5
        await in_time(self.edge, lambda: self.edge.clock.monotonic() >= end_s, self.hub)

    @asynccontextmanager
    async def outage(self):
        self.uplink.cut()
        await until(
            lambda: not bridge(self.edge).link and b"edge" not in self.hub.core.registry.owners
        )
        yield
        await self.uplink.restore()
        await self.settle()

    def values(self):
        return [
            {topic: one.payload for topic, one in broker.core.retained.messages.items()}
            for broker in (self.edge, self.hub)
        ]


@asynccontextmanager
async def deployment(hub, qos=1, direction="both", **options):
    uplink = Uplink(free_port(), hub.port, 0)
    await uplink.restore()
    pattern = {"pattern": "#", "direction": direction, "qos": qos}
    try:
        async with gateway(uplink, pattern, client_id="edge", **options) as edge:
            await connected(edge)
            yield Deployment(edge, hub, uplink)
    finally:
        uplink.cut()


def remote_filters(hub):
    return set(hub.core.registry.owners[b"edge"].subscriber.subscriptions)


async def retain(broker, qos=1, **values):
    for topic, payload in values.items():
        await publish(broker, topic.encode(), payload, qos=qos, retain=True)


@pytest.mark.main_path
@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize(
    ("mishap", "options"),
    [
        ("none", {}),
        ("crash", {}),
        ("crash", {"version": 4}),
        ("crash", {"version": 3}),
        ("crash", {"clean_start": True}),
        ("lost session", {}),
        ("rename", {}),
        ("rename", {"version": 4}),
    ],
    ids=str,
)
async def test_changes_and_deletions_of_an_outage_reach_the_other_end(broker, qos, mishap, options):
    async with deployment(broker, qos, **options) as both:
        await retain(both.edge, a=b"old", b=b"old", c=b"old")
        await retain(broker, d=b"old", e=b"old", f=b"old", same=b"same")
        await both.settle()
        async with both.outage():
            await retain(both.edge, qos, a=b"new", b=b"", d=b"new", g=b"new")
            await retain(broker, qos, c=b"new", e=b"new", f=b"", h=b"new")
            if mishap == "crash":
                await bridge(both.edge)._tasks.cancel()  # a real crash would end these tasks
                await both.edge.crash_and_restart()
            elif mishap == "lost session":
                await broker.core.forget(b"edge")
            elif mishap == "rename":
                for name in ("other", "up", "last"):
                    renamed = replace(bridge(both.edge).options, name=name)
                    await both.edge.restart(bridges=(renamed,))
        wanted = dict.fromkeys([b"a", b"c", b"d", b"e", b"g", b"h"], b"new") | {b"same": b"same"}
        is_queued = qos and mishap != "lost session" and "clean_start" not in options
        assert both.values() == [wanted if is_queued else wanted | {b"f": b"old"}, wanted]


@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize(
    ("ours", "theirs"), [(b"ours", b"theirs"), (b"", b"theirs"), (b"ours", b"")]
)
async def test_a_local_change_during_an_outage_wins_over_a_queued_remote_change(
    broker, version, ours, theirs
):
    async with deployment(broker, version=version) as both:
        await both.edge.offline_session(b"device", b"a")
        await both.settle()
        async with both.outage():
            await publish(broker, b"backlog", *150 * [b"x"])
            await retain(broker, a=theirs)
            await retain(both.edge, a=ours)
        await both.settle()
        assert both.values() == 2 * [{b"a": ours} if ours else {}]
        device = await both.edge.connect(b"device")
        assert await device.payloads(3) == [ours, theirs, ours]
        await device.quiet()


@pytest.mark.parametrize("version", [4, 5])
async def test_an_immediate_answer_is_delivered_once_retained_and_not_sent_back(broker, version):
    async with deployment(broker, version=version) as both:
        await both.edge.offline_session(b"device", b"a")
        await both.settle()
        await retain(both.edge, a=b"asked", b=b"asked")
        await until(lambda: bridge(both.edge).metrics.sent == 2)
        await retain(broker, a=b"done", b=b"")
        await both.settle()
        assert both.values() == 2 * [{b"a": b"done"}]
        assert bridge(both.edge).metrics.sent == 2
        assert remote_filters(broker) == {b"#"}
        device = await both.edge.connect(b"device")
        assert await device.payloads(2) == [b"asked", b"done"]
        await device.quiet()


async def test_a_second_conflict_during_a_read_causes_another_read(broker):
    async with deployment(broker) as both:
        await both.settle()
        metrics = bridge(both.edge).metrics
        for number in (1, 2):
            await retain(both.edge, a=b"ours %d" % number)
            await until(lambda number=number: metrics.sent == number)
            await retain(broker, a=b"theirs %d" % number)
            await in_time(both.edge, lambda: b"a" in remote_filters(broker), broker)
        await both.settle()
        await both.settle()
        assert both.values() == 2 * [{b"a": b"theirs 2"}]


@pytest.mark.parametrize("switches_back", [False, True])
async def test_a_repeated_payload_is_delivered_while_its_topic_is_read(broker, switches_back):
    async with deployment(broker) as both:
        await both.edge.offline_session(b"device", b"a")
        await both.settle()
        up = bridge(both.edge)
        await retain(both.edge, a=b"ON")
        await until(lambda: up.metrics.sent)
        await retain(broker, a=b"OFF")
        await in_time(both.edge, lambda: up.link.receiver.messages == 2, broker)
        if switches_back:
            await retain(both.edge, a=b"ON")
            await until(lambda: up.metrics.sent == 2)
        await retain(broker, a=b"OFF")
        await until(lambda: up.link.receiver.messages == 3)
        assert up.metrics.received == 2


async def test_a_live_message_on_a_locally_changed_topic_arrives_while_a_download_starts(broker):
    """A message that arrives before the download's SUBACK is not mistaken for an outdated copy."""
    async with deployment(broker) as both:
        await both.settle()
        up = bridge(both.edge)
        await retain(both.edge, a=b"ON")
        await until(lambda: up.metrics.sent)
        up.parts.stored_state.add(PendingTask.END_DOWNLOAD)
        up.parts.remote_values.copies = Copies([b"#"], 0)  # its SUBSCRIBE is still on the link
        await retain(broker, a=b"OFF")
        await until(lambda: up.link.receiver.messages)
        assert up.metrics.received == 1


@pytest.mark.parametrize(("version", "ours"), [(4, b"closed"), (5, b"closed"), (5, b"")])
async def test_a_busy_link_soon_corrects_the_losing_value(broker, monkeypatch, version, ours):
    async with deployment(broker, version=version) as both:
        await both.edge.offline_session(b"device", b"a")
        await both.settle()
        monkeypatch.setattr("broker_ext.bridges.syncing.QUIET_MESSAGES_MAX", 0)
        async with both.outage():
            await retain(broker, a=b"open")
            await retain(both.edge, a=ours)
        for _ in range(3):
            await both.settle()
        assert await both.edge.history() == [ours, b"open", ours]
        await retain(broker, a=b"newer")
        for _ in range(3):
            await both.settle()
        # While the link is busy, the bridge cannot tell "newer" from a message that the hub
        # queued during the outage. So the gateway keeps its value until the link is quiet.
        assert both.values()[0].get(b"a", b"") == ours
        monkeypatch.setattr("broker_ext.bridges.syncing.QUIET_MESSAGES_MAX", 20)
        await in_time(both.edge, lambda: both.values() == 2 * [{b"a": b"newer"}], broker)
        assert (await both.edge.history())[3:] == [b"newer", b"newer"]


@pytest.mark.parametrize("is_reading", [False, True])
async def test_a_restart_leaves_neither_a_conflict_nor_its_subscription(broker, is_reading):
    async with deployment(broker) as both:
        await both.settle()
        await retain(both.edge, a=b"ours")
        await until(lambda: bridge(both.edge).metrics.sent)
        await retain(broker, a=b"theirs")
        await until(lambda: bridge(both.edge).metrics.received)
        if is_reading:
            await in_time(both.edge, lambda: b"a" in remote_filters(broker), broker)
        async with both.outage():
            await both.edge.restart()
        assert both.values() == 2 * [{b"a": b"theirs"}]
        assert remote_filters(broker) == {b"#"}


async def test_both_brokers_converge_after_simultaneous_writes(broker):
    async with deployment(broker) as both:
        await both.settle()
        for end, payload in ((both.edge, b"ours"), (broker, b"theirs")):
            end.core.router.publish(b"a", payload, 1, retain=True)
        await both.settle()
        here, there = both.values()
        assert here == there


@pytest.mark.promise("P5")
@pytest.mark.parametrize("version", [4, 5])
async def test_a_download_adds_no_duplicate_and_drops_no_repeated_publish(broker, version):
    async with deployment(broker, 2, version=version) as both:
        await both.edge.offline_session(b"device", (b"a", 2))
        await both.settle()
        await retain(broker, 2, a=b"on")
        await both.settle()
        async with both.outage():
            await publish(broker, b"a", b"on", b"on", b"off", qos=2, retain=True)
            await both.edge.restart()
        device = await both.edge.connect(b"device")
        assert await device.payloads(4) == [b"on", b"on", b"on", b"off"]
        await device.quiet()


async def test_a_hub_that_has_lost_everything_gets_our_values_and_deletes_none(broker):
    async with deployment(broker) as both:
        await retain(both.edge, ours=b"1")
        await retain(broker, theirs=b"2")
        await both.settle()
        async with both.outage():
            await broker.core.forget(b"edge")
            await retain(broker, ours=b"", theirs=b"")
        async with both.outage():
            pass
        assert both.values() == [{b"ours": b"1", b"theirs": b"2"}, {b"ours": b"1"}]


@pytest.mark.parametrize(
    ("options", "qos", "downloads"),
    [
        ({}, 1, [0, 0, 1]),
        ({}, 0, [1, 0, 1]),
        ({"version": 4}, 1, [1, 1, 1]),
        ({"retained_sync": "new_session"}, 0, [0, 0, 1]),
        ({"retained_sync": "new_session", "version": 4}, 1, [0, 0, 1]),
    ],
    ids=str,
)
async def test_downloads_depend_on_qos_version_and_retained_sync(broker, options, qos, downloads):
    """The first two connections resume the session, and the third finds it lost."""
    async with deployment(broker, 1, "in", **options) as both:
        await both.settle()
        await retain(broker, qos, a=b"x")
        await both.settle()
        found = []
        for is_lost in (False, False, True):
            async with both.outage():
                if is_lost:
                    await broker.core.forget(b"edge")
            found.append(bridge(both.edge).link.receiver.messages)
        assert found == downloads
        assert bridge(both.edge).metrics.received == 1


async def test_only_the_pattern_with_an_unqueued_change_is_downloaded(broker, tmp_path):
    patterns = [{"pattern": name, "direction": "in", "qos": qos} for qos, name in enumerate("ab")]
    await retain(broker, a=b"old", b=b"old")
    async with gateway_on_disk(broker, tmp_path / "data", *patterns) as both:
        async with both.outage():
            await retain(broker, a=b"new")
        assert both.values() == 2 * [{b"a": b"new", b"b": b"old"}]
        assert bridge(both.edge).link.receiver.messages == 1


async def test_a_hub_with_too_many_values_to_search_is_downloaded(broker, monkeypatch):
    monkeypatch.setattr("broker_ext.connections.dialling_bridge.SEARCHED_MAX", 2)
    async with deployment(broker, 1, "in") as both:
        await retain(broker, a=b"x", b=b"x", c=b"x", d=b"x")
        await both.settle()
        async with both.outage():
            pass
        assert bridge(both.edge).link.receiver.messages == 4


@pytest.mark.promise("P5")
async def test_a_late_downloaded_copy_is_not_delivered_as_a_new_message(broker):
    async with deployment(broker, 2, "in") as both:
        await retain(broker, 2, a=b"x")
        await both.settle()
        async with both.outage():
            await broker.core.forget(b"edge")
            await retain(broker, a=b"")
        for _ in range(14):  # 70 s, which is longer than the bridge waits for a backlog
            await both.settle()
        # The bridge expects one copy of its value "x", and skips the first "x" as that copy.
        # So the count stays at 1, and only the second "x" is a new message.
        for received in (1, 2):
            await retain(broker, 2, a=b"x")
            await both.settle()
            assert bridge(both.edge).metrics.received == received


async def test_a_repeated_command_with_qos_1_arrives_if_the_download_has_left_it_out(remote):
    """RabbitMQ sends no retained message to a subscription with a wildcard."""
    async with gateway(remote, IN) as edge:
        await edge.offline_session(b"device", b"in/#")
        edge.core.retained.keep(b"in/door", b"open", 1, SESSION)
        end = await remote.accept(subscribes=True)
        await connected(edge)
        bridge(edge).link.synchronizer._end_download()
        end.send(Publish(3, b"in/door", 1, b"open"))
        await end.next(Puback)
        assert await edge.history() == [b"open"]


async def test_after_a_lost_session_only_missing_own_values_are_sent_again(broker):
    async with deployment(broker) as both:
        await retain(both.edge, ours=b"1", kept=b"3")
        await retain(broker, theirs=b"2")
        await both.settle()
        async with both.outage():
            await broker.core.forget(b"edge")
            await retain(broker, ours=b"")
        assert both.values() == 2 * [{b"ours": b"1", b"kept": b"3", b"theirs": b"2"}]
        assert bridge(both.edge).metrics.sent == 3


async def test_a_value_with_qos_0_that_is_lost_on_the_link_is_sent_again(remote):
    async with gateway(remote, {"pattern": "a", "qos": 0}) as edge:
        end = await remote.accept()
        await connected(edge)
        await retain(edge, 0, a=b"x")
        await end.next(Publish)
        end.abort()
        again = await (await remote.accept(present=True)).next(Publish)
        assert (again.payload, again.retain, again.qos) == (b"x", True, 1)


@pytest.mark.parametrize(("first", "second"), [(2, 0), (2, 1), (1, 0), (1, 2)])
async def test_a_value_waits_for_an_earlier_value_of_its_topic_with_another_qos(
    remote, first, second
):
    """Mosquitto applies a message with QoS 2 at its PUBREL, and aedes each QoS at its own pace."""
    async with gateway(remote, {"pattern": "a", "qos": 2}) as edge:
        end = await remote.accept()
        await connected(edge)
        await retain(edge, first, a=b"x")
        await retain(edge, second, a=b"")
        packet_id = (await end.next(Publish)).packet_id
        if first == 2:
            end.send(Pubrec(packet_id))
            await end.next(Pubrel)
        assert len(bridge(edge).link.sender._queue) == 1
        end.send((Puback if first == 1 else Pubcomp)(packet_id))
        deletion = await end.next(Publish)
        assert (deletion.payload, deletion.qos) == (b"", second)


async def test_an_unacknowledged_value_blocks_its_topic_only_until_the_reconnect(remote):
    async with gateway(remote, {"pattern": "a", "qos": 2}, ack_timeout=1) as edge:
        end = await remote.accept()
        await retain(edge, 1, a=b"ignored")
        await retain(edge, 2, a=b"x")
        await end.next(Publish)
        await until(lambda: bridge(edge).metrics.ack_timeouts or pass_time(edge, 1))
        end = await remote.accept(present=True)
        assert [(await end.next(Publish)).payload for _ in range(2)] == [b"ignored", b"x"]


@pytest.mark.parametrize("direction", ["out", "both"])
async def test_a_remote_broker_that_reports_a_restore_gets_our_values(remote, direction):
    async with gateway(remote, {"pattern": "a", "direction": direction}) as edge:
        end = await remote.accept(subscribes=direction == "both")
        await retain(edge, a=b"new")
        await end.publishes(1)
        await until(lambda: bridge(edge).metrics.sent)
        await edge.restart()
        report = Property.USER_PROPERTY, (b"resume", b"409 generation-changed")
        end = await remote.accept(report, present=True, subscribes=direction == "both")
        again = await end.next(Publish)
        assert (again.payload, again.retain) == (b"new", True)


async def test_connections_that_end_before_their_suback_lose_no_change(remote):
    async with gateway(remote, {"pattern": "a", "direction": "both", "qos": 0}) as edge:
        await retain(edge, 0, a=b"x")
        for _ in range(3):
            end = await remote.accept()
            await end.next(Subscribe)
            end.abort()
        assert (await (await remote.accept(subscribes=True)).next(Publish)).payload == b"x"


async def test_a_value_that_an_operator_deletes_is_deleted_at_the_hub(broker):
    async with deployment(broker) as both:
        await retain(broker, a=b"x")
        await both.settle()
        await both.edge.core.router.retain_and_wait(b"a", b"", 0)
        await both.settle()
        assert both.values() == [{}, {}]


@asynccontextmanager
async def gateway_on_disk(hub, path, *patterns):
    """A gateway whose store is in this directory."""
    uplink = Uplink(free_port(), hub.port, 0)
    await uplink.restore()
    path.mkdir(exist_ok=True)
    backend = OnDisk("sqlite", path)
    try:
        async with gateway(uplink, *patterns, client_id="edge", backend=backend) as edge:
            both = Deployment(edge, hub, uplink)
            await both.settle()
            yield both
    finally:
        uplink.cut()


async def test_a_restored_gateway_downloads_what_it_has_written_since(broker, tmp_path):
    pattern = {"pattern": "#", "direction": "both"}
    data, backup = tmp_path / "data", tmp_path / "backup"
    async with gateway_on_disk(broker, data, pattern) as both:
        await retain(both.edge, a=b"1", b=b"1")
        await both.settle()
        async with both.outage():
            await retain(both.edge, c=b"pending")
            back_up(data / "sqlite", backup, now_ms=both.edge.clock.now_ms())
        await retain(both.edge, a=b"newer", b=b"")
        await both.settle()
    restore(backup, data / "sqlite", keep_in=tmp_path / "replaced")
    async with gateway_on_disk(broker, data, pattern) as both:
        at_hub = {b"a": b"newer", b"c": b"pending"}
        assert both.values() == [at_hub | {b"b": b"1"}, at_hub]


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("has_crossed", [False, True])
async def test_the_changes_in_a_backup_replace_only_older_values(
    broker, tmp_path, qos, has_crossed
):
    pattern = {"pattern": "#", "direction": "both", "qos": qos}
    data, backup = tmp_path / "data", tmp_path / "backup"
    wanted = dict.fromkeys([b"a", b"c", b"new"], b"pending")
    async with gateway_on_disk(broker, data, pattern) as both:
        await retain(both.edge, a=b"old", b=b"old", c=b"old", d=b"old")
        await both.settle()
        both.uplink.cut()
        await until(lambda: not bridge(both.edge).link)
        await retain(both.edge, a=b"first")
        await retain(both.edge, a=b"pending", b=b"", c=b"pending", d=b"pending", new=b"pending")
        back_up(data / "sqlite", backup, now_ms=both.edge.clock.now_ms())
        if has_crossed:
            await both.uplink.restore()
            await both.settle()
            await retain(broker, a=b"newer", b=b"newer", d=b"newer")
            await retain(both.edge, c=b"newer")
            await both.settle()
            wanted |= dict.fromkeys([b"a", b"b", b"c"], b"newer")
    restore(backup, data / "sqlite", keep_in=tmp_path / "replaced")
    async with gateway(
        both.uplink, pattern, client_id="edge", backend=OnDisk("sqlite", data)
    ) as edge:
        await retain(edge, d=b"after the restore")
    await broker.offline_session(b"backend", b"a")
    async with gateway_on_disk(broker, data, pattern) as both:
        await both.settle()
        assert both.values() == 2 * [wanted | {b"d": b"after the restore"}]
        assert (b"first" in await broker.history()) == bool(qos)


async def test_a_gateway_with_a_new_store_downloads_its_old_values_and_gets_no_echo(broker):
    async with deployment(broker) as old:
        await retain(old.edge, ours=b"1")
        await retain(broker, theirs=b"2")
        await old.settle()
    async with deployment(broker) as both:
        await both.settle()
        await both.settle()
        async with both.outage():
            pass
        assert both.values() == 2 * [{b"ours": b"1", b"theirs": b"2"}]
        received = bridge(both.edge).metrics.received
        await retain(both.edge, ours=b"3")
        await both.settle()
        assert (both.values()[1][b"ours"], bridge(both.edge).metrics.received) == (b"3", received)


async def test_during_a_download_a_replaced_value_is_skipped_and_an_answer_is_not(remote):
    async with gateway(remote, {"pattern": "#", "direction": "both"}) as edge:
        await edge.offline_session(b"device", b"#")
        edge.core.retained.keep(b"a", b"old", 1, SESSION)
        end = await remote.accept(subscribes=True)
        await connected(edge)
        await retain(edge, a=b"new", b=b"asked")
        await end.publishes(2)
        end.send(Publish(3, b"a", 1, b"old"), Publish(3, b"b", 2, b"done"))
        device = await edge.connect(b"device")
        assert await device.payloads(3) == [b"new", b"asked", b"done"]
        assert edge.core.retained.get(b"a").payload == b"new"


@pytest.mark.promise("P5")
async def test_a_message_that_passes_the_subscribe_of_a_download_arrives_once(broker):
    async with deployment(broker, 2, "in") as both:
        await both.edge.offline_session(b"device", (b"#", 2))
        await retain(broker, 2, a=b"1")
        await both.settle()
        for topic, payload in [(b"a", b"2"), (b"b", b"3")]:
            broker.core.router.publish(topic, payload, 1 + (topic == b"a"), retain=True)
        bridge(both.edge).link.synchronizer.begin_download([b"#"])
        await both.settle()
        assert await both.edge.history() == [b"1", b"2", b"3"]


@pytest.mark.promise("P5")
async def test_a_late_pubcomp_does_not_have_a_newer_value_sent_again(remote):
    async with gateway(remote) as edge:
        end = await remote.accept()
        await publish(edge, b"out/a", b"1", b"2", qos=2, retain=True)
        ids = [(await end.next(Publish)).packet_id for _ in range(2)]
        end.send(*map(Pubrec, ids))
        end.send(Pubcomp((await end.next(Pubrel)).packet_id))
        await until(lambda: bridge(edge).metrics.sent)
        assert not bridge(edge).parts.stored_state.topics


async def test_a_deletion_that_is_lost_is_sent_again_although_an_earlier_one_has_crossed(remote):
    async with gateway(remote) as edge:
        end = await remote.accept()
        await connected(edge)
        await publish(edge, b"out/a", b"", b"x", retain=True)
        await publish(edge, b"out/a", b"", qos=0, retain=True)
        await end.publishes(3)
        await until(lambda: bridge(edge).metrics.sent == 3)
        end.abort()
        again = await (await remote.accept(present=True)).next(Publish)
        assert (again.payload, again.retain) == (b"", True)


@pytest.mark.promise("P5")
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_download_that_is_cut_repeats_no_message(remote, restarts):
    async with gateway(remote, IN) as edge:
        await edge.offline_session(b"device", (b"in/#", 2))
        await retain(edge, 2, **{"in/a": b"1", "in/b": b"2"})
        end = await remote.accept(subscribes=True)
        if restarts:
            await edge.restart()
        else:
            end.send(Publish(5, b"in/a", 1, b"1"))
            await end.next(Pubrec)
            end.abort()
        end = await remote.accept(present=True, subscribes=restarts)
        rest = Publish(13, b"in/a", 1, b"1"), Publish(5, b"in/b", 2, b"2")
        end.send(*rest, Publish(5, b"in/a", 3, b"1"))
        for _ in range(3):
            await end.next(Pubrec)
        assert await edge.history() == [b"1", b"2", b"1"]


@pytest.mark.promise("P5")
async def test_a_remote_broker_that_clears_retain_doubles_no_value_and_deletes_none(broker):
    async with deployment(broker, 2, version=4, try_private=False) as both:
        await retain(both.edge, 2, ours=b"1")
        await both.settle()
        await both.edge.offline_session(b"device", (b"command", 2))
        await retain(broker, 2, command=b"open", ours=b"")
        await both.settle()
        async with both.outage():
            await both.edge.restart()
        assert both.values() == [{b"command": b"open", b"ours": b"1"}, {b"command": b"open"}]
        device = await both.edge.connect(b"device")
        assert await device.payloads(1) == [b"open"]
        await device.quiet()


@pytest.mark.parametrize("is_session_lost", [False, True])
async def test_without_bridge_state_only_topics_in_the_backlog_overwrite_the_hub(
    broker, is_session_lost
):
    """A store from an earlier release or from an import has no stored bridge state."""
    async with deployment(broker, version=4, try_private=False) as both:
        await retain(both.edge, a=b"old", b=b"old", c=b"old")
        await both.settle()
        async with both.outage():
            await retain(broker, 0, a=b"theirs")
            await retain(both.edge, b=b"ours", c=b"")
            if is_session_lost:
                await broker.core.forget(b"edge")
            await both.edge.restart()
            drop_others(both.edge.core.committer, both.edge.core.opened.states, ())
            await both.edge.restart()
        await both.settle()
        assert both.values() == 2 * [{b"a": b"theirs", b"b": b"ours"}]


@pytest.mark.parametrize("version", [4, 5])
async def test_a_value_that_mosquitto_had_sent_back_survives_the_import(broker, version):
    async with deployment(broker, version=version) as both:
        await retain(broker, a=b"theirs")
        await both.settle()
        async with both.outage():
            broker.core.retained.keep(b"a", b"theirs", 1, b"edge")
            await both.edge.restart()
            drop_others(both.edge.core.committer, both.edge.core.opened.states, ())
            await both.edge.restart()
        await both.settle()
        async with both.outage():
            pass
        assert both.values() == 2 * [{b"a": b"theirs"}]


async def test_a_reissued_dead_letter_is_retained_only_if_it_is_the_present_value(remote, disk):
    async with gateway(remote, {"pattern": "#"}, backend=disk) as edge:
        end = await remote.accept()
        await retain(edge, a=b"present", b=b"old")
        for _ in range(2):
            end.send(Puback((await end.next(Publish)).packet_id, Reason.NOT_AUTHORIZED))
        await until(lambda: bridge(edge).metrics.dead == 2)
        await retain(edge, b=b"")
        await end.publishes(1)
        for letter in await dead_letters(edge):
            await edge.core.committer.apply(Reissue(letter.id, edge.clock.now_ms(), b"operator"))
        await edge.core.reissued.look()
        again = {one.payload: one.retain for one in await end.publishes(2)}
        assert again == {b"present": True, b"old": False}


async def test_an_old_value_that_was_never_acknowledged_does_not_undo_a_change(remote):
    async with gateway(remote, {"pattern": "a", "direction": "both"}) as edge:
        end = await remote.accept(subscribes=True)
        end.send(Publish(3, b"a", 1, b"old"))
        await until(lambda: edge.core.retained.get(b"a"))
        await edge.restart()
        await retain(edge, a=b"new")
        await remote.dialled()
        await edge.restart()
        end = await remote.accept(present=True, subscribes=True)
        end.send(Publish(11, b"a", 1, b"old"))
        await until(lambda: bridge(edge).link.receiver.messages)
        assert edge.core.retained.get(b"a").payload == b"new"


async def test_a_value_beyond_the_gateways_retained_limit_is_not_deleted_at_the_hub(broker):
    bridges = bridged(broker.port, {"pattern": "#"})
    async with running(bridges=bridges, max_retained_messages=1) as edge:
        await retain(edge, a=b"1", b=b"2")
        await Deployment(edge, broker, None).settle()
        assert set(broker.core.retained.messages) == {b"a", b"b"}


@pytest.mark.promise("P5")
async def test_a_download_does_not_repeat_a_value_beyond_the_gateways_retained_limit(broker):
    bridges = bridged(broker.port, {"pattern": "#", "direction": "in", "qos": 2}, version=4)
    async with running(bridges=bridges, max_retained_messages=1) as edge:
        await edge.offline_session(b"device", (b"#", 2))
        both = Deployment(edge, broker, None)
        await both.settle()
        await retain(broker, 2, a=b"1", b=b"2")
        await both.settle()
        bridge(edge).link.connection.abort("cut")
        await connected(edge, 2)
        await both.settle()
        assert bridge(edge).link.receiver.messages == 2
        assert await edge.history() == [b"1", b"2"]


async def test_bridge_state_has_no_topic_in_its_keys_and_expires_with_the_session(remote, disk):
    async with gateway(remote, backend=disk) as edge:
        await publish(edge, b"out/secret", b"x", retain=True)
        await edge.restart(bridges=())
        await edge.restart()
        assert sum(key.startswith(STATE_PREFIX) for key in edge.core.opened.states) == 5
        assert b"secret" not in b"".join(edge.core.opened.states)
        edge.clock.advance(ms=1000 * (UNUSED_S + 1))
        await edge.core._expire()
        await edge.restart()
        await edge.restart()
        assert not any(key.startswith(STATE_PREFIX) for key in edge.core.opened.states)


async def test_after_an_import_queued_values_arrive_unless_the_gateway_has_changed_them(remote):
    async with gateway(remote, {"pattern": "#", "direction": "both"}) as edge:
        stored_state = bridge(edge).parts.stored_state
        stored_state.add(PendingTask.DRAIN)
        await retain(edge, changed=b"ours")
        panel = await edge.subscriber(b"panel", b"#")
        assert await panel.payloads(1) == [b"ours"]
        end = await remote.accept(subscribes=True)
        assert PendingTask.DOWNLOAD in stored_state
        values = (b"changed", b"theirs"), (b"mode", b"1"), (b"mode", b"2"), (b"end", b"3")
        for packet_id, (topic, payload) in enumerate(values, 1):
            end.send(Publish(1 << 1 | 1, topic, packet_id, payload))
        assert await panel.payloads(3) == [b"1", b"2", b"3"]
