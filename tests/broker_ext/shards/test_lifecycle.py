"""A shard and its log: trimming, a full log, a foreign one, restores, and a second process.

``trimmed`` waits until a record has been deleted from the shared log. ``resume_of`` returns the
notice in a client's CONNACK.
"""

import asyncio
import shutil
from dataclasses import replace

import nats
import pytest

from broker_ext.shards.coordination import lifecycle
from broker_ext.shards.log import writer
from broker_ext.shards.log.position import read_position
from broker_ext.shards.log.states import POSITION
from broker_ext.wire import Pubcomp, Pubrec, Pubrel, Reason
from storage.api.errors import StoreUnusable
from tests.broker_ext.shards.in_process import InProcessShard, sharded
from tests.broker_ext.shards.short_timers import _quick_timers, shards, short_timeouts  # noqa: F401
from tests.broker_ext.shards.steps import resume_of, retain, retained, trimmed
from tests.storage.harness import OnDisk
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

# ruff: noqa: F811 - fixtures


async def test_an_idle_broker_writes_nothing_and_its_log_is_trimmed(shards):
    publisher = await shards.connect(0)
    await publisher.deliver(b"t", bytes(50_000))
    large = shards[0].member.writer.last
    await publisher.deliver(b"t", b"last")
    await trimmed(shards, 0, large)
    await shards.settle()
    await until(lambda: len({one.member.reader.at for one in shards}) == 1)
    for one in shards:
        await one.core.committer.drain()

    def written():
        return [(one.core.committer.batches, one.member.reader.at) for one in shards]

    before = written()
    await asyncio.sleep(0.3)  # several periods of each timer
    assert written() == before
    assert [state.state for state in shards[0].shard.states()] == ["up", "up"]


@pytest.mark.promise("P11")
@pytest.mark.usefixtures("short_timeouts")
async def test_a_dead_shard_pins_the_log_until_it_returns(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "STUCK_S", 0.2)
    async with sharded(tmp_path, log_max_bytes=1 << 20) as shards:
        name = await shards.offline_session(1, b"t")
        watcher = await shards.subscriber(0, b"zero")
        await shards[1].crash()
        publisher = await shards.connect(0)
        for number in range(20):
            publisher.publish(b"t", bytes([number]) * 100_000)
        await until(lambda: "kept for shard 1" in shards[0].shard.log_state().trouble)
        await until(lambda: shards[0].shard.states()[1].state == "down")
        assert len(await publisher.until_ping()) < 20
        publisher.publish(b"zero", b"flows", 0)
        assert await watcher.payloads(1) == [b"flows"]
        await shards[1].start()
        payloads = await (await shards.connect(name)).payloads(20)
        assert [payload[0] for payload in payloads] == list(range(20))


@pytest.mark.usefixtures("short_timeouts")
async def test_a_given_up_shard_resets_its_sessions_and_fetches_the_retained_messages(shards):
    name, publisher = await shards.offline_session(1, b"t"), await shards.connect(0)
    await shards.offline_session(0, b"$share/g/t")
    await retain(publisher, b"deleted", b"old")
    await shards.settle()
    await shards[1].crash()
    await retain(publisher, b"t", b"missed")
    missed = shards[0].member.writer.last
    await retain(publisher, b"deleted", b"")
    await until(lambda: shards[0].member.watch.is_down(1))
    await shards[0].shard.give_up(1)
    await trimmed(shards, 0, missed)
    await shards[1].start()
    device = await shards.connect(name, version=5)
    assert (device.connack.session_present, resume_of(device)) == (False, b"410 shard-given-up")
    assert retained(shards[1]) == {b"t": b"missed"}
    assert (
        shards[1].member.effects.table.memberships
        == shards[0].member.effects.table.memberships
        != {}
    )
    await until(lambda: not shards[0].member.watch.given_up)


@pytest.mark.usefixtures("short_timeouts")
async def test_a_shard_that_was_given_up_while_it_hung_resumes_no_session_and_restarts(shards):
    name, hung = await shards.offline_session(1, b"t"), shards[1].lifecycle
    await shards.settle()
    await hung._tasks.cancel()  # neither heartbeats nor reading
    publisher = await shards.connect(0)
    await publisher.deliver(b"t", b"missed")
    missed = shards[0].member.writer.last
    await publisher.deliver(b"t", b"later")
    await until(lambda: shards[0].member.watch.is_down(1))
    await shards[0].shard.give_up(1)
    await trimmed(shards, 0, missed)
    refused = await (await shards[1].dial()).connect(name, version=5)
    assert (refused.reason, shards[1].has_given_way) == (Reason.SERVER_UNAVAILABLE, True)
    await shards[1].crash_and_restart()
    assert resume_of(await shards.connect(name, version=5)) == b"410 shard-given-up"


