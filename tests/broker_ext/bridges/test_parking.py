"""Messages that no pattern matches after an edit are parked, and return when a pattern matches."""

import asyncio
import json
import os
import shutil
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from broker_ext.admin.parked import outbox_discard, outbox_parked
from broker_ext.admin.trace import trace
from broker_ext.bridges.parking import OutboundParking
from broker_ext.bridges.syncing import BACKLOG_S
from broker_ext.config.bridges import BRIDGE_PREFIX, bridges_settings
from broker_ext.history.followers import UNUSED_S
from broker_ext.metrics.counters import DropReason
from broker_ext.retention.parked_search import RECOUNT_MS, ParkedSearch
from broker_ext.wire import (
    Pingreq,
    Pingresp,
    Puback,
    Pubcomp,
    Publish,
    Pubrel,
    Suback,
    Subscribe,
    Unsubscribe,
)
from storage.api.reports import PARKED_IN, PARKED_OUT
from storage.maintenance.files import database_file
from storage.maintenance.repair import repair
from storage.topics.filters import matches
from tests.broker_ext.bridges.steps import (
    SESSION,
    backlog,
    bridge,
    bridged,
    connected,
    dead_letters,
    gateway,
    in_time,
    losses,
    options,
    patterns,
    publish,
)
from tests.storage.harness import OnDisk
from tests.support.clock import pass_time
from tests.support.mqtt import running
from tests.support.retention import run_retention
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

OUTBOUND, INBOUND = SESSION + PARKED_OUT, SESSION + PARKED_IN


def numbered(count, start=0):
    return [b"%d" % number for number in range(start, start + count)]


def inbound(*filters, qos=1):
    return patterns(*filters, direction="in", qos=qos)


def listed(edge):
    """Return the patterns that the cure of each parked backlog names."""
    return sorted(one.patterns for one in edge.core.parked.current)


async def compact(edge):
    for _ in range(3):
        edge.clock.advance(ms=100_000)
        await run_retention(edge.core)


async def drained(edge):
    async def is_empty():
        return not await backlog(edge)

    await connected(edge)
    await until(is_empty)


@pytest.fixture
def usage(monkeypatch):
    told = SimpleNamespace(total=240 << 20, free=240 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: told)
    return told


# ---------------------------------------------------------------------------------- outbound


@pytest.mark.main_path
async def test_a_corrected_pattern_sends_the_parked_backlog_first(broker, remote, disk, caplog):
    async with gateway(remote, *patterns("meter/#"), backend=disk) as edge:
        await publish(edge, b"meter/1", *numbered(300))
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=bridged(broker.port, *patterns("metre/#")))
        await connected(edge)
        await publish(edge, b"meter/1", b"not queued")
        await compact(edge)
        assert (await backlog(edge), await backlog(edge, OUTBOUND)) == (0, 300)
        assert listed(edge) == [["meter/#"]]
        assert "parks 300 outbound message(s) of ['meter/#']" in caplog.text

        await edge.restart(bridges=bridged(broker.port, *patterns("meter/#")))
        await publish(edge, b"meter/1", b"new")
        assert await there.payloads(301) == [*numbered(300), b"new"]
        assert await edge.snapshot(OUTBOUND) is None
        assert await losses(edge) == await dead_letters(edge) == []


async def test_any_series_of_edits_loses_and_repeats_nothing(broker, remote, disk, seed):
    """An archive keeps every message in the history, so a wrong position would show."""
    chance = Random(seed)  # noqa: S311 - a seeded test
    topics = [b"a/1", b"a/2", b"b/1", b"b/2"]
    filters = ["#", "a/#", "a/+", "+/1", "a/1", "b/2", "b/#", "typo"]
    await broker.offline_session(b"reader", b"#")
    async with gateway(remote, *patterns("typo"), backend=disk) as edge:
        await edge.offline_session(b"archive", b"#")
        queued, number = set(), 0
        for _ in range(12):
            chosen, is_online = chance.sample(filters, chance.choice([1, 2])), chance.random() < 0.4
            port = broker.port if is_online else remote.port
            await edge.restart(bridges=bridged(port, *patterns(*chosen)))
            for topic in chance.sample(topics, 3):
                number += 1
                await publish(edge, topic, b"%d" % number)
                if any(matches(one.encode(), topic) for one in chosen):
                    queued.add(b"%d" % number)
            if is_online:
                await drained(edge)
        await edge.restart(bridges=bridged(broker.port, *patterns("#")))
        await drained(edge)
        sent = await broker.history()
        assert queued <= set(sent)
        assert len(sent) == len(set(sent))
        assert await edge.snapshot(OUTBOUND) is None
        assert await losses(edge) == []


