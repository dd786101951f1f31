"""Shards still serve their sessions when a disk is nearly full or the shared log is stuck.

A "full shard" has a nearly full disk. A "stuck log" accepts no records.

The fixture ``disk`` sets the free disk space of shard 1. ``trimmed`` waits until a record has been
deleted from the shared log. ``resume_of`` returns the notice in a client's CONNACK.
"""

import shutil
from unittest.mock import AsyncMock, patch

import pytest

from broker_ext.shards.log import writer
from broker_ext.shards.log.stream import SharedStream
from broker_ext.wire import Puback, Pubcomp, Pubrec, Pubrel, Reason
from storage.api import Advance
from storage.api.errors import StoreUnusable
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers, disk, shards, short_timeouts  # noqa: F401
from tests.broker_ext.shards.steps import resume_of, trimmed
from tests.support.mqtt import will
from tests.support.waiting import until

# ruff: noqa: F811 - fixtures

pytestmark = [pytest.mark.campaign, pytest.mark.promise("P11")]

GROUP = b"$share/g/t"


@pytest.fixture
def _soon_stuck(monkeypatch):
    monkeypatch.setattr(writer, "STUCK_S", 0.2)
    monkeypatch.setattr(writer, "STUCK_AGAIN_S", 0.02)


def states(shard):
    return [state.state for state in shard.shard.states()]


async def test_a_full_shard_starts_behind_the_log_and_serves_backlogs(disk, shards):
    name, publisher = await shards.offline_session(1, b"t"), await shards.connect(0)
    await publisher.deliver(b"t", b"stored")
    await shards.settle()
    await disk.fill(shards[1])
    await publisher.deliver(b"t", b"in the log")
    for _ in range(2):
        await shards[1].crash_and_restart()
    assert states(shards[1])[1] == "stalled"
    device = await shards.connect(name)
    assert await device.payloads(1) == [b"stored"]
    await device.quiet()
    await disk.free(shards[1])
    assert await device.payloads(1) == [b"in the log"]
    await shards.settle()
    await device.quiet()


async def test_a_new_full_shard_starts_only_if_it_has_missed_no_messages(disk, tmp_path):
    disk.leave(1 << 24)
    async with sharded(tmp_path) as shards:
        await until(lambda: states(shards[0]) == ["up", "stalled"])
        await disk.free(shards[1])
        await shards.settle()
        await trimmed(shards, 0, 1)
        await shards[1].stop()
        shutil.rmtree(tmp_path / "1")
        (tmp_path / "1").mkdir()
        disk.leave(1 << 24)
        for _ in range(2):
            with pytest.raises(StoreUnusable, match="may have missed messages"):
                await shards[1].start()


@pytest.mark.promise("P5")
async def test_a_full_shard_remembers_a_packet_id_from_the_log_until_pubrel(disk, shards):
    watcher, publisher = await shards.subscriber(0, (b"t", 2)), await shards.connect(1)
    await shards.settle()
    shards[1].member.reader.halt()  # so only the log has the packet id
    publisher.publish(b"t", b"once", 2, packet_id=7)
    assert await watcher.payloads(1) == [b"once"]
    await disk.fill(shards[1])
    await shards[1].crash_and_restart()
    publisher = await shards.connect(publisher.client_id)
    publisher.publish(b"t", b"once", 2, packet_id=7, dup=True)
    await publisher.next(Pubrec)
    publisher.send(Pubrel(7))
    await publisher.next(Pubcomp)
    await disk.free(shards[1])
    publisher.publish(b"t", b"new", 2, packet_id=7)
    assert await watcher.payloads(1) == [b"new"]


@pytest.mark.promise("P9")
async def test_a_full_shard_publishes_a_will_once_and_lets_its_device_return(disk, shards):
    watchers = [await shards.subscriber(n, b"w") for n in (0, 1)]
    device = await shards.connect(1, will=will(b"w"))
    await disk.fill(shards[1])
    await device.cut()
    assert await watchers[0].payloads(1) == [b"gone"]
    await (await shards.connect(device.client_id, will=will(b"w"))).disconnect()
    await shards[1].core.committer.drain()
    await disk.free(shards[1])
    assert await watchers[1].payloads(1) == [b"gone"]
    await shards[1].crash_and_restart()
    shards[1].recover_wills()
    await shards.settle()
    await watchers[0].quiet()


