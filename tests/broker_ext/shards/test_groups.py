"""A shared subscription with members on several shards.

Each message is assigned to one shard, which stores a private copy under ``$shard/``. A shard that
cannot deliver its messages hands them back through the shared log.

With the fixture ``patient``, no shard ever considers another shard down.
"""

import asyncio
import random
from unittest.mock import patch

import pytest

from broker_ext.metrics.counters import DropReason
from broker_ext.shards.log.records import GroupMembership, RecordContents
from broker_ext.shards.messages.group_assignment import VACATED, MembershipTable
from broker_ext.shards.messages.outgoing import OutgoingRows
from broker_ext.wire import Properties, Property, Reason
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers, patient, shards, short_timeouts  # noqa: F401
from tests.broker_ext.shards.steps import received
from tests.support.waiting import until

# ruff: noqa: F811 - fixtures

pytestmark = [pytest.mark.thorough, pytest.mark.promise("P15")]

GROUP = b"$share/g/t/#"


def numbered(count, begin=0):
    return [b"%03d" % number for number in range(begin, begin + count)]


async def gathered(shards, members, count):
    """Wait for ``count`` messages in total, and return the payloads that each member received."""
    payloads = [[] for _ in members]

    async def read():
        for member, own in zip(members, payloads, strict=True):
            own += [message.payload for message in await received(member)]
        return sum(map(len, payloads)) >= count

    await until(read)
    await shards.settle()
    await read()
    return payloads


def together(payloads):
    return sorted(payload for own in payloads for payload in own)


@pytest.mark.parametrize("clean", [False, True])
async def test_each_message_goes_to_one_member_also_beside_a_plain_subscriber(shards, clean):
    members = [await shards.subscriber(n, (GROUP, 2), clean=clean) for n in (0, 1, 1)]
    watcher = await shards.subscriber(0, b"#")
    await (await shards.connect(1)).deliver(b"t/a", *numbered(30), qos=2)
    payloads = await gathered(shards, members, 30)
    assert together(payloads) == numbered(30)
    assert all(payloads)
    assert [(m.topic, m.payload) for m in await watcher.publishes(30)] == [
        (b"t/a", payload) for payload in numbered(30)
    ]
    await watcher.quiet()


@pytest.mark.parametrize("clean", [False, True])
async def test_the_groups_of_a_member_take_turns(shards, clean):
    window = Properties(((Property.RECEIVE_MAXIMUM, 2),))
    member = await shards.subscriber(
        1, GROUP, b"$share/g/alarms", clean=clean, version=5, properties=window
    )
    source = await shards.connect(0)
    await source.deliver(b"t/a", *numbered(60))
    await source.deliver(b"alarms", b"alarm")
    await shards.settle()
    assert b"alarm" in await member.payloads(20)


async def test_a_member_sees_the_original_topic_on_queued_resent_and_live_messages(shards):
    name = await shards.offline_session(1, GROUP)
    await (await shards.connect(0)).deliver(b"t/a", b"queued")
    member = await shards.connect(name)
    (first,) = await member.publishes(1, ack=False)
    await shards[1].crash_and_restart()
    member = await shards.connect(name)
    (again,) = await member.publishes(1)
    await (await shards.connect(0)).deliver(b"t/a", b"live")
    (live,) = await member.publishes(1)
    assert [message.topic for message in (first, again, live)] == [b"t/a"] * 3
    assert (again.payload, again.dup) == (b"queued", True)


async def test_no_client_can_subscribe_to_private_copies(shards):
    client = await shards.connect(0, version=5)
    refused = bytes([Reason.TOPIC_FILTER_INVALID] * 2)
    assert await client.subscribe(b"$shard/#", b"$share/g/$shard/#") == refused


async def test_the_backlog_of_offline_members_goes_to_the_one_that_returns(shards):
    names = [await shards.offline_session(n, (GROUP, 2)) for n in (0, 1)]
    await (await shards.connect(0)).deliver(b"t/a", *numbered(400), qos=2)
    member = await shards.connect(names[1])
    assert together(await gathered(shards, [member], 400)) == numbered(400)
    await member.disconnect()
    other = await shards.connect(names[0])
    assert await gathered(shards, [other], 0) == [[]]