async def test_a_narrowed_pattern_lets_the_history_shrink(broker, remote, disk):
    async with gateway(remote, *patterns("up/#"), backend=disk) as edge:
        await publish(edge, b"up/a", b"parked")
        await edge.restart(bridges=bridged(broker.port, *patterns("up/b")))
        await publish(edge, b"up/a", b"not stored")
        await publish(edge, b"up/b", *numbered(50))
        await drained(edge)
        await compact(edge)
        assert await edge.history() == [b"parked"]
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=bridged(broker.port, *patterns("up/#")))
        await publish(edge, b"up/b", b"end")
        assert await there.payloads(2) == [b"parked", b"end"]
        assert await losses(edge) == []
        # The parked record's filter notes the delivered messages behind its last offset.
        edge.noted_deletion = 1 + 50


@pytest.mark.parametrize("qos", [1, 2])
async def test_messages_in_flight_are_parked_too(broker, remote, disk, qos):
    async with gateway(remote, *patterns("up/#", qos=2), backend=disk, inflight=2) as edge:
        end = await remote.accept()
        await publish(edge, b"up/a", *numbered(5), qos=qos)
        in_flight = [(await end.next(Publish)).packet_id for _ in range(2)]
        await edge.restart(bridges=bridged(remote.port, *patterns("pu/#")))
        end = await remote.accept(present=True)
        if qos == 2:
            assert [(await end.next(Pubrel)).packet_id for _ in range(2)] == in_flight
        await drained(edge)
        await compact(edge)
        assert await backlog(edge, OUTBOUND) == 5
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=bridged(broker.port, *patterns("up/#")))
        assert await there.payloads(5) == numbered(5)
        assert await dead_letters(edge) == []


@pytest.mark.promise("P5")
async def test_a_slip_without_a_connection_leaves_the_exchanges_as_they_are(remote, disk):
    async with gateway(remote, *patterns("up/#", qos=2), backend=disk) as edge:
        end = await remote.accept()
        await publish(edge, b"up/a", b"in flight", qos=2)
        sent = await end.next(Publish)
        await edge.restart(bridges=bridged(remote.port, *patterns("pu/#")))
        await remote.dialled()
        await edge.restart(bridges=bridged(remote.port, *patterns("up/#", qos=2)))
        end = await remote.accept(present=True)
        await publish(edge, b"up/a", b"next", qos=2)
        assert await end.next(Publish) == sent._replace(flags=sent.flags | 8)
        assert (await end.next(Publish)).payload == b"next"


async def test_a_parked_value_does_not_undo_a_later_deletion(broker, remote):
    async with gateway(remote, *patterns("up/#")) as edge:
        await publish(edge, b"up/a", b"old", retain=True)
        await edge.restart(bridges=bridged(remote.port, *patterns("pu/#")))
        await publish(edge, b"up/a", b"", retain=True)
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=bridged(broker.port, *patterns("up/#")))
        assert await there.payloads(1) == [b"old"]
        assert broker.core.retained.get(b"up/a") is None


