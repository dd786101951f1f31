"""A failed shard does not stop the other shards, and loses only the messages that it missed.

A shard that does not read pins the shared log: its unread records cannot be trimmed. Giving up the
shard releases these records, and its sessions are reset when it returns.

``answering`` runs the HTTP endpoint of a webhook. The fixture ``disk`` sets the free disk space of
shard 1. ``trimmed`` waits until a record has been deleted from the shared log. ``resume_of``
returns the notice in a client's CONNACK.
"""

import asyncio
import os
import shutil

import pytest

from broker_ext.config.sinks import WebhookSettings
from broker_ext.shards.coordination import disk_watch, giving_up, rejoin
from broker_ext.shards.coordination.disk_watch import DiskWatch
from broker_ext.shards.log import writer
from broker_ext.wire import Puback
from storage.api.errors import ResumeHistoryUnavailable
from storage.encryption.keys import Key, Keyring
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers, disk, shards, short_timeouts  # noqa: F401
from tests.broker_ext.shards.steps import resume_of, retain, retained, trimmed
from tests.broker_ext.sinks.receiver import answering
from tests.support.mqtt import will
from tests.support.waiting import until

# ruff: noqa: F811 - fixtures

pytestmark = [
    pytest.mark.campaign,
    pytest.mark.promise("P11"),
    pytest.mark.usefixtures("short_timeouts"),
]

SMALL_LOG = {"log_max_bytes": 1 << 20, "give_up_after": 0.3}
GIVEN_UP = b"410 shard-given-up"


@pytest.fixture(autouse=True)
def _soon_stuck(monkeypatch):
    monkeypatch.setattr(writer, "STUCK_S", 0.2)
    monkeypatch.setattr(writer, "STUCK_AGAIN_S", 0.02)
    monkeypatch.setattr(giving_up, "TRIMMED_S", 0.3)


async def flood(publisher, size=100_000):
    """Publish twice the capacity of the small log, and wait for all PUBACKs."""
    count = 2_000_000 // size
    for _ in range(count):
        publisher.publish(b"flood", bytes(size))
    for _ in range(count):
        await publisher.next(Puback)


async def pass_by(shards, index):
    """Give up a shard that has crashed, and trim the log past it."""
    other = shards[1 - index]
    publisher = await shards.connect(1 - index)
    await publisher.deliver(b"t", b"missed")
    missed = other.member.writer.last
    await publisher.deliver(b"other", b"m")
    await until(lambda: other.member.watch.is_down(index))
    await other.shard.give_up(index)
    await trimmed(shards, 1 - index, missed)


async def losses(shard):
    return [(lost.client_id, lost.reason) for lost in await shard.store.losses()]


async def test_a_shard_whose_disk_stays_full_is_given_up_when_the_log_is_full(disk, tmp_path):
    async with sharded(tmp_path, 3, **SMALL_LOG) as shards:
        names = [await shards.offline_session(index, b"t") for index in (1, 2)]
        await disk.fill(shards[1])
        await flood(await shards.connect(0), size=400_000)  # the log is full amid a message
        assert shards[0].member.watch.given_up == {1}
        await until(lambda: shards[1].has_given_way)
        await shards[1].crash()
        disk.leave(1 << 29)
        await shards[1].start()
        resumes = [resume_of(await shards.connect(name, version=5)) for name in names]
        assert resumes == [GIVEN_UP, None]


@pytest.mark.parametrize("give_up_after", [0, 3600])
async def test_publishers_wait_and_nothing_is_lost_until_give_up_after_has_passed(
    tmp_path, give_up_after
):
    async with sharded(tmp_path, **SMALL_LOG | {"give_up_after": give_up_after}) as shards:
        name = await shards.offline_session(1, b"flood")
        await shards[1].crash()
        flooding = asyncio.ensure_future(flood(await shards.connect(0)))
        await until(lambda: "refuses records" in shards[0].shard.log_state().trouble)
        await until(lambda: shards[0].member.watch.pinned_s(1) > 1)
        await shards[1].start()
        await flooding
        assert len(await (await shards.connect(name)).payloads(20)) == 20


