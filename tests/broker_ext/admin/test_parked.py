"""The backlog of a removed sink, bridge or handler is at risk, and can be deleted early."""

import asyncio
import json
import socket
from contextlib import asynccontextmanager, suppress

import pytest

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.losses import losses
from broker_ext.admin.parked import outbox_discard
from broker_ext.admin.problems import problems
from broker_ext.admin.trace import trace
from broker_ext.config.sinks import WebhookSettings
from broker_ext.history.followers import UNUSED_S
from storage.api import Entry
from storage.api.errors import StoreUnavailable
from storage.commit.queues import Producer
from storage.system.clock import SystemClock
from tests.broker_ext.admin.all_shards.fleet import fleet_in, id_on
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.dashboard import opened
from tests.broker_ext.admin.steps import park, samples
from tests.broker_ext.bridges.steps import OUT, SESSION, bridged, connected, gateway, patterns
from tests.broker_ext.inline.programs import create, subscribe
from tests.broker_ext.sinks.steps import backlog, publish, sink
from tests.storage.harness import BACKENDS
from tests.support.mqtt import running
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

each_kind = pytest.mark.parametrize("kind", ["sink", "bridge"])
NAMES = {"sink": "alerts", "bridge": "up"}


@asynccontextmanager
async def outage(kind, backend):
    """A broker with 300 messages for an unreachable webhook or bridge, and that one's options."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        url = f"http://127.0.0.1:{port}/"
        hook = WebhookSettings(name="alerts", filters=("alerts/#",), url=url, outstanding=100)
        bridges = bridged(port, OUT | {"pattern": "alerts/#"})
        options = {"sinks": (hook,)} if kind == "sink" else {"bridges": bridges}
        async with running(backend, **options) as broker:
            await publish(broker, *[b"1"] * 300)
            if kind == "sink":
                await until(lambda: sink(broker).trouble and sink(broker).metrics.fed == 100)
            yield broker, options


async def remove(broker):
    await broker.restart(sinks=(), bridges=())


async def parked(broker):
    found = (await losses(broker.core))["parked"]
    return [(one["kind"], one["name"], one["messages"]) for one in found]


async def lost(broker):
    await broker.settled()
    found = (await losses(broker.core))["recent"]
    return [(one["client_id"], one["messages"], one["reason"]) for one in found]


async def problem_rows(broker):
    return [one for one in (await problems(broker.core))["problems"] if one["kind"] == "parked"]


@pytest.mark.main_path
@each_kind
async def test_a_removed_backlog_is_at_risk_until_it_is_configured_again(kind, disk, tmp_path):
    async with outage(kind, disk) as (broker, options):
        name = NAMES[kind]
        assert await parked(broker) == []
        await remove(broker)
        assert await parked(broker) == [(kind, name, 300)]
        found = await samples(broker)
        assert (found["parked_messages",], found["parked_left_seconds",]) == (300, UNUSED_S)
        async with controlled(broker, tmp_path):
            history, listed, health = [
                " ".join((await command(tmp_path, word)).output.split())
                for word in ("history", "problems", "health")
            ]
        assert f"{kind} {name} at risk: 300 queued, deleted in" in history
        assert "no backlog is at risk" not in history
        assert f"${kind}/{name}" in listed
        for printed in (history, listed):
            assert f"configure it under the name '{name}' again" in printed
            assert f"amqtt-durable outbox discard --{kind} {name}" in printed
            assert "still queues new messages" in printed
            assert "repeats what the new name has delivered" in printed
        assert "warning parked" in health
        await broker.restart(**options)
        assert (await parked(broker), await problem_rows(broker), await lost(broker)) == (
            [],
            [],
            [],
        )
        assert ("parked_left_seconds",) not in await samples(broker)


@each_kind
async def test_the_deadline_deletes_the_whole_backlog_as_one_loss(kind, disk):
    async with outage(kind, disk) as (broker, _):
        await remove(broker)
        broker.clock.advance(ms=UNUSED_S * 1000 - 1)
        await broker.core._expire()
        assert await parked(broker) == [(kind, NAMES[kind], 300)]
        broker.clock.advance(ms=1)
        await broker.core._expire()
        assert (await parked(broker), await problem_rows(broker)) == ([], [])
        assert (await losses(broker.core))["dropped"]["session_expired"] == 300
        await broker.restart()
        assert await lost(broker) == [(NAMES[kind], 300, "parked")]
        assert not (await backlog(broker)).waiting


@each_kind
async def test_a_backlog_that_returns_after_its_deadline_is_a_listed_loss(kind, disk):
    async with outage(kind, disk) as (broker, options):
        await remove(broker)
        await broker.stop()
        broker.clock.advance(ms=UNUSED_S * 1000)
        await broker.start(**options)
        in_history = 200 if kind == "sink" else 300  # the sink still delivers its outbox
        assert await lost(broker) == [(NAMES[kind], in_history, "session-expired")]


@pytest.mark.main_path
@each_kind
async def test_one_command_deletes_a_parked_backlog_and_no_other(kind, disk, tmp_path):
    async with outage(kind, disk) as (broker, _):
        name = NAMES[kind]
        with pytest.raises(OperationRefused, match="has no parked messages"):
            await outbox_discard(broker.core, **{kind: name})
        await remove(broker)
        with pytest.raises(OperationRefused, match=f"there are some of {kind} '{name}'"):
            await outbox_discard(broker.core, **{"sink" if kind == "bridge" else "bridge": name})
        words = "outbox", "discard", f"--{kind}", name
        async with controlled(broker, tmp_path):
            assert "300 message(s) would" in (await command(tmp_path, *words, "--dry-run")).output
            assert await parked(broker) == [(kind, name, 300)]
            assert "300 message(s) are deleted" in (await command(tmp_path, *words)).output
        assert (await parked(broker), await problem_rows(broker)) == ([], [])
        head = broker.core.committer.head
        await publish(broker, b"nobody needs this")
        assert broker.core.committer.head == head
        await broker.restart()
        assert await lost(broker) == [(name, 300, "deleted")]


@pytest.mark.parametrize("nth", [1, 2, 3])
async def test_an_interrupted_deletion_lists_every_message_once(disk, nth):
    async with outage("sink", disk) as (broker, _):
        await remove(broker)
        await broker.settled()
        broker.store.fail_submit(StoreUnavailable("the disk is gone"), nth=nth, times=1_000_000)
        with suppress(StoreUnavailable):
            await outbox_discard(broker.core, sink="alerts")
        await broker.crash_and_restart()
        if await parked(broker):
            assert await parked(broker) == [("sink", "alerts", 300)]
            await outbox_discard(broker.core, sink="alerts")
        assert await lost(broker) == [("alerts", 300, "deleted")]


async def test_two_requests_at_once_list_the_loss_once(disk):
    async with outage("sink", disk) as (broker, _):
        await remove(broker)
        requests = [outbox_discard(broker.core, sink="alerts") for _ in range(2)]
        assert {"messages": 300} in await asyncio.gather(*requests, return_exceptions=True)
        await broker.restart()
        assert await lost(broker) == [("alerts", 300, "deleted")]


@each_kind
async def test_the_commands_work_on_a_stopped_store(kind, tmp_path):
    backend = BACKENDS["sqlite"](tmp_path)
    async with outage(kind, backend) as (broker, _):
        name, data = NAMES[kind], backend._path
        broker.clock.advance(ms=SystemClock().now_ms() - broker.clock.now_ms())
        await remove(broker)
        await broker.stop()
        (row,) = json.loads((await command(data, "outbox", "parked", "--json")).output)
        assert (row["name"], row["messages"]) == (name, 300)
        done = await command(data, "outbox", "discard", f"--{kind}", name)
        assert "300 message(s) are deleted" in done.output
        assert "no messages are parked" in (await command(data, "outbox", "parked")).output
        await broker.start()
        assert await lost(broker) == [(name, 300, "deleted")]


async def test_a_removed_sink_without_messages_is_no_problem(disk):
    hook = WebhookSettings(name="alerts", filters=("alerts/#",), url="http://127.0.0.1:1/")
    async with running(disk, sinks=(hook,)) as broker:
        await remove(broker)
        assert (await parked(broker), await problem_rows(broker)) == ([], [])
        await publish(broker, b"1")
        await broker.core.parked.look()
        assert [one["client_id"] for one in await problem_rows(broker)] == ["$sink/alerts"]


async def test_a_removed_handler_is_at_risk_until_it_is_forgotten(durable_broker):
    broker = durable_broker
    await create(broker, ["alerts/#"])
    await publish(broker, b"1", b"2")
    await broker.restart()
    (row,) = (await losses(broker.core))["parked"]
    assert (row["kind"], row["messages"], row["deadline_ms"]) == ("handler", 2, 0)
    assert f"forget '$inline/{row['name']}'" in row["advice"]
    assert (await problems(broker.core))["problems"] == [], "the program may still be starting"
    await broker.core.forget(f"$inline/{row['name']}".encode())
    assert await parked(broker) == []


async def test_a_name_that_is_opened_after_the_start_is_not_at_risk(durable_broker):
    broker = durable_broker
    await create(broker, ["alerts/#"])
    await publish(broker, b"1")
    await broker.restart()
    assert await parked(broker) == [("handler", "app", 1)]
    async with subscribe(broker, ["alerts/#"]):
        assert await parked(broker) == []
    assert await parked(broker) == []


async def test_a_queue_without_a_record_is_kept_until_a_sink_of_its_name_is_discarded(disk):
    """An earlier release left such a queue behind a removed sink. A plugin's looks the same."""
    hook = WebhookSettings(name="alerts", filters=("a",), url=f"http://127.0.0.1:{free_port()}/")
    async with running(disk) as broker:
        await Producer(broker.core.committer, b"alerts").enqueue(Entry(0, b"a", b"1", 1))
        await broker.restart()
        broker.clock.advance(ms=2 * UNUSED_S * 1000)
        await broker.core._expire()
        assert (await parked(broker), (await backlog(broker)).waiting) == ([], 1)
        await broker.restart(sinks=(hook,))
        await until(lambda: sink(broker).trouble)
        await remove(broker)
        assert await outbox_discard(broker.core, sink="alerts") == {"messages": 1}