@pytest.mark.parametrize("slips_again", [False, True])
@pytest.mark.parametrize("has_traffic", [False, True])
async def test_parked_messages_return_after_a_release_without_parking_restored_the_pattern(
    broker, remote, disk, monkeypatch, slips_again, has_traffic
):
    async with gateway(remote, *patterns("up/#"), backend=disk) as edge:
        await publish(edge, b"up/a", *numbered(100))
        await publish(edge, b"up/b", b"deleted", retain=True)
        await edge.restart(bridges=bridged(remote.port, *patterns("pu/#")))
        with monkeypatch.context() as patch:
            patch.setattr(OutboundParking, "follow_patterns", AsyncMock())
            await edge.restart(bridges=bridged(broker.port, *patterns("up/#")))
            if has_traffic:
                await publish(edge, b"up/a", *numbered(10, 100))
            await publish(edge, b"up/b", b"", retain=True, qos=0)
            await drained(edge)
            await compact(edge)
            assert await backlog(edge, OUTBOUND) == 101
            await edge.stop()
        await edge.start(bridges=bridged(remote.port, *patterns("pu/#" if slips_again else "up/#")))
        there = await broker.subscriber(b"b", b"up/a")
        await edge.restart(bridges=bridged(broker.port, *patterns("up/#")))
        assert await there.payloads(100) == numbered(100)
        await drained(edge)
        assert broker.core.retained.get(b"up/b") is None
        assert await edge.snapshot(OUTBOUND) is None
        assert await losses(edge) == []
        edge.noted_deletion = 101 + 10 if has_traffic else 0  # delivered, behind the parked ones


async def test_parked_messages_follow_a_rename(broker, remote, disk):
    def cloud(to, pattern):
        return bridges_settings({"cloud": options(to.port, *patterns(pattern), client_id="edge")})

    async with gateway(remote, *patterns("up/#"), backend=disk, client_id="edge") as edge:
        await publish(edge, b"up/a", b"parked")
        await edge.restart(bridges=bridged(remote.port, *patterns("pu/#"), client_id="edge"))
        await edge.restart(bridges=cloud(remote, "pu/#"))
        await compact(edge)
        assert await backlog(edge, BRIDGE_PREFIX + b"cloud" + PARKED_OUT) == 1
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=cloud(broker, "up/#"))
        assert await there.payloads(1) == [b"parked"]


async def test_after_a_week_parked_messages_are_a_loss_with_receipts(remote, disk):
    settings = {"receipts": ("up/#",)}
    async with running(disk, bridges=bridged(remote.port, *patterns("up/#")), **settings) as edge:
        await edge.offline_session(b"archive", b"up/#")
        await publish(edge, b"up/a", b"parked")
        await publish(edge, b"up/b", b"kept")
        for _ in range(2):
            await edge.restart(bridges=bridged(remote.port, *patterns("up/b")), **settings)
            await publish(edge, b"up/a", b"for the archive")
            edge.clock.advance(ms=UNUSED_S * 500 + 1)
        backend = await edge.subscriber(b"backend", b"$events/#")
        await edge.core._expire()
        (lost,) = await edge.store.losses()
        assert (lost.client_id, lost.messages) == (OUTBOUND, 1)
        receipt = json.loads((await backend.next(Publish)).payload)
        assert (receipt["client_id"], receipt["topic"]) == ("$bridge/up", "up/a")
        assert edge.core.router.audience(b"up/a").log, "the archive still subscribes"


@pytest.mark.parametrize("pruned", ["reset", "skip"])
async def test_parked_messages_give_way_before_other_backlogs_at_a_limit(remote, disk, pruned):
    limits = {"max_messages": 100, "on_history_pruned": pruned}
    async with running(disk, bridges=bridged(remote.port, *patterns("up/#")), **limits) as edge:
        edge.may_lose = True
        await edge.offline_session(b"panel", b"alarm")
        await publish(edge, b"alarm", *numbered(70))
        await publish(edge, b"up/a", *numbered(25))
        await edge.restart(bridges=bridged(remote.port, *patterns("up/b")), **limits)
        await publish(edge, b"up/b", *numbered(10))
        await run_retention(edge.core)
        assert (await backlog(edge, b"panel"), await backlog(edge)) == (70, 10)
        (row,) = await outbox_parked(edge.core)
        assert 0 < await backlog(edge, OUTBOUND) == row["messages"] <= 20
        assert set(await losses(edge)) == {(OUTBOUND, 410, "max_messages")}


@pytest.mark.promise("P18")
async def test_queued_qos_0_gives_way_before_parked_messages(remote, disk):
    limits = {"max_messages": 100}
    async with running(disk, bridges=bridged(remote.port, *patterns("up/#")), **limits) as edge:
        await edge.offline_session(b"panel", b"chatter")
        await publish(edge, b"up/a", *numbered(25))
        await edge.restart(bridges=bridged(remote.port, *patterns("pu/#")), **limits)
        await publish(edge, b"chatter", *numbered(90), qos=0)
        await edge.settled()
        await run_retention(edge.core)
        assert 0 < await backlog(edge, b"panel") <= 75
        assert (await backlog(edge, OUTBOUND), await losses(edge)) == (25, [])