@pytest.mark.usefixtures("patient")
async def test_a_withheld_message_is_handed_back_only_after_its_commit(shards):
    core, job = shards[0].core, bytes(200)
    core.router.checks_acl = True
    await shards.offline_session(0, GROUP)
    small_packets = Properties(((Property.MAXIMUM_PACKET_SIZE, 100),))
    small = await shards.subscriber(0, GROUP, clean=True, version=5, properties=small_packets)
    publisher = await shards.connect(1, clean=True)
    await shards.settle()

    commit, group = shards[0].store.hang_submit(), core.groups.groups[GROUP]
    await publisher.deliver(b"t/a", job)
    await until(lambda: group.unassigned)
    await small.subscribe(GROUP)  # the group withholds the job
    await small.cut()
    group.checkpoint()
    large = await shards.subscriber(1, GROUP, clean=True)
    await until(lambda: core.committer.open_batch.barriers and group.record._reading is None)
    commit.release()

    assert not core.losses.recent
    assert await large.payloads(1) == [job]


@pytest.mark.parametrize("clean", [False, True])
async def test_unacknowledged_messages_of_a_leaving_member_go_to_another_shard(shards, clean):
    leaving = await shards.subscriber(0, GROUP, clean=clean)
    publisher = await shards.connect(0)
    await publisher.deliver(b"t/a", *numbered(5))
    await leaving.publishes(5, ack=False)
    staying = await shards.subscriber(1, GROUP, clean=clean)
    await leaving.cut()
    await publisher.deliver(b"t/a", *numbered(5, 5))
    assert together(await gathered(shards, [staying], 10)) == numbered(10)


async def test_the_last_member_of_a_shard_leaves_its_backlog_to_offline_members(shards):
    leaving = await shards.offline_session(0, GROUP)
    await (await shards.connect(0)).deliver(b"t/a", *numbered(20))
    name = await shards.offline_session(1, GROUP)
    await shards[0].core.forget(leaving)
    await until(lambda: GROUP not in shards[0].core.groups.groups)
    assert together(await gathered(shards, [await shards.connect(name)], 20)) == numbered(20)


async def test_a_group_ends_with_its_last_member(shards):
    member = await shards.subscriber(0, GROUP)
    await member.unsubscribe(GROUP)
    await (await shards.connect(1)).deliver(b"t/a", b"for nobody")
    assert not any(one.core.groups.groups for one in shards)
    await member.subscribe(GROUP)
    assert await gathered(shards, [member], 0) == [[]]


async def test_a_clean_member_of_a_durable_group_loses_nothing_with_its_shard(shards):
    name = await shards.offline_session(0, GROUP)
    clean = await shards.subscriber(1, GROUP, clean=True)
    await (await shards.connect(0)).deliver(b"t/a", *numbered(5))
    await clean.publishes(5, ack=False)
    await shards[1].crash_and_restart()
    assert together(await gathered(shards, [await shards.connect(name)], 5)) == numbered(5)


@pytest.mark.parametrize("in_the_log", [False, True])
async def test_a_crash_while_a_backlog_is_handed_back_neither_loses_nor_doubles(shards, in_the_log):
    await shards.offline_session(0, (GROUP, 2))
    await (await shards.connect(0)).deliver(b"t/a", *numbered(10), qos=2)
    await shards.settle()
    leaver, append, handed_back = shards[0].member, shards[0].member.stream.append, asyncio.Event()

    def intercept(record, after, **how):
        if b"009" in record:
            leaver.reader.halt()
            handed_back.set()
        if in_the_log or not handed_back.is_set():
            append(record, after, **how)

    leaver.stream.append = intercept
    member = await shards.subscriber(1, (GROUP, 2))
    await until(handed_back.is_set)
    await shards[0].crash_and_restart()
    assert together(await gathered(shards, [member], 10)) == numbered(10)