@pytest.mark.promise("P18")
async def test_on_a_full_shard_clients_subscribe_and_qos0_flows_once_both_ways(disk, shards):
    await disk.fill(shards[1])
    clients = [await shards.subscriber(n, b"t", clean=True) for n in (0, 1)]
    for client in clients:
        client.publish(b"t", client.client_id, 0, retain=True)
        for one in clients:
            assert await one.payloads(1) == [client.client_id]
    late = await shards.subscriber(1, b"t", clean=True)
    assert await late.payloads(1) == [clients[1].client_id]
    await disk.free(shards[1])
    await shards.settle()
    for client in (*clients, late):
        await client.quiet()


@pytest.mark.promise("P15")
async def test_a_full_shard_leaves_the_messages_of_a_group_to_the_others(disk, shards):
    member, _ = [await shards.subscriber(n, GROUP) for n in (0, 1)]
    await disk.fill(shards[1])
    await until(lambda: shards[0].member.effects.table.membership(GROUP, 1).is_stalled)
    payloads = [b"%d" % number for number in range(10)]
    await (await shards.connect(0)).deliver(b"t", *payloads)
    assert await member.payloads(10) == payloads


@pytest.mark.promise("P15")
async def test_a_full_shard_serves_its_group_backlog_but_is_assigned_no_new_messages(disk, shards):
    name, publisher = await shards.offline_session(1, GROUP), await shards.connect(0)
    await publisher.deliver(b"t", b"stored")
    await shards.settle()
    await disk.fill(shards[1])
    await until(lambda: shards[0].member.effects.table.membership(GROUP, 1).is_stalled)
    healthy = await shards.offline_session(0, GROUP)
    own = await shards.connect(name)
    assert await own.payloads(1) == [b"stored"]
    await own.disconnect()
    payloads = [b"%d" % number for number in range(10)]
    await publisher.deliver(b"t", *payloads)
    assert await (await shards.connect(healthy)).payloads(10) == payloads


@pytest.mark.usefixtures("_soon_stuck")
async def test_a_full_shard_starts_on_the_log_that_it_has_filled(disk, tmp_path, monkeypatch):
    monkeypatch.setattr(SharedStream, "trim", AsyncMock())  # a late trim would free space
    async with sharded(tmp_path, log_max_bytes=1 << 20) as shards:
        name, publisher = await shards.offline_session(1, b"t"), await shards.connect(0)
        await publisher.deliver(b"t", b"stored")
        await shards.settle()
        await disk.fill(shards[1])
        await publisher.deliver(b"other", bytes(200_000))
        await shards[1].crash()
        stream = shards[0].member.stream
        size = (await stream.state()).bytes + 10
        config = (await stream._ask(stream.subjects.info, {}))["config"]
        await stream._ask(stream.subjects.update, config | {"max_bytes": size})
        object.__setattr__(shards[1].settings.shards, "log_max_bytes", size)
        await shards[1].start()
        await until(lambda: "refuses records" in shards[1].shard.log_state().trouble)
        assert await (await shards.connect(name)).payloads(1) == [b"stored"]
        await disk.free(shards[1])
        await until(lambda: shards[1].member.reader.at >= shards[0].member.writer.last)


@pytest.mark.usefixtures("_soon_stuck", "short_timeouts")
async def test_a_full_shard_that_stops_all_others_can_be_given_up_while_it_runs(disk, tmp_path):
    async with sharded(tmp_path, 3, log_max_bytes=1 << 20) as shards:
        name, publisher = await shards.offline_session(1, b"t"), await shards.connect(0)
        await disk.fill(shards[1])
        for _ in range(20):
            publisher.publish(b"t", bytes(100_000))
        await until(lambda: "--give-up" in shards[0].shard.log_state().trouble)
        await until(lambda: shards[0].shard.states()[1].state == "stalled")
        with pytest.raises(ValueError, match="shard 2 is not down"):
            await shards[0].shard.give_up(2)
        await shards[0].shard.give_up(1)
        await until(lambda: shards[1].has_given_way)
        await shards[1].crash()
        with pytest.raises(StoreUnusable, match="given up, and its disk is nearly full"):
            await shards[1].start()
        for _ in range(20):
            await publisher.next(Puback)
        disk.leave(1 << 29)
        await shards[1].start()
        assert resume_of(await shards.connect(name, version=5)) == b"410 shard-given-up"