async def test_a_nearly_full_disk_deletes_no_parked_message(remote, disk, usage):
    async with gateway(remote, *patterns("up/#"), backend=disk) as edge:
        await publish(edge, b"up/a", *8 * [os.urandom(1 << 20)])
        await edge.restart(bridges=bridged(remote.port, *patterns("up/b")))
        while not edge.core.committer.is_nearly_full:
            usage.free -= 4 << 20
            await edge.core._expire()
        await run_retention(edge.core)
        assert (await backlog(edge, OUTBOUND), await losses(edge)) == (8, [])


@pytest.mark.parametrize("is_discarded", [False, True])
async def test_a_restored_pattern_sends_what_others_have_kept_unless_it_was_discarded(
    broker, remote, disk, is_discarded
):
    async with gateway(remote, *patterns("up/#"), backend=disk) as edge:
        await edge.offline_session(b"archive", b"up/#")
        await publish(edge, b"up/a", b"parked")
        await edge.restart(bridges=bridged(remote.port, *patterns("pu/#")))
        await publish(edge, b"up/a", b"meanwhile")
        if is_discarded:
            assert await outbox_discard(edge.core, bridge="up") == {"messages": 1}
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=bridged(broker.port, *patterns("up/#")))
        await publish(edge, b"up/a", b"new")
        wanted = [b"new"] if is_discarded else [b"parked", b"meanwhile", b"new"]
        assert await there.payloads(len(wanted)) == wanted


async def test_trace_shows_a_parked_message_and_no_other(remote, disk):
    async def outcomes(topic):
        rows = (await trace(edge.core, topic=topic))["subscribers"]
        return [(row["outcome"], "parked" in row["why"]) for row in rows]

    async with gateway(remote, *patterns("up/#"), backend=disk) as edge:
        await publish(edge, b"up/a", b"parked")
        await publish(edge, b"up/b", b"kept")
        await edge.restart(bridges=bridged(remote.port, *patterns("up/b", "up/c")))
        await publish(edge, b"up/c", b"later")
        assert await outcomes("up/a") == [("waits", True)]
        assert await outcomes("up/b") == await outcomes("up/c") == [("waits", False)]


# ----------------------------------------------------------------------------------- inbound


@pytest.mark.parametrize("version", [pytest.param(5, marks=pytest.mark.main_path), 4])
@pytest.mark.parametrize(
    "slip", [inbound("cmds/#"), inbound("cmd/3"), patterns("cmd/#")], ids=["typo", "narrow", "out"]
)
async def test_what_the_hub_has_queued_is_parked_and_delivered_once(
    broker, disk, slip, version, monkeypatch
):
    monkeypatch.setattr("broker_ext.bridges.syncing.BACKLOG_S", 5.0)

    async def restart(*topics):
        await edge.restart(bridges=bridged(broker.port, *topics, version=version))
        await connected(edge)

    async with gateway(broker, *inbound("cmd/#", qos=2), backend=disk, version=version) as edge:
        await connected(edge)
        await edge.offline_session(b"valve", b"cmd/#")
        await edge.stop()
        await publish(broker, b"cmd/1", *numbered(150), qos=2)
        await publish(broker, b"cmd/2", *numbered(150, 150))
        await edge.start(bridges=bridged(broker.port, *slip, version=version))
        await until(lambda: bridge(edge).metrics.unmatched == 300)
        await in_time(edge, lambda: not bridge(edge).session.outdated, broker)
        await publish(broker, b"cmd/1", b"not queued")
        assert (await backlog(edge, INBOUND), await backlog(edge, b"valve")) == (300, 0)
        assert not getattr(edge.core.metrics, DropReason.PUBLISH_DENIED)
        (row,) = (await trace(edge.core, topic="cmd/1"))["subscribers"]
        assert row["outcome"] == "waits"
        assert "parked" in row["why"]

        await restart(*inbound("cmd/2"))
        assert (await backlog(edge, INBOUND), await backlog(edge, b"valve")) == (150, 150)
        for _ in range(2):
            await restart(*inbound("cmd/#"))
        assert (await backlog(edge, INBOUND), await backlog(edge, b"valve")) == (0, 300)
        got = await (await edge.connect(b"valve")).payloads(300)
        assert got == numbered(150, 150) + numbered(150)