async def test_a_shard_that_dies_amid_a_large_message_does_not_fill_the_log(tmp_path):
    async with sharded(tmp_path, **SMALL_LOG | {"log_max_bytes": 4 << 20}) as shards:
        watcher, publisher = await shards.subscriber(0, b"t"), await shards.connect(1)
        await shards.settle()
        stream, sent = shards[1].member.stream, []
        append = stream.append

        def only_first_fragment(record, after, **how):
            sent.append(record)
            if record == sent[0]:
                append(record, after, **how)

        stream.append = only_first_fragment
        publisher.publish(b"t", os.urandom(700_000))
        await until(lambda: shards[0].member.reader.last_fragment(1))
        await shards[1].crash()
        publisher = await shards.connect(0)
        await publisher.deliver(b"flood", bytes(900_000))
        await until(lambda: not shards[0].member.reader.last_fragment(1))
        for _ in range(2):
            await flood(publisher)
        await shards[1].start()
        await watcher.quiet()


async def test_the_records_of_a_shard_that_is_down_are_trimmed_for_it(tmp_path):
    async with sharded(tmp_path, 3, log_max_bytes=1 << 20) as shards:
        await shards[2].crash()
        publisher = await shards.connect(1)
        await publisher.deliver(b"t", bytes(200_000))
        early = shards[1].member.writer.last
        await publisher.deliver(b"t", bytes(200_000))
        await shards.settle()
        await until(lambda: shards[0].member.watch.needs(1) > early)
        await shards[1].crash()
        await shards[2].start()
        await trimmed(shards, 0, early)


async def test_giving_up_shard_0_records_a_loss_for_webhooks_and_gives_followers_410(tmp_path):
    async with answering() as receiver:
        hook = WebhookSettings(name="alerts", filters=("t",), url=receiver.url, body="raw")
        async with sharded(tmp_path, sinks=(hook,), history_filters=("t",)) as shards:
            name, position = await shards.offline_session(0, b"t"), shards[0].core.history.position
            await shards[0].crash()
            await pass_by(shards, 0)
            await shards[0].start()
            assert resume_of(await shards.connect(name, version=5)) == GIVEN_UP
            assert (b"\0sink/alerts", "shard-given-up") in await losses(shards[0])
            later = shards[0].core.history.position
            await (await shards.connect(1)).deliver(b"t", b"new")
            assert [request.body for request in await receiver.count(1)] == [b"new"]
            await shards[0].restart()
            history = shards[0].core.history
            with pytest.raises(ResumeHistoryUnavailable):
                history.subscribe(["t"], resume=position)
            assert (await anext(history.subscribe(["t"], resume=later))).payload == b"new"


async def test_a_given_up_shard_0_records_its_losses_after_a_restore_of_all_others(tmp_path):
    async with answering() as receiver:
        hook = WebhookSettings(name="alerts", filters=("t",), url=receiver.url, body="raw")
        async with sharded(tmp_path, sinks=(hook,), history_filters=("t",)) as shards:
            position = shards[0].core.history.position
            await shards[1].stop()
            shards[1].backend.back_up()
            await shards[1].start()
            await shards[0].crash()
            await pass_by(shards, 0)
            await shards[1].stop()
            shards[1].backend.restore()
            await shards[1].start()
            await shards[0].start()
            with pytest.raises(ResumeHistoryUnavailable):
                shards[0].core.history.subscribe(["t"], resume=position)
            assert (b"\0sink/alerts", "shard-given-up") in await losses(shards[0])