@pytest.mark.usefixtures("_soon_stuck")
async def test_on_a_stuck_log_clients_subscribe_and_retained_qos0_flows(shards):
    publisher, far = await shards.connect(0), await shards.subscriber(1, b"t")
    for one in shards:
        one.member.stream.append = lambda *_, **__: None
    publisher.publish(b"t", b"older", 0, retain=True)
    await until(lambda: states(shards[1])[0] == "stalled")
    publisher.publish(b"t", b"newer", 0, retain=True)
    assert await far.payloads(1) == [b"newer"]
    for home in (0, 1):
        late = await shards.subscriber(home, b"t", clean=True)
        assert await late.payloads(1) == [b"newer"]
    for one in shards:
        del one.member.stream.append
    await until(lambda: states(shards[1])[0] == "up")
    await shards.settle()
    assert [one.core.retained.get(b"t").payload for one in shards] == [b"newer"] * 2


@pytest.mark.promise("P9")
@pytest.mark.usefixtures("_soon_stuck")
async def test_on_a_stuck_log_messages_of_a_reconnected_device_do_not_overtake_its_will(shards):
    watcher = await shards.subscriber(1, b"state")
    device = await shards.connect(0, will=will(b"state", b"offline"))
    stream = shards[0].member.stream
    append, stream.append = stream.append, lambda *_, **__: None
    await device.cut()
    device = await shards.connect(device.client_id, will=will(b"state", b"offline"))
    device.publish(b"state", b"online", 0)
    await device.quiet()
    stream.append = append
    assert await watcher.payloads(2) == [b"offline", b"online"]


@pytest.mark.promise("P12")
@pytest.mark.usefixtures("_soon_stuck")
async def test_connect_is_refused_if_its_events_would_pile_up_behind_a_stuck_log(tmp_path):
    async with sharded(tmp_path, events=True, commit_bytes_max=100_000) as shards:
        publisher = await shards.connect(0)
        stream = shards[0].member.stream
        append, stream.append = stream.append, lambda *_, **__: None
        publisher.publish(b"t", bytes(100_000))
        await until(lambda: shards[0].member.writer.is_stuck)
        connack = await (await shards[0].dial()).connect(shards.name_on(0), version=5)
        stream.append = append
        assert connack.reason == Reason.SERVER_UNAVAILABLE


async def test_a_nats_outage_is_detected_although_nobody_publishes(shards):
    shards.nats.kill()
    await until(lambda: not shards[0].core.is_writing and states(shards[0])[0] == "stalled")
    await shards.nats.start()
    await until(lambda: shards[0].core.is_writing)


@pytest.mark.promise("P5")
async def test_the_packet_ids_of_a_client_that_has_left_are_stored_together(shards):
    watcher, device = await shards.subscriber(1, b"t"), await shards.connect(0)
    stream, committer = shards[0].member.stream, shards[0].core.committer
    append, stream.append = stream.append, lambda *_, **__: None
    for packet_id in range(1, 101):
        device.publish(b"t", b"m", 2, packet_id=packet_id)
    await device.until_ping()
    await device.cut()
    with patch.object(committer, "submit", wraps=committer.submit) as submit:
        stream.append = append
        device = await shards.connect(device.client_id)
    advances = [call for call in submit.call_args_list if type(call.args[0]) is Advance]
    assert 0 < len(advances) < 10
    assert len(await watcher.payloads(100)) == 100
    for packet_id in (1, 100):
        device.publish(b"t", b"m", 2, packet_id=packet_id, dup=True)
        await device.next(Pubrec)
    await shards.settle()
    await watcher.quiet()