async def test_a_stop_while_a_backlog_is_handed_back_doubles_nothing(shards):
    """The record with the backlog reaches the log only after the shard's sessions have ended."""
    await shards.offline_session(0, (GROUP, 2))
    await (await shards.connect(0)).deliver(b"t/a", *numbered(10), qos=2)
    await shards.settle()
    leaver, held = shards[0], []
    append, close = leaver.member.stream.append, leaver.shard.close

    def hold_back(record, after, **how):
        if b"009" in record:
            held.append(record)
        else:
            append(record, after, **how)

    async def let_through_and_close():
        leaver.member.stream.append = append
        await close()

    async def skip():
        pass

    leaver.member.stream.append = hold_back
    leaver.shard.flush, leaver.shard.close = skip, let_through_and_close
    member = await shards.subscriber(1, (GROUP, 2))
    await until(lambda: held)
    await leaver.restart()
    assert together(await gathered(shards, [member], 10)) == numbered(10)


@pytest.mark.parametrize("qos", [1, 2])
async def test_messages_assigned_to_a_crashed_shard_go_to_clean_members_of_other_shards(
    shards, qos
):
    _, member = [await shards.subscriber(n, (GROUP, 2), clean=True) for n in (1, 0)]
    await shards.settle()
    await shards[1].crash()
    await (await shards.connect(0)).deliver(b"t/a", *numbered(20), qos=qos)
    with patch.object(OutgoingRows, "_send"):  # it crashes before it has passed them on
        await shards[1].start()
    await shards[1].crash_and_restart()
    assert together(await gathered(shards, [member], 20)) == numbered(20)


@pytest.mark.promise("P12")
@pytest.mark.usefixtures("patient")
async def test_messages_to_hand_back_wait_in_the_store_and_not_in_memory(tmp_path):
    payloads = [payload.ljust(10_000) for payload in numbered(40)]
    async with sharded(tmp_path, commit_bytes_max=50_000) as shards:
        await shards.subscriber(1, GROUP, clean=True)
        await shards.settle()
        await shards[1].crash()
        publisher = await shards.connect(0)
        for payload in payloads:
            await publisher.deliver(b"t/a", payload)
        member = await shards.subscriber(0, GROUP, clean=True)
        await shards[1].start()
        assert shards[1].core.committer.reserved_bytes < 100_000
        assert await member.payloads(40) == payloads


async def test_a_clean_member_gets_a_qos2_message_only_after_its_shard_has_committed(shards):
    dying = await shards.subscriber(1, (GROUP, 2), clean=True)
    await shards.settle()
    shards[1].stop_committing()
    await (await shards.connect(0)).deliver(b"t/a", b"once", qos=2)
    member = await shards.subscriber(0, (GROUP, 2), clean=True)
    await shards[1].shard.barrier(b"")
    await dying.quiet()
    await shards[1].crash_and_restart()
    assert await gathered(shards, [member], 1) == [[b"once"]]


async def test_a_shard_that_stops_passes_on_what_its_clean_members_have_not_acknowledged(shards):
    leaving = await shards.subscriber(1, GROUP, clean=True)
    await (await shards.connect(0)).deliver(b"t/a", *numbered(5))
    await leaving.publishes(5, ack=False)
    member = await shards.subscriber(0, GROUP, clean=True)
    await shards[1].stop()
    assert await gathered(shards, [member], 5) == [numbered(5)]


@pytest.mark.usefixtures("patient")
async def test_messages_assigned_to_a_crashed_shard_count_as_dropped_without_members(shards):
    await shards.subscriber(1, GROUP, clean=True)
    await shards.settle()
    await shards[1].crash()
    await (await shards.connect(0)).deliver(b"t/a", *numbered(3))
    await shards[1].start()
    await until(lambda: getattr(shards[1].core.metrics, DropReason.SESSION_ENDED) == 3)


@pytest.mark.usefixtures("short_timeouts")
async def test_a_member_that_never_acknowledges_keeps_only_its_in_flight_messages(tmp_path):
    async with sharded(tmp_path, max_inflight=4) as shards:
        stuck, working = [await shards.subscriber(n, GROUP) for n in (0, 1)]
        await (await shards.connect(0)).deliver(b"t/a", *numbered(100))
        (others,) = await gathered(shards, [working], 96)
        (own,) = await gathered(shards, [stuck], 100 - len(others))
        assert together([own, others]) == numbered(100)