@pytest.mark.parametrize("version", [4, 5])
async def test_a_parked_value_is_retained_only_if_the_hub_still_has_it(broker, version):
    def values(at):
        found = {topic: at.core.retained.get(topic) for topic in topics}
        return {topic: value.payload for topic, value in found.items() if value}

    topics = b"cfg/same", b"cfg/deleted", b"cfg/changed", b"cfg/cleared"
    async with gateway(broker, *inbound("cfg/#"), version=version) as edge:
        await connected(edge)
        await publish(broker, b"cfg/cleared", b"old", retain=True)
        await in_time(edge, lambda: values(edge), broker)
        await edge.offline_session(b"valve", b"cfg/same")
        await edge.stop()
        for topic in topics:
            await publish(broker, topic, b"" if topic == b"cfg/cleared" else b"old", retain=True)
        await edge.start(bridges=bridged(broker.port, *inbound("cgf/#"), version=version))
        await until(lambda: bridge(edge).metrics.unmatched == 4)
        await in_time(edge, lambda: not bridge(edge).session.outdated, broker)
        await publish(broker, b"cfg/deleted", b"", retain=True)
        await publish(broker, b"cfg/changed", b"new", retain=True)
        await edge.restart(bridges=bridged(broker.port, *inbound("cfg/#"), version=version))
        await connected(edge)
        await in_time(edge, lambda: not bridge(edge).parts.remote_values.conflicts, broker)
        assert values(edge) == values(broker) == {b"cfg/same": b"old", b"cfg/changed": b"new"}
        assert await backlog(edge, b"valve") == 1


@pytest.mark.parametrize(("version", "new"), [(5, "cmds/#"), (5, "cmd/2"), (4, "cmds/#")])
async def test_an_inbound_backlog_may_take_any_time(broker, version, new, monkeypatch):
    """Time runs so fast that the backlog outlasts several timeouts."""
    payloads = numbered(3000)
    monkeypatch.setattr("broker_ext.bridges.syncing.BACKLOG_S", 5.0)
    more = {"version": version, "keep_alive": 3600, "ack_timeout": 3600}
    async with gateway(broker, *inbound("cmd/#"), **more) as edge:
        await connected(edge)
        await edge.stop()
        await publish(broker, b"cmd/1", *payloads)
        await edge.start(bridges=bridged(broker.port, *inbound(new), **more))
        await connected(edge)
        metrics = bridge(edge).metrics
        while (goal := metrics.unmatched + 100) < len(payloads):
            await until(lambda: metrics.unmatched >= goal)
            pass_time(edge, 1)
        await in_time(edge, lambda: not bridge(edge).session.outdated, broker)
        assert await backlog(edge, INBOUND) == len(payloads)


@pytest.mark.campaign
@pytest.mark.parametrize("new", ["cmds/#", "cmd/2"])
async def test_a_busy_link_lowers_an_outdated_filter_to_qos_0_before_it_unsubscribes(remote, new):
    async def second(qos):
        """Deliver a burst, and one message ahead of each PINGRESP. Return the requests."""
        message = Publish(qos << 1, b"cmd/1", 1 if qos else 0, b"x")
        before, requests = bridge(edge).link.receiver.messages, []
        end.send(*30 * [message])
        await until(lambda: bridge(edge).link.receiver.messages >= before + 30)
        pass_time(edge, 1)
        end.send(Pubrel(9))  # its answer ends this second
        while type(packet := await end.any()) is not Pubcomp:
            if type(packet) is Pingreq:
                end.send(message, Pingresp())
            elif type(packet) is Subscribe:
                end.send(Suback(packet.packet_id, bytes(len(packet.filters))))
                requests += [(one.filter, one.qos) for one in packet.filters]
            elif type(packet) is not Puback:
                requests.append(packet)
        return requests

    more = {"version": 4, "keep_alive": 3600, "ack_timeout": 3600, "retained_sync": "new_session"}
    async with gateway(remote, *inbound("cmd/#"), **more) as edge:
        await remote.accept(subscribes=True)
        await connected(edge)
        await edge.restart(bridges=bridged(remote.port, *inbound(new), **more))
        end = await remote.accept(present=True, subscribes=True)
        await connected(edge)
        requests = [one for _ in range(int(2.5 * BACKLOG_S)) for one in await second(1)]
        assert requests == [(b"cmd/#", 0)]
        parked = await backlog(edge, INBOUND)
        requests = [one for _ in range(int(BACKLOG_S) + 6) for one in await second(0)]
        assert [(type(one), one.filters) for one in requests] == [(Unsubscribe, (b"cmd/#",))]
        assert await backlog(edge, INBOUND) <= parked + 1


