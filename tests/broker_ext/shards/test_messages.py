"""Messages between clients of different shards keep the guarantees of a single broker.

Many tests crash a shard when a message is in the shared log, but not yet in the shard's store.
"""

import asyncio
import os
import struct

import msgspec
import nats
import pytest

from broker_ext.admin.problems import problem_counts
from broker_ext.connections import pings
from broker_ext.sessions.connack import IS_BRIDGE
from broker_ext.shards.log import writer
from broker_ext.shards.messages.outgoing import OUTGOING
from broker_ext.wire import Properties, Property, Puback, Pubcomp, Pubrec, Pubrel, Reason, Suback
from broker_ext.wire.home import home_of
from storage.encryption.keys import Key, Keyring
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers, shards  # noqa: F401
from tests.support.mqtt import will
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

# ruff: noqa: F811 - fixtures


def numbered(count, prefix=b""):
    return [prefix + b"%d" % number for number in range(count)]


@pytest.mark.main_path
async def test_subscribers_of_all_shards_see_one_order(tmp_path):
    async with sharded(tmp_path, 3) as shards:
        watchers = [await shards.subscriber(n, b"t/#", clean=n == 1) for n in range(3)]
        publishers = [await shards.connect(n) for n in range(3)]

        async def publish(n):
            for payload in numbered(10, b"%d-" % n):
                await publishers[n].deliver(b"t/%d" % n, payload)

        await asyncio.gather(*map(publish, range(3)))
        first, *others = [await watcher.payloads(30) for watcher in watchers]
        assert others == [first, first]
        assert [payload for payload in first if payload[:1] == b"2"] == numbered(10, b"2-")


@pytest.mark.main_path
@pytest.mark.promise("P1")
async def test_an_acknowledged_message_survives_a_crash_before_any_commit(shards):
    name = await shards.offline_session(1, b"t")
    publisher = await shards.connect(0, clean=True)
    await shards.settle()
    for one in shards:
        one.stop_committing()
    await publisher.deliver(b"t", *numbered(5))
    for one in shards:
        await one.crash()
    await shards.start()
    device = await shards.connect(name)
    assert device.connack.session_present
    assert await device.payloads(5) == numbered(5)
    await shards.settle()
    await device.quiet()


@pytest.mark.main_path
async def test_a_shard_that_was_down_catches_up_once(shards):
    name = await shards.offline_session(1, b"t")
    publisher = await shards.connect(0)
    await publisher.deliver(b"t", b"before")
    await shards.settle()
    await shards[1].crash()
    await publisher.deliver(b"t", b"meanwhile")
    await shards[1].start()
    await shards[1].crash_and_restart()
    device = await shards.connect(name)
    assert await device.payloads(2) == [b"before", b"meanwhile"]
    await shards.settle()
    await device.quiet()


@pytest.mark.promise("P5")
async def test_a_qos2_message_that_only_the_log_has_is_not_published_again(shards):
    watcher = await shards.subscriber(1, (b"t", 2))
    publisher = await shards.connect(0)
    await shards.settle()
    shards[0].stop_committing()
    publisher.publish(b"t", b"once", 2, packet_id=7)
    assert await watcher.payloads(1) == [b"once"]
    await publisher.quiet()  # PUBREC waits for the commit of the packet id
    await shards[0].crash_and_restart()
    publisher = await shards.connect(publisher.client_id)
    publisher.publish(b"t", b"once", 2, packet_id=7, dup=True)
    await publisher.next(Pubrec)
    publisher.send(Pubrel(7))
    await publisher.next(Pubcomp)
    await shards[0].crash_and_restart()
    publisher = await shards.connect(publisher.client_id)
    publisher.publish(b"t", b"new", 2, packet_id=7)
    assert await watcher.payloads(1) == [b"new"]


@pytest.mark.promise("P5")
async def test_a_takeover_waits_for_the_packet_ids_in_the_log(shards):
    watcher = await shards.subscriber(1, (b"t", 2))
    first = await shards.connect(0)
    shards.nats.freeze()
    first.publish(b"t", b"once", 2, packet_id=7)
    await first.quiet()
    connecting = asyncio.ensure_future(shards.connect(first.client_id))
    await first.closed()
    shards.nats.thaw()
    second = await connecting
    second.publish(b"t", b"once", 2, packet_id=7, dup=True)
    await second.next(Pubrec)
    await second.deliver(b"t", b"next")
    assert await watcher.payloads(2) == [b"once", b"next"]