@pytest.mark.promise("P5")
async def test_a_restored_shard_brings_back_no_packet_id_that_was_released(shards):
    watcher, publisher = await shards.subscriber(0, (b"t", 2)), await shards.connect(1)
    await shards[0].lifecycle._tasks.cancel()  # the log is trimmed no more
    shards[0].lifecycle._tasks.spawn(shards[0].lifecycle._read())
    await shards[1].core.committer.drain()
    shards[1].backend.back_up()
    for payload in (b"before", b"after"):
        publisher.publish(b"t", payload, 2, packet_id=7)
        await publisher.next(Pubrec)
        publisher.send(Pubrel(7))
        await publisher.next(Pubcomp)
        assert await watcher.payloads(1) == [payload]
        if payload == b"before":
            await shards[1].crash()
            shards[1].backend.restore()
            await shards[1].start()
            publisher = await shards.connect(publisher.client_id)


async def test_only_a_shard_that_is_down_can_be_given_up(shards):
    for number, why in ((1, "shard 1 is not down"), (0, "not down"), (2, "no shard 2")):
        with pytest.raises(ValueError, match=why):
            await shards[0].shard.give_up(number)
    assert not (await shards[0].member.stream.state()).given_up


@pytest.mark.usefixtures("short_timeouts")
async def test_a_shard_can_be_given_up_right_after_the_start_of_the_others(shards):
    await shards[1].stop()
    await shards[0].restart()
    await shards[0].shard.give_up(1)
    assert (await shards[0].member.stream.state()).given_up == {1}


async def test_a_restored_shard_reports_409_and_fetches_the_retained_messages(shards):
    name, publisher = await shards.offline_session(1, b"t"), await shards.connect(0)
    await shards[1].stop()
    shards[1].backend.back_up()
    await shards[1].start()
    await retain(publisher, b"state", b"later")
    later = shards[0].member.writer.last
    await publisher.deliver(b"other", b"m")
    await trimmed(shards, 0, later)
    await shards[1].stop()
    shards[1].backend.restore()
    await shards[1].start()
    device = await shards.connect(name, version=5)
    assert (device.connack.session_present, resume_of(device)) == (True, b"409 generation-changed")
    assert retained(shards[1]) == {b"state": b"later"}
    await publisher.deliver(b"t", b"new")
    assert await device.payloads(1) == [b"new"]


@pytest.mark.parametrize("behind", [0, 1, "empty"])
async def test_all_shards_restored_begin_a_new_log_with_the_newest_retained(shards, behind):
    first, last = shards[::-1] if behind == 1 else shards
    home = last.shard.index
    name, publisher = await shards.offline_session(home, b"$share/g/t"), await shards.connect(home)
    await retain(publisher, b"deleted", b"old")
    await shards.settle()
    await first.stop()
    await retain(publisher, b"state", b"newest")
    await retain(publisher, b"deleted", b"")
    await last.stop()
    if behind == "empty":
        shutil.rmtree(shards.folder / "0")
        store = first.backend.start()
        await store.open(now_ms=1)
        await store.close()
    for one in shards:
        one.backend.back_up()
        one.backend.restore()
    shards.nats.kill()
    shutil.rmtree(shards.nats.folder)
    await shards.nats.start()
    await shards.start()
    assert [retained(one) for one in shards] == [{b"state": b"newest"}] * 2
    await (await shards.connect(0)).deliver(b"t", b"new")
    assert await (await shards.connect(name)).payloads(1) == [b"new"]