@pytest.mark.parametrize("version", [4, 5])
async def test_a_pattern_that_returns_while_it_is_drained_is_subscribed_anew(broker, version):
    async def granted():
        subscriptions = (await broker.snapshot(b"edge")).subscriptions
        return next(one.granted_qos for one in subscriptions if one.filter == b"cmd/#")

    more = {"version": version, "client_id": "edge"}
    async with gateway(broker, *inbound("cmd/#"), **more) as edge:
        await connected(edge)
        await edge.stop()
        await publish(broker, b"cmd/1", b"parked")
        await edge.start(bridges=bridged(broker.port, *inbound("cmds/#"), **more))
        await connected(edge)
        await in_time(edge, lambda: bridge(edge).link.synchronizer._draining, broker)
        await in_time(edge, lambda: bridge(edge).link.subscriptions.oldest is None, broker)
        assert await granted() == 0
        await publish(broker, b"cmd/mode", b"missed", retain=True)
        await until(lambda: bridge(edge).metrics.unmatched == 2)
        await edge.restart(bridges=bridged(broker.port, *inbound("cmd/#"), **more))
        await connected(edge)
        assert await granted() == 1
        await in_time(edge, lambda: edge.core.retained.get(b"cmd/mode"), broker)


@pytest.mark.parametrize("is_repaired", [False, True])
@pytest.mark.parametrize("direction", ["in", "out"])
@pytest.mark.parametrize("intact", [0, 2])
async def test_a_damaged_parked_message_is_a_listed_loss(
    broker, remote, tmp_path, direction, is_repaired, intact
):
    def bridges(pattern, to=broker):
        return bridged(to.port, *patterns(pattern, direction=direction))

    payloads, disk = [b"first", b"the damaged message", b"last"], OnDisk("sqlite", tmp_path)
    payloads = payloads if intact else payloads[1:2]
    async with running(disk, bridges=bridges("a/#")) as edge:
        edge.may_lose = True
        await connected(edge)
        await edge.restart(bridges=bridges("a/#", remote))
        source, target = (broker, edge) if direction == "in" else (edge, broker)
        for payload in payloads:
            await publish(source, b"a/1", payload)
        await edge.restart(bridges=bridges("typo/#"))
        await until(lambda: direction == "out" or bridge(edge).metrics.unmatched == len(payloads))
        await target.offline_session(b"reader", b"a/#")
        await edge.core.retention.compaction.run(indexes_all=True)
        data = edge.store.inner.directory
        await edge.stop()
        file = database_file(data, "sqlite")
        file.write_bytes(file.read_bytes().replace(b"the damaged", b"the dimaged"))
        if is_repaired:
            repair(data, keep_in=data / "damaged")
        await edge.start(bridges=bridges("a/#"))
        await connected(edge)
        await publish(source, b"a/1", b"new")
        wanted = [b"first", b"last", b"new"] if intact else [b"new"]
        assert await (await target.connect(b"reader")).payloads(len(wanted)) == wanted
        reason = "history-pruned" if is_repaired else "damaged"
        assert (INBOUND if direction == "in" else SESSION, 410, reason) in await losses(edge)
        assert await outbox_parked(edge.core) == []
        edge.store.check = AsyncMock(return_value=[])  # it would find the damage