@pytest.mark.promise("P5")
@pytest.mark.parametrize("only_in_log", [False, True])
async def test_a_restarted_publisher_reuses_an_unreleased_packet_id(shards, only_in_log):
    watcher = await shards.subscriber(1, (b"t", 2))
    publisher = await shards.connect(0)
    publisher.publish(b"t", b"same", 2, packet_id=1)
    await publisher.next(Pubrec)
    await shards.settle()
    if only_in_log:
        shards[0].stop_committing()
    publisher.publish(b"t", b"old", 2, packet_id=2)
    assert await watcher.payloads(2) == [b"same", b"old"]
    if only_in_log:
        await shards[0].crash_and_restart()
    publisher = await shards.connect(publisher.client_id)
    publisher.publish(b"t", b"same", 2, packet_id=1)
    publisher.publish(b"t", b"new", 2, packet_id=2)
    assert await watcher.payloads(1) == [b"new"]


async def test_a_refusal_waits_for_the_acknowledgements_before_it(shards):
    publisher = await shards.connect(0, version=5)
    ids = [publisher.publish(topic) for topic in (b"t", b"$SYS/reserved", b"a/" * 200, b"t")]
    answers = [await publisher.next(Puback) for _ in ids]
    assert [answer.packet_id for answer in answers] == ids
    invalid = Reason.TOPIC_NAME_INVALID
    assert [answer.reason for answer in answers] == [0, invalid, invalid, 0]


async def test_a_subscribe_gets_the_retained_message_that_another_shard_has_acknowledged(shards):
    publisher, late = await shards.connect(0), await shards.connect(1, clean=True)
    await shards.settle()
    shards[1].core.committer.bytes_max = -1  # its store seems to be busy, so it does not read
    for payload in (b"old", b"new"):
        publisher.publish(b"state", payload, retain=True)
        await publisher.next(Puback)
    late.send_subscribe(b"state")
    await late.quiet()
    shards[1].core.committer.bytes_max = 1 << 20
    await late.next(Suback)
    (retained,) = await late.publishes(1)
    assert (retained.payload, retained.retain) == (b"new", True)


async def test_messages_larger_than_a_record_survive_interleaving_and_a_crash(shards):
    name = await shards.offline_session(1, b"t")
    large = [os.urandom(700_000), os.urandom(900_000)]
    publishers = [await shards.connect(n, clean=True) for n in (0, 1)]
    publishers[0].publish(b"t", large[0])
    await publishers[1].deliver(b"t", large[1])
    await publishers[0].next(Puback)
    await shards[1].crash_and_restart()
    device = await shards.connect(name)
    assert sorted(await device.payloads(2)) == sorted(large)


async def test_a_shard_that_crashes_between_the_fragments_of_a_message_still_delivers_it(shards):
    name = await shards.offline_session(1, b"t")
    large, publisher = os.urandom(700_000), await shards.connect(0, clean=True)
    stream, sent = shards[0].member.stream, []
    append = stream.append

    def only_first_fragment(record, after, **how):
        sent.append(record)
        if record == sent[0]:
            append(record, after, **how)

    await shards.settle()
    stream.append = only_first_fragment
    publisher.publish(b"t", large)
    await until(lambda: shards[1].member.reader.last_fragment(0))
    await (await shards.connect(1, clean=True)).deliver(b"t", b"small")
    await shards[1].core.committer.drain()
    await shards[1].crash_and_restart()
    stream.append = append
    await publisher.next(Puback)
    assert await (await shards.connect(name)).payloads(2) == [b"small", large]


@pytest.mark.promise("P9")
async def test_a_will_that_only_the_log_has_is_not_published_again(shards):
    watcher = await shards.subscriber(1, b"w")
    device = await shards.connect(0, will=will(b"w"))
    await shards.settle()
    shards[0].stop_committing()
    await device.cut()
    assert await watcher.payloads(1) == [b"gone"]
    await shards[0].crash_and_restart()
    shards[0].recover_wills()
    await shards.settle()
    await watcher.quiet()


@pytest.mark.promise("P9")
async def test_a_replayed_online_message_does_not_supersede_the_will_of_its_device(shards):
    device = await shards.connect(0, will=will(b"state", b"offline", retain=True))
    await shards.settle()
    shards[0].stop_committing()
    device.publish(b"state", b"online", retain=True)
    await device.next(Puback)
    await shards[0].crash_and_restart()
    shards[0].recover_wills()
    await shards.settle()
    assert [one.core.retained.get(b"state").payload for one in shards] == [b"offline"] * 2


@pytest.mark.promise("P18")
async def test_a_replay_delivers_no_qos0_but_retains_it(shards):
    name = await shards.offline_session(1, b"t")
    await shards[1].crash()
    publisher = await shards.connect(0)
    publisher.publish(b"t", b"zero", 0, retain=True)
    await publisher.deliver(b"t", b"one")
    await shards[1].start()
    assert await (await shards.connect(name)).payloads(1) == [b"one"]
    assert shards[1].core.retained.get(b"t").payload == b"zero"