async def test_a_shard_that_is_given_up_and_then_restored_keeps_the_sessions_of_its_backup(shards):
    name = await shards.offline_session(1, b"t")
    await (await shards.connect(0)).deliver(b"t", b"backed up")
    await shards.settle()
    await shards[1].crash()
    shards[1].backend.back_up()
    await pass_by(shards, 1)
    shards[1].backend.restore()
    await shards[1].start()
    device = await shards.connect(name, version=5)
    assert resume_of(device) == b"409 generation-changed"
    assert await device.payloads(1) == [b"backed up"]


async def test_the_last_record_of_an_idle_shard_does_not_stay_at_the_start_of_the_log(shards):
    publisher, fence = await shards.connect(0), shards[1].member.writer.last
    for _ in range(20):
        await publisher.deliver(b"t", b"m")
    await trimmed(shards, 1, fence)


async def test_the_log_fits_its_disk_and_grows_with_it(tmp_path, monkeypatch):
    free, usage = {"bytes": 40 << 20}, shutil.disk_usage

    def small_for_the_log(directory):
        found = usage(directory)
        return found._replace(free=free["bytes"]) if directory == tmp_path / "nats" else found

    monkeypatch.setattr(shutil, "disk_usage", small_for_the_log)
    async with sharded(tmp_path, data=str(tmp_path / "0"), max_packet_bytes=1 << 20) as shards:
        assert shards[0].shard.log_state().bytes_max >> 20 == 10
        free["bytes"] = 1 << 30
        await until(lambda: shards[0].shard.log_state().bytes_max == 1 << 26)


async def test_a_shard_that_returns_before_the_log_is_trimmed_has_lost_nothing(shards):
    name = await shards.offline_session(1, b"$share/g/t")
    await shards.settle()
    await until(lambda: shards[0].member.watch.needs(1) == shards[1].member.writer.last)
    await shards[1].crash()
    await until(lambda: shards[0].member.watch.is_down(1))
    await shards[0].shard.give_up(1)
    await asyncio.sleep(0.3)  # several periods of each timer
    await shards[1].start()
    await (await shards.connect(0)).deliver(b"t", b"kept")
    assert await (await shards.connect(name)).payloads(1) == [b"kept"]
    assert [await losses(one) for one in shards] == [[], []]


@pytest.mark.promise("P9")
async def test_the_wills_of_a_given_up_shard_replace_no_newer_retained_message(shards):
    for topic in (b"changed", b"same", b"untouched"):
        device = await shards.connect(1, will=will(topic, b"offline", retain=True))
        await retain(device, topic, b"online")
    await shards.settle()
    await shards[1].crash()
    successor = await shards.connect(0)
    await retain(successor, b"changed", b"newer")
    await retain(successor, b"same", b"online")
    await pass_by(shards, 1)
    await shards[1].start()
    await shards.settle()
    shards[1].clock.advance(ms=1000)  # the wills have waited for the shard to catch up
    shards[1].core.wills.publish_due()
    await shards.settle()
    expected = {b"changed": b"newer", b"same": b"online", b"untouched": b"offline"}
    assert [retained(one) for one in shards] == [expected] * 2