async def test_a_parked_backlog_is_counted_only_when_it_may_have_changed(remote, disk, monkeypatch):
    async def counted():
        calls.clear()
        await edge.core.parked.look()
        return sorted(one["messages"] for one in await outbox_parked(edge.core)), len(calls)

    def spy(search, snapshot):
        calls.append(snapshot)
        return count(search, snapshot)

    calls, count = [], ParkedSearch._count
    monkeypatch.setattr(ParkedSearch, "_count", spy)
    monkeypatch.setattr("broker_ext.broker.PARKED_LOOK_S", 3600.0)
    async with gateway(remote, *patterns("up/#"), backend=disk) as edge:
        await edge.offline_session(b"archive", b"#")
        await publish(edge, b"up/a", *numbered(5))
        await edge.restart(bridges=bridged(remote.port, *patterns("new/#")))
        await edge.restart(bridges=())
        await edge.core.parked.look()
        await publish(edge, b"up/a", b"not parked")
        assert await counted() == ([5], 0)
        await publish(edge, b"new/a", b"for the removed bridge")
        assert await counted() == ([1, 5], 1)
        assert await counted() == ([1, 5], 0)
        edge.clock.advance(ms=RECOUNT_MS)
        assert await counted() == ([1, 5], 2)


async def test_a_start_does_not_wait_for_a_slow_count(remote, disk, monkeypatch):
    async def slow_count(search, snapshot):
        await has_started.wait()
        return await count(search, snapshot)

    has_started, count = asyncio.Event(), ParkedSearch._count
    monkeypatch.setattr("broker_ext.broker.PARKED_LOOK_S", 3600.0)
    async with gateway(remote, *patterns("meter/#"), backend=disk) as edge:
        await publish(edge, b"meter/1", b"parked")
        edge.timers = True
        with monkeypatch.context() as slow:
            slow.setattr("broker_ext.retention.parked_backlogs.FIRST_LOOK_S", 0.01)
            slow.setattr(ParkedSearch, "_count", slow_count)
            await edge.restart(bridges=bridged(remote.port, *patterns("metre/#")))
        assert not listed(edge)
        has_started.set()
        await until(lambda: listed(edge) == [["meter/#"]])


async def test_the_cure_names_only_patterns_with_messages_and_ends_with_their_return(
    broker, remote, disk, monkeypatch
):
    monkeypatch.setattr("broker_ext.broker.PARKED_LOOK_S", 3600.0)
    correct = *patterns("up/#", "up/+", "idle/#"), *inbound("cmd/#")
    async with gateway(broker, *correct, backend=disk) as edge:
        await connected(edge)
        await edge.restart(bridges=bridged(remote.port, *correct))
        await publish(edge, b"up/a", b"parked")
        await publish(broker, b"cmd/1", b"parked")
        for up, cmd in ("pu/#", "cdm/#"), ("upp/#", "cmdd/#"):
            await edge.restart(bridges=bridged(broker.port, *patterns(up), *inbound(cmd)))
            await connected(edge)
            await until(lambda: backlog(edge, INBOUND))
        await edge.core.parked.look()
        assert [sorted(one) for one in listed(edge)] == [["cmd/#"], ["up/#", "up/+"]]
        with monkeypatch.context() as large:  # a large backlog is not examined
            large.setattr("broker_ext.history.parked.EXAMINED_MAX", 0)
            edge.core.parked.search = ParkedSearch(edge.core.committer)
            await edge.core.parked.look()
        assert {"idle/#", "up/#", "up/+"} <= set(listed(edge)[-1])
        await edge.restart(bridges=bridged(remote.port, *correct))
        await until(lambda: not listed(edge))


async def test_on_a_nearly_full_disk_unmatched_messages_stay_at_the_hub(remote, disk, usage):
    async with gateway(remote, *inbound("cmd/#"), backend=disk) as edge:
        await remote.accept(subscribes=True)
        await connected(edge)
        await edge.restart(bridges=bridged(remote.port, *inbound("cmds/#")))
        end = await remote.accept(present=True, subscribes=True)
        usage.free = 0
        await edge.core._expire()
        end.publish(b"cmd/1", b"x", packet_id=1)
        await until(lambda: "nearly full" in bridge(edge).trouble)
        assert bridge(edge).metrics.unmatched == 0