async def test_an_expiry_holds_on_a_shard_with_another_broker_time(shards):
    shards[1].clock.go_on_from(shards[1].clock.now_ms() + 3_600_000)
    shards[1].core._follow_wall_clock()
    watcher = await shards.subscriber(1, b"t", version=5)
    publisher = await shards.connect(0, version=5)
    publisher.publish(b"t", b"m", properties=Properties(((Property.MESSAGE_EXPIRY_INTERVAL, 60),)))
    (message,) = await watcher.publishes(1)
    assert message.properties.get(Property.MESSAGE_EXPIRY_INTERVAL) == 60


@pytest.mark.promise("P11")
async def test_without_nats_nothing_is_acknowledged_and_qos0_flows(shards, monkeypatch):
    monkeypatch.setattr(writer, "STUCK_S", 0.2)
    near, far = [await shards.subscriber(n, b"t") for n in (0, 1)]
    publisher = await shards.connect(0, version=5)
    shards.nats.kill()
    publisher.publish(b"t", b"waits")
    await until(lambda: shards[0].member.writer.is_stuck)
    assert not shards[0].core.is_writing
    publisher.publish(b"t", b"zero", 0)
    assert await near.payloads(1) == [b"zero"]
    await shards.nats.start()
    await publisher.next(Puback)
    assert await near.payloads(1) == await far.payloads(1) == [b"waits"]


async def test_a_pause_of_the_shard_does_not_count_as_a_stuck_log(shards, monkeypatch):
    member, publisher = shards[0].member, await shards.connect(0)
    shards.nats.freeze()
    publisher.publish(b"t", b"in flight")
    await until(lambda: member.writer.in_flight)
    loop = asyncio.get_running_loop()
    later_s = loop.time() + writer.STUCK_S + 1
    with monkeypatch.context() as paused:  # time has passed, and no task has run
        paused.setattr(loop, "time", lambda: later_s)
        is_stuck = member.writer.is_stuck
    shards.nats.thaw()
    assert not is_stuck
    await publisher.next(Puback)


@pytest.mark.promise("P12")
async def test_a_publisher_is_paused_while_too_much_waits_for_the_log(tmp_path):
    async with sharded(tmp_path, commit_bytes_max=100_000) as shards:
        name, publisher = await shards.offline_session(1, b"t"), await shards.connect(0)
        shards.nats.freeze()
        for _ in range(200):
            publisher.publish(b"t", bytes(10_000))
        await until(lambda: shards[0].session(publisher.client_id).peer.channel.paused)
        assert shards[0].core.committer.reserved_bytes < 500_000
        shards.nats.thaw()
        for _ in range(200):
            await publisher.next(Puback)
        assert len(await (await shards.connect(name)).payloads(200)) == 200


async def test_events_of_a_shard_reach_another_once_across_a_crash(tmp_path):
    async with sharded(tmp_path, events=True) as shards:
        name = shards.name_on(0)
        backend = await shards.subscriber(1, b"$events/+/" + name)
        await shards.settle()
        shards[0].member.stream.append = lambda *_, **__: None  # committed, and not in the log
        await shards.connect(name)
        await shards[0].crash_and_restart()
        topics = [event.topic.split(b"/")[1] for event in await backend.publishes(2)]
        assert topics == [b"connected", b"disconnected"]
        await shards[0].crash_and_restart()
        await shards.settle()
        await backend.quiet()


async def test_an_event_that_the_log_has_is_not_sent_again_from_its_row(tmp_path):
    async with sharded(tmp_path, events=True) as shards:
        name = shards.name_on(0)
        backend = await shards.subscriber(1, b"$events/connected/" + name)
        await shards.settle()
        shards[0].member.reader.halt()  # so the row stays
        await shards.connect(name)
        assert len(await backend.publishes(1)) == 1
        await shards[0].crash_and_restart()
        await shards.settle()
        await backend.quiet()


async def test_records_are_encrypted_and_a_shard_without_the_key_waits_for_it(tmp_path):
    old, new = Key("old", os.urandom(32)), Key("new", os.urandom(32))
    async with sharded(tmp_path, keys=Keyring((old,))) as shards:
        watcher = await shards.subscriber(1, b"secret/#")
        shards[0].keys = Keyring((new, old))
        await (await shards.connect(0)).deliver(b"secret/topic", b"secret payload")
        await until(lambda: "cannot be read" in shards[1].shard.log_state().trouble)
        stored = b"".join(file.read_bytes() for file in shards.nats.folder.rglob("*.blk"))
        assert b"shards.0.log.0" in stored
        assert b"secret" not in stored
        shards[1].keys = shards[0].keys
        assert await watcher.payloads(1) == [b"secret payload"]