async def test_a_missing_foreign_or_older_log_is_refused_and_the_own_one_still_works(shards):
    name, folder = await shards.offline_session(1, b"t"), shards.nats.folder

    async def use(log):
        shards.nats.kill()
        shards.nats.folder = folder.with_name(log)
        await shards.nats.start()

    await shards.stop()
    shutil.copytree(folder, folder.with_name("older"))
    await shards.start()
    await (await shards.connect(0)).deliver(b"t", b"kept")
    await shards.stop()
    await use("older")
    with pytest.raises(StoreUnusable, match="does not have record"):
        await shards[1].start()
    await use("foreign")
    with pytest.raises(StoreUnusable, match="it is gone"):
        await shards[1].start()
    other = InProcessShard(None, None, shards=shards[0].settings.shards)
    starting = asyncio.ensure_future(other.start())
    await until(lambda: hasattr(other, "shard") and other.shard._lifecycle and other.member.log.id)
    with pytest.raises(StoreUnusable, match="not the log that this shard has read"):
        await shards[1].start()
    starting.cancel()
    await asyncio.wait([starting])
    await use("nats")
    await shards.start()
    assert await (await shards.connect(name)).payloads(1) == [b"kept"]


async def test_swapped_stores_and_a_wrong_count_are_refused(shards, tmp_path):
    await shards.stop()
    swapped = InProcessShard(shards[0].backend, None, shards=shards[1].settings.shards)
    with pytest.raises(StoreUnusable, match="its store is that of shard 0 of 2"):
        await swapped.start()
    (tmp_path / "third").mkdir()
    of_three = replace(shards[0].settings.shards, count=3, index=2)
    with pytest.raises(StoreUnusable, match="the log of 2 shards, not of 3"):
        await InProcessShard(OnDisk("sqlite", tmp_path / "third"), None, shards=of_three).start()


async def test_a_stream_that_discards_old_records_is_refused(shards):
    await shards.stop()
    client = await nats.connect(shards.nats.url)
    manager = client.jsm()
    await manager.update_stream((await manager.stream_info("SHARDS-0")).config, discard="old")
    await client.close()
    with pytest.raises(StoreUnusable, match="discard: new"):
        await shards[0].start()


async def test_a_lower_limit_deletes_no_record_and_holds_once_the_log_fits(shards):
    name = await shards.offline_session(1, b"t")
    await shards[1].crash()
    await (await shards.connect(0)).deliver(b"t", *[bytes(100_000)] * 20)
    for one in shards:
        object.__setattr__(one.settings.shards, "log_max_bytes", 1 << 20)
    await shards[0].restart()
    await shards[1].start()
    assert len(await (await shards.connect(name)).payloads(20)) == 20
    await until(lambda: shards[0].shard.log_state().bytes_max == 1 << 20)


async def test_a_second_process_of_a_shard_fences_the_first(shards, tmp_path):
    await shards[1].stop()
    shutil.copytree(tmp_path / "1", tmp_path / "twin")
    await shards[1].start()
    twin = InProcessShard(
        OnDisk("sqlite", tmp_path / "twin"), None, shards=shards[1].settings.shards
    )
    await twin.start()
    await until(lambda: shards[1].has_given_way)
    await shards[1].crash()
    await twin.stop()


async def test_shards_that_stop_together_have_one_position(tmp_path, monkeypatch):
    async with sharded(tmp_path, 3, events=True) as shards:
        for index in range(3):
            await (await shards.connect(index)).deliver(b"t", b"m")
        monkeypatch.setattr(lifecycle, "HEARTBEAT_S", 5)
        first = asyncio.ensure_future(shards[0].stop())  # its signal has come a moment sooner
        await until(lambda: shards[0].member.phase == "stopped")
        await shards.stop()
        await first
        positions = []
        for one in shards:
            store = one.backend.start()
            await store.open(now_ms=one.clock.now_ms())
            positions.append((await read_position(store, {POSITION.prefix}))[0])
            await store.close()
        assert len({position.at for position in positions}) == 1
        assert all(position.is_stopped for position in positions)


@pytest.mark.usefixtures("short_timeouts")
async def test_a_running_shard_that_lags_slows_the_others(shards):
    publisher = await shards.connect(0)
    committer = shards[1].core.committer
    committer.bytes_max = -1  # its store seems to be busy
    await publisher.deliver(b"t", b"m")
    await until(lambda: shards[0].member.writer.is_slowed)
    assert shards[0].shard.states()[1].lag > 0
    committer.bytes_max = 1 << 20
    await until(lambda: not shards[0].member.writer.is_slowed)


async def test_a_record_that_raises_an_exception_is_applied_after_the_restart(shards):
    name = await shards.offline_session(1, b"t")
    await shards.settle()
    shards[1].core.router.publish = None  # so it raises
    await (await shards.connect(0)).deliver(b"t", b"kept")
    await until(lambda: shards[1].has_given_way)
    await shards[1].crash_and_restart()
    assert await (await shards.connect(name)).payloads(1) == [b"kept"]