@pytest.mark.usefixtures("short_timeouts")
async def test_a_shard_that_is_down_is_assigned_nothing_more(shards):
    _, member = [await shards.subscriber(n, GROUP) for n in (1, 0)]
    await shards[1].crash()
    await until(lambda: not shards[0].member.effects.table.membership(GROUP, 1).active_members)
    await (await shards.connect(0)).deliver(b"t/a", *numbered(20))
    assert await member.payloads(20) == numbered(20)


async def test_with_shared_order_topic_a_topic_stays_on_one_shard(tmp_path):
    async with sharded(tmp_path, shared_order="topic") as shards:
        members = [await shards.subscriber(n, GROUP) for n in (0, 1)]
        publisher = await shards.connect(0)
        for topic in numbered(8):
            await publisher.deliver(b"t/" + topic, topic, topic, topic)
        first, second = await gathered(shards, members, 24)
        assert first
        assert second
        assert not set(first) & set(second)


@pytest.mark.campaign
@pytest.mark.parametrize("seed", range(2))
async def test_members_that_come_and_go_over_crashes_get_each_qos2_message_once(tmp_path, seed):
    chance = random.Random(seed)  # noqa: S311
    async with sharded(tmp_path, 3) as shards:
        names = [await shards.offline_session(n, (GROUP, 2)) for n in range(3)]
        got = []
        for turn in range(8):
            await (await shards.connect(chance.randrange(3))).deliver(
                b"t/a", *numbered(20, turn * 20), qos=2
            )
            member = await shards.connect(chance.choice(names))
            await asyncio.sleep(chance.random() * 0.02)
            if chance.random() < 0.5:
                others = [one for one in shards if one is not member.broker]
                await chance.choice(others).crash_and_restart()
            got += [message.payload for message in await received(member)]
            await member.disconnect()
        members = [await shards.connect(name) for name in names]
        got += together(await gathered(shards, members, 160 - len(got)))
        assert sorted(got) == numbered(160)


def test_a_shard_that_is_down_gets_messages_only_if_no_other_has_members():
    table, offline = MembershipTable(), GroupMembership(0, True, True, True)
    for shard in range(2):
        table.apply(shard, RecordContents(memberships=[(GROUP, offline)]))
    table.apply(2, RecordContents(memberships=[(GROUP, GroupMembership(1, True, False, True))]))
    table.apply(1, RecordContents(silent=[0, 2]))
    assert table.assignment(GROUP).slots == [1]
    table.apply(1, RecordContents(memberships=[(GROUP, GroupMembership())]))
    assert table.assignment(GROUP).slots == [0]


def test_assignment_is_weighted_by_members_and_a_durable_group_uses_only_storing_shards():
    table = MembershipTable()
    table.apply(0, RecordContents(memberships=[(GROUP, GroupMembership(1, True))]))
    table.apply(2, RecordContents(memberships=[(GROUP, GroupMembership(3, True))]))
    assert table.assignment(GROUP).slots == [0, 2, 2, 2]
    table.apply(1, RecordContents(memberships=[(GROUP, GroupMembership(0, True, True, True))]))
    assert table.assignment(GROUP).slots == [1]
    table.apply(1, RecordContents(starts=True, silent=[2]))
    assert table.assignment(GROUP).slots == [0]
    assert table.membership(GROUP, 2) == VACATED
    table.apply(1, RecordContents(given_up=[0, 2]))
    assert (table.assignment(GROUP), table.memberships, table.matching(b"t/a")) == (None, {}, ())


@pytest.mark.parametrize("topic_filter", [GROUP, b"t/#"])
async def test_a_device_that_keeps_hanging_up_gets_a_small_window(shards, topic_filter):
    name = await shards.offline_session(0, topic_filter)
    await (await shards.connect(1)).deliver(b"t/a", *numbered(120))
    await shards.settle()
    for window in (100, 100, 100, 10):
        device = await shards.connect(name)
        await device.publishes(window, ack=False)
        await shards.settle()
        await device.quiet()
        await device.cut()
    assert await (await shards.connect(name)).payloads(120) == numbered(120)