async def test_a_record_and_a_row_of_release_0_3_0_are_read(shards):
    name, stream = await shards.offline_session(1, b"t"), shards[0].member.stream
    row_message, message = ((b"t", payload, 1, b"", 0, b"") for payload in (b"row", b"record"))
    await shards[0].core.committer.apply(OUTGOING.put([row_message], OUTGOING.prefix + b"1"))
    await shards.settle()
    last = await stream.last_of(0)
    await shards[0].crash()
    contents = [False, [], [], [], [message], [], False, [], [], [], []]
    record = struct.pack(">BBB8sQ", 1, 3, 0, b"old mark", 1) + msgspec.msgpack.encode(contents)
    client = await nats.connect(shards.nats.url)
    headers = {"Nats-Expected-Last-Subject-Sequence": str(last)}
    await client.request(stream.subjects.records_of(0), record, headers=headers)
    await client.close()
    await shards[0].start()
    assert await (await shards.connect(name)).payloads(2) == [b"record", b"row"]


async def test_a_client_that_another_shard_has_refused_does_not_stay_locked_out(shards):
    name = shards.name_on(1)
    assert (await (await shards[0].dial()).connect(name)).reason
    await shards[1].connect(name)
    assert [one.kind for one in shards[0].core.events.after(0, name.decode())] == ["refused"]
    assert [problem_counts(shards[n].core)["locked_out"] for n in (0, 1)] == [0, 0]


async def test_a_shard_serves_only_its_own_client_ids(shards):
    stranger = await shards[0].dial()
    assert (
        await stranger.connect(shards.name_on(1), version=5)
    ).reason == Reason.SERVER_UNAVAILABLE
    for _ in range(5):
        connack = (await shards[1].connect(b"", version=5)).connack
        assert home_of(connack.properties.get(Property.ASSIGNED_CLIENT_IDENTIFIER), 2) == 1


async def test_only_a_follower_client_id_may_read_the_history(tmp_path):
    previous = Properties(((Property.USER_PROPERTY, (b"previous-count", b"5")),))
    async with sharded(tmp_path, history_filters=("t",)) as shards:
        await (await shards.connect(1)).deliver(b"t", b"kept")
        for home in (0, 1):
            other = await shards.connect(home, version=5, clean=True)
            assert await other.subscribe(b"t", properties=previous) == bytes([0x83])
        follower = await shards.connect(b"follower-7", version=5, clean=True)
        assert await follower.subscribe(b"t", properties=previous) == bytes([1])
        assert await follower.payloads(1) == [b"kept"]


async def test_plugins_publish_and_retain_on_all_shards_but_sys_stays_local(shards):
    watcher = await shards.subscriber(1, b"t", b"$SYS/#")
    router = shards[0].core.router
    await router.publish_and_wait(b"$SYS/load", b"local", 1)
    assert await router.retain_and_wait(b"t", b"only retained", 1)
    await router.publish_and_wait(b"t", b"everywhere", 1)
    assert await watcher.payloads(1) == [b"everywhere"]
    assert shards[1].core.retained.get(b"t").payload == b"only retained"
    assert await router.retain_and_wait(b"t", b"", 0)
    await shards.settle()
    assert shards[1].core.retained.get(b"t") is None


async def test_a_topic_that_a_shard_has_skipped_reaches_its_later_subscribers(shards):
    publisher = await shards.connect(0)
    await publisher.deliver(b"t", b"skipped")
    plain = await shards.subscriber(1, b"t")
    await publisher.deliver(b"t", b"first")
    member = await shards.subscriber(1, b"$share/g/t")
    await publisher.deliver(b"t", b"second")
    assert await plain.payloads(2) == [b"first", b"second"]
    assert await member.payloads(1) == [b"second"]


async def test_a_bridges_ping_confirms_that_the_log_has_its_retained_qos0(shards, monkeypatch):
    monkeypatch.setattr(pings, "WAIT_MAX_S", 0.5)
    marked = Properties(((Property.USER_PROPERTY, IS_BRIDGE),))
    bridge = await shards.connect(0, version=5, properties=marked)
    bridge.publish(b"door", b"open", 0, retain=True)
    await bridge.quiet()
    assert shards[0].core.router.retained.get(b"door").payload == b"open"
    shards.nats.freeze()
    try:
        bridge.publish(b"door", b"shut", 0, retain=True)
        await bridge.quiet()  # a stuck log does not disconnect the bridge
    finally:
        shards.nats.thaw()