async def test_a_deleted_member_has_no_loss_and_its_group_keeps_its_name(broker):
    await broker.offline_session(b"worker", b"$share/g/alerts/#")
    await broker.offline_session(b"keeps-the-message", b"alerts/#")
    await publish(broker, b"1", topic=b"alerts/1")
    await broker.core.forget(b"worker")
    await broker.turns(lambda: not broker.core.groups.groups)
    assert await lost(broker) == [("$share/g/alerts/#", 1, "last-member-left")]
    traced = (await trace(broker.core, topic="alerts/1"))["subscribers"]
    assert [one["client_id"] for one in traced if one["outcome"] == "lost"] == ["$share/g/alerts/#"]


async def test_the_dashboard_shows_a_parked_backlog(disk, tmp_path, chromium):
    async with outage("sink", disk) as (broker, _):
        await remove(broker)
        async with opened(broker, tmp_path, chromium) as (page, _):
            await asyncio.to_thread(page.shows, "nothing delivers 300 queued messages", ".need")
            await asyncio.to_thread(page.shows, "$sink/alerts", "section:has(#problems)")
            await asyncio.to_thread(page.click, "Delivery")
            await asyncio.to_thread(page.shows, "removed, messages parked", "section:has(#sinks)")
            assert "more" not in await asyncio.to_thread(page.text, ".need [role=status]")
            for text in ("At risk: 300 messages of sink", "outbox discard --sink alerts"):
                await asyncio.to_thread(page.shows, text, "section:has(#losses)")