async def write_will_and_crash(shards, payload_bytes=0):
    """Crash shard 1 after a will and further records reached the log, but not its store."""
    watcher = await shards.subscriber(0, b"state")
    device, chatty = await shards.connect(1, will=will(b"state")), await shards.connect(1)
    await shards.settle()
    shards[1].stop_committing()
    for _ in range(payload_bytes // 100_000):
        await chatty.deliver(b"other", bytes(100_000))
    await device.cut()
    assert await watcher.payloads(1) == [b"gone"]
    for _ in range(2):
        await chatty.deliver(b"other", b"m")
    await shards[1].crash()
    return watcher


@pytest.mark.promise("P9")
async def test_a_given_up_shard_does_not_repeat_a_will_published_just_before_its_crash(shards):
    watcher = await write_will_and_crash(shards)
    await pass_by(shards, 1)
    await asyncio.sleep(0.2)  # several trims
    await shards[1].start()
    shards[1].recover_wills()
    await shards.settle()
    await watcher.quiet()


@pytest.mark.promise("P9")
async def test_the_last_records_of_a_given_up_shard_do_not_keep_the_log_full(tmp_path):
    async with sharded(tmp_path, **SMALL_LOG) as shards:
        watcher = await write_will_and_crash(shards, payload_bytes=1_000_000)
        await flood(await shards.connect(0))
        await shards[1].start()
        shards[1].recover_wills()
        await shards.settle()
        await watcher.quiet()


async def test_a_given_up_shard_that_lacks_the_key_does_not_pin_the_log(tmp_path, monkeypatch):
    monkeypatch.setattr(rejoin, "ANSWER_S", 0.5)
    async with sharded(tmp_path, **SMALL_LOG) as shards:
        await shards[1].crash()
        shards[0].keys = keys = Keyring([Key("new", bytes(32))])
        await pass_by(shards, 1)
        starting = asyncio.ensure_future(shards[1].start())
        await until(lambda: shards[0].member.watch.phase(1) == "lost")
        await flood(await shards.connect(0))
        assert not starting.done()
        shards[1].keys = keys
        await starting


async def test_after_a_lost_disk_session_present_is_0_until_the_client_has_read_a_connack(shards):
    name = await shards.offline_session(1, b"t")
    await shards[1].crash()
    await pass_by(shards, 1)
    shutil.rmtree(shards.folder / "1")
    (shards.folder / "1").mkdir()
    await shards[1].start()
    await shards[1].restart()
    for _ in range(2):
        device = await shards.subscriber(name, b"t", version=5)
        assert (device.connack.session_present, resume_of(device)) == (False, None)
    await (await shards.connect(0)).deliver(b"t", b"m")
    assert await device.payloads(1) == [b"m"]
    await device.disconnect()
    assert (await shards.connect(name)).connack.session_present


async def test_a_shard_whose_disk_hangs_slows_no_other_shard_and_asks_for_a_restart(
    shards, monkeypatch
):
    monkeypatch.setattr(disk_watch, "LATE_S", 0.2)
    monkeypatch.setattr(disk_watch, "HUNG_S", 3600)
    name, publisher = await shards.offline_session(1, b"t"), await shards.connect(0)
    shards[1].core.committer.bytes_max = 1000
    shards[1].stop_committing()
    for _ in range(3):
        await publisher.deliver(b"t", bytes(2000))
    await until(lambda: shards[0].shard.states()[1].lag_s > 0.5)
    await until(lambda: shards[0].shard.states()[1].state == "stalled")
    await until(lambda: not shards[0].member.writer.is_slowed)
    monkeypatch.setattr(disk_watch, "HUNG_S", 0.2)
    await until(lambda: shards[1].has_given_way)
    monkeypatch.setattr(disk_watch, "HUNG_S", 3600)
    await shards[1].crash_and_restart()
    assert len(await (await shards.connect(name)).payloads(3)) == 3


def test_time_spent_waiting_for_nats_does_not_count_as_a_hung_disk():
    excuses = ["NATS does not answer"]
    watch = DiskWatch(lambda: bool(excuses))
    with watch.waiting():
        watch.look(3600)
        excuses.clear()
        watch.look(1)
        assert (watch.is_late, watch.has_hung) == (True, False)
        watch.look(disk_watch.HUNG_S)
        assert watch.has_hung
    watch.look(3600)
    assert (watch.is_late, watch.has_hung) == (False, False)


async def test_shards_that_return_together_both_clear_their_given_up_marks(tmp_path):
    async with sharded(tmp_path, 3) as shards:
        stream = shards[0].member.stream
        for index in (1, 2):
            await shards[index].crash()
            await stream.mark_given_up(index, is_given_up=True)
        await asyncio.gather(stream.clear_given_up(1), stream.clear_given_up(2))
        assert not (await stream.state()).given_up