async def test_outbound_messages_without_a_pattern_are_parked_beside_the_backlog(disk):
    async with outage("bridge", disk) as (broker, options):
        await publish(broker, b"wanted", topic=b"alerts/b")
        port = options["bridges"][0].addresses[0].port
        await broker.restart(bridges=bridged(port, OUT | {"pattern": "alerts/b"}))
        assert await parked(broker) == [("bridge", "up", 300)]
        (row,) = await problem_rows(broker)
        assert row["client_id"] == "$bridge/up"
        assert "restore the pattern for 'alerts/#'" in row["text"]
        assert await outbox_discard(broker.core, bridge="up") == {"messages": 300}
        assert await lost(broker) == [("up (parked outbound)", 300, "deleted")]
        await broker.restart(**options)
        assert (await broker.store.backlog(SESSION)).messages == 1


async def test_the_advice_for_messages_without_a_pattern_names_their_removed_bridge(disk):
    async with outage("bridge", disk) as (broker, options):
        port = options["bridges"][0].addresses[0].port
        await broker.restart(bridges=bridged(port, OUT | {"pattern": "alerts/b"}))
        await broker.restart(bridges=())
        (row,) = await problem_rows(broker)
        assert "no longer configured" in row["text"]
        assert "name 'up' again, with an outbound pattern for 'alerts/#'" in row["text"]


async def test_inbound_messages_without_a_pattern_are_parked_until_their_deadline(broker, disk):
    async with gateway(broker, *patterns("cmd/#", direction="in"), backend=disk) as edge:
        await connected(edge)
        await edge.stop()
        await publish(broker, *[b"1"] * 50, topic=b"cmd/1")
        await edge.start(bridges=bridged(broker.port, *patterns("cmds/#", direction="in")))

        async def are_parked():
            return await parked(edge) == [("bridge", "up", 50)]

        await until(are_parked)
        await edge.core.parked.look()
        (row,) = await problem_rows(edge)
        assert "No inbound pattern" in row["text"]
        assert "'cmd/#'" in row["text"]
        edge.clock.advance(ms=UNUSED_S * 1000)
        await edge.core._expire()
        assert await lost(edge) == [("up (parked inbound)", 50, "parked")]


async def test_shards_list_their_losses_and_parked_backlogs_together(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        await park(fleet.brokers[0], b"erp", "cmd")
        await fleet.brokers[2].offline_session(id_on(2), b"cmd")
        for shard in (0, 2):
            await publish(fleet.brokers[shard], b"1", b"2", topic=b"cmd")
        await fleet.brokers[2].connect(id_on(2), clean=True)
        (row,) = (await fleet.ask("losses"))["parked"]
        assert [row] == await fleet.ask("outbox_parked")
        assert await fleet.ask("outbox_discard", sink="erp") == {"messages": 2}
        report = await fleet.ask("losses")
        assert report["parked"] == []
        assert {one["client_id"] for one in report["recent"]} == {"erp", id_on(2).decode()}
