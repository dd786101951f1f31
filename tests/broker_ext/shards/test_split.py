"""Checks the stores that `split` creates. ``test_split_served.py`` runs shards on such stores.

``split`` distributes the sessions of a stopped broker over a new number of shards. ``alone`` runs a
broker without shards on one store. ``homed`` returns a client id that belongs to a given shard.
``must_resume`` checks that the devices of ``write_fleet`` receive their backlogs.
``RecordedDeployment`` unpacks a store that an earlier release wrote.
"""

import shutil
from dataclasses import replace
from itertools import count

import pytest

from broker_ext.commands.service import LINEAGE
from broker_ext.events.reports import RESTORED_THROUGH
from broker_ext.history.missing_sessions import MISSING
from broker_ext.history.outdated import clear_outdated
from broker_ext.inline.publish_checks import encode_output
from broker_ext.routing.private_copies import private_filter, private_prefix
from broker_ext.shards.directory import read_manifest
from broker_ext.shards.log.states import MEMBERS, POSITION, LogPosition
from broker_ext.shards.messages.outgoing import OUTGOING
from broker_ext.wire import Properties, Property, Publish
from broker_ext.wire.home import home_of
from storage.api import GROUP, Position, Prune
from storage.api.epochs import EPOCHS, MessageIds
from storage.api.errors import StoreUnusable
from storage.api.expired_notices import EXPIRED_NOTICES
from storage.api.expiry import APPLIED_EXPIRY
from storage.api.outbox import SESSIONS, Trim
from storage.disk.page_size import convert, page_bytes_of
from storage.disk.space import HISTORY_BYTES_MIN, DiskSpace
from storage.engine.reporting import stale
from storage.rows.checksum import with_crc
from storage.rows.kv import Space
from storage.rows.meta import Applied
from tests.broker_ext.commands import steps as commands
from tests.broker_ext.events.backend import OPTIONS, assert_nothing_is_left, heard, listen, send
from tests.broker_ext.sessions.followers import REFUSED, after, ask, last, place, reader, verdict
from tests.broker_ext.shards.killed import is_killed
from tests.broker_ext.shards.stores import (
    DEVICES,
    alone,
    command,
    entries,
    files_beside_mark,
    files_of,
    homed,
    must_resume,
    opened,
    put_row,
    put_state,
    write_fleet,
)
from tests.releases.recorded import RecordedDeployment
from tests.storage.engine.raw import Files
from tests.support.mqtt import publisher, running

pytestmark = pytest.mark.thorough

WORKERS = b"$share/workers/jobs/#"


def split(source, shards, target, *more, code=0):
    return command("split", "--data", source, "--shards", shards, target, *more, code=code)


@pytest.fixture
def old(tmp_path):
    return tmp_path / "old"


@pytest.fixture
def new(tmp_path):
    return tmp_path / "new"


async def test_the_shards_get_the_page_size_of_the_store(old, new):
    await write_fleet(old, "sqlite")
    await convert(old / "history.sqlite", 1024)
    await split(old, 2, new)
    assert [page_bytes_of(file) for file in new.glob("*/history.sqlite")] == [1024, 1024]


@pytest.mark.parametrize("kind", ["sqlite", "lmdb"])
async def test_devices_resume_checked_after_two_splits(tmp_path, old, new, kind):
    await write_fleet(old, kind)
    before = files_of(old)
    assert "unchecked" not in await split(old, 2, tmp_path / "two")
    assert "unchecked" not in await split(tmp_path / "two", 4, new)
    assert files_beside_mark(old) == before
    assert read_manifest(new).count == 4
    generations = []
    for index in range(4):
        async with opened(new / f"shard-{index}") as (store, found):
            generations.append(found.log.generation)
            own = [name for name in DEVICES if home_of(name, 4) == index]
            assert [entry.payload for entry in await entries(store)] == [b"first", *own, b"last"]
    async with opened(old) as (_, found):
        assert generations[0] == found.log.generation
    assert len(set(generations)) == 4
    await must_resume(new, 4)


async def test_the_default_limit_has_room_for_each_shards_copy_of_a_broadcast(
    old, new, monkeypatch
):
    space = DiskSpace(total_bytes=1 << 30, free_bytes=42 << 20)  # 2 MiB are usable
    monkeypatch.setattr(DiskSpace, "of", lambda _: space)
    async with running(Files("sqlite", old)) as broker:
        for index in range(4):
            await broker.offline_session(homed(index, 4), b"all")
        backend = await broker.connect(b"backend", clean=True)
        await backend.deliver(b"all", *[bytes(50_000)] * 10)
    await split(old, 4, new)
    async with opened(new / "shard-3") as (_, found):
        assert found.bytes_max > 4 * found.log.bytes > HISTORY_BYTES_MIN


async def read_sessions(store):
    """Return the snapshot and the backlog of each consumer, without what a split may change."""
    found = {}
    for consumer in await store.consumers():
        name = consumer.client_id
        if not name.startswith(GROUP):
            snapshot = await store.snapshot(name)
            unbound = replace(snapshot.consumer, generation="")
            found[name] = replace(snapshot, consumer=unbound), await store.backlog(name)
    return found


@pytest.mark.parametrize("name", ["3-sqlite-topics", "12-lmdb-sealed", "13-sqlite-plain"])
async def test_a_split_keeps_all_data_of_an_earlier_release_in_the_right_shards(
    tmp_path, new, name
):
    deployment = RecordedDeployment(tmp_path, name)
    keys = deployment.keys and tmp_path / "keys"
    before = files_of(deployment.data)
    said = await split(deployment.data, 3, new, *(["--key-file", keys] if keys else []))
    assert "unchecked" not in said
    assert files_beside_mark(deployment.data) == before
    stored = b"".join(files_of(new).values())
    assert (b"exactly once" in stored) == name.endswith("plain")
    assert (b"firmware/" in stored) != name.endswith("topics")

    async with opened(deployment.data, keys) as (store, found):
        sessions, wills = await read_sessions(store), found.wills
        retained, queues = set(await store.retained()), await store.outbox.backlog()
    assert wills
    for index in range(3):

        def is_here(client_id, index=index):
            return index == (0 if client_id[:1] == b"\0" else home_of(client_id, 3))

        async with opened(new / f"shard-{index}", keys) as (store, found):
            assert not found.minted
            assert await read_sessions(store) == {k: v for k, v in sessions.items() if is_here(k)}
            assert {one.generation for one in await store.consumers()} == {found.log.generation}
            assert list(found.wills) == [will for will in wills if is_here(will.client_id)]
            assert set(await store.retained()) == retained
            assert await store.outbox.backlog() == (queues if index == 0 else [])


async def test_a_session_that_had_lost_messages_is_still_reset_and_no_other(old, new):
    late, early = homed(1, 2, b"late"), homed(1, 2, b"early")
    async with running(Files("sqlite", old)) as broker:
        backend = await broker.connect(b"backend", clean=True)
        await broker.offline_session(early, b"news")
        await backend.deliver(b"news", b"lost")
        await broker.offline_session(late, b"news")
        await backend.deliver(b"news", b"kept")
        await broker.core.committer.apply(Prune(through=1, before_ms=0, blocks_max=10))
    await split(old, 2, new)
    async with alone(new / "shard-1") as broker:
        assert not (await broker.connect(early)).connack.session_present
        assert await (await broker.connect(late)).payloads(1) == [b"kept"]


async def test_splitting_a_copied_store_leaves_its_sessions_unchecked(tmp_path, old, new):
    await write_fleet(tmp_path / "original")
    shutil.copytree(tmp_path / "original", old)
    assert "copied: the database is another file" in await split(old, 2, new)
    for index in range(2):
        async with opened(new / f"shard-{index}") as (store, found):
            assert found.log.generation not in {one.generation for one in await store.consumers()}


async def test_a_follower_resumes_from_its_position_on_shard_0(old, new):
    options = {"history_filters": ("log/#",)}
    async with running(Files("sqlite", old), **options) as broker:
        await (await broker.connect(b"backend", clean=True)).deliver(b"log/a", b"1", b"2")
        await broker.core.history.checkpoint()
        position = Position(broker.core.history.generation, 1)
    await split(old, 2, new)
    async with alone(new / "shard-0", **options) as broker:
        messages = broker.core.history.subscribe(["log/#"], resume=position)
        assert (await anext(messages)).payload == b"2"
    async with opened(new / "shard-1") as (store, _):
        assert (await store.consumers(), await entries(store)) == ([], [])


@pytest.mark.parametrize("is_split_again", [False, True])
async def test_a_follower_of_the_shards_gets_409_after_new_generation_on_the_source(
    tmp_path, old, new, is_split_again
):
    """The source gives other messages the offsets that the follower has read from the shards."""
    options = {"history_filters": ("log/#",), "retain_for_s": 1000.0}
    async with running(Files("sqlite", old), **options) as broker:
        await (await publisher(broker)).deliver(b"log/a", b"before the split")
    await split(old, 2, new)
    async with alone(new / "shard-0", **options) as broker:
        await (await publisher(broker)).deliver(b"log/a", b"on the shards")
        follower = await reader(broker)
        await ask(follower, last(1), b"log/#")
        position = place(await follower.next(Publish))
    await command("new-generation", "--data", old)
    if is_split_again:
        await split(old, 2, tmp_path / "again")
    async with alone(
        tmp_path / "again" / "shard-0" if is_split_again else old, **options
    ) as broker:
        await (await publisher(broker)).deliver(b"log/a", b"would be skipped", b"later")
        suback = await ask(await reader(broker), after(position), b"log/#")
        assert suback.reasons == bytes([REFUSED])
        assert verdict(suback)[0] == b"resume: 409 generation-changed"


# --------------------------------------------------------------------------------------- groups


async def read_group(directory):
    """Return a group's claimed payloads by member, and its queued messages, on one shard."""
    async with opened(directory) as (store, found):
        names = {one.id: one.client_id for one in await store.consumers()}
        records = [name for name in names.values() if name.startswith(GROUP)]
        if not records:
            return None
        (snapshot,) = [await store.snapshot(name) for name in records]
        assert (snapshot.loss, snapshot.consumer.generation) == (None, found.log.generation)
        assert {sub.filter for sub in snapshot.subscriptions} <= {WORKERS, private_filter(WORKERS)}
        claims = {}
        for claim in snapshot.claims:
            fetched = await store.fetch([one.offset for one in claim.deliveries])
            claims.setdefault(names.get(claim.member), []).extend(one.payload for one in fetched)
        if private_filter(WORKERS) not in found.filters:
            return claims, None
        owed = [
            (entry.topic.removeprefix(private_prefix(WORKERS)), entry.payload, entry.qos)
            for entry in await entries(store)
            if entry.offset > snapshot.consumer.cursor and entry.topic.startswith(b"$shard/")
        ]
        assert (await store.backlog(records[0])).messages == len(owed) + sum(
            map(len, claims.values())
        )
        return claims, owed


async def test_a_group_is_owed_its_backlog_once_and_claims_stay_with_members(tmp_path, old, new):
    first, second = homed(1, 4), homed(3, 4)
    async with running(Files("sqlite", old)) as broker:
        backend = await broker.connect(b"backend", clean=True)
        # this session keeps delivered jobs in the history
        await broker.offline_session(homed(0, 4), b"jobs/#")
        await broker.offline_session(first, (WORKERS, 2))
        member = await broker.subscriber(second, (WORKERS, 2))
        await backend.deliver(b"jobs/a", b"done")
        await member.payloads(1)
        await backend.deliver(b"jobs/a", b"sent", qos=2)
        await member.next(Publish)
        await member.cut()
        await backend.deliver(b"jobs/a", b"1", b"2")
        await backend.deliver(b"jobs/b", b"at most once", qos=0)
        await backend.deliver(b"jobs/b", b"3", qos=2)
    await split(old, 2, tmp_path / "two")
    await split(tmp_path / "two", 4, new)
    clear_outdated(old)
    await split(old, 4, tmp_path / "four")
    owed = [(b"jobs/a", b"1", 1), (b"jobs/a", b"2", 1), (b"jobs/b", b"3", 2)]
    for data in (new, tmp_path / "four"):
        found = [await read_group(data / f"shard-{index}") for index in range(4)]
        assert found == [None, ({}, owed), None, ({second: [b"sent"]}, [])]
    await command("check", "--data", new)


async def test_a_former_member_finishes_qos_2_and_the_group_gets_back_qos_1(old, new):
    staying, leaving = homed(0, 2), homed(1, 2)
    async with running(Files("sqlite", old)) as broker:
        backend = await broker.connect(b"backend", clean=True)
        await broker.offline_session(staying, (WORKERS, 2))
        member = await broker.subscriber(leaving, (WORKERS, 2))
        await backend.deliver(b"jobs/a", b"one")
        await backend.deliver(b"jobs/a", b"two", qos=2)
        await member.publishes(2, ack=False)
        await member.unsubscribe(WORKERS)
    await split(old, 2, new)
    assert await read_group(new / "shard-0") == ({None: [b"one"]}, [])
    assert await read_group(new / "shard-1") == ({leaving: [b"two"]}, None)


async def test_a_topic_that_has_no_room_for_the_groups_prefix_is_refused(old, new):
    async with running(Files("sqlite", old), max_topic_bytes=65_535) as broker:
        await broker.offline_session(b"member", WORKERS)
        await (await broker.connect(b"backend", clean=True)).deliver(b"jobs/" + b"x" * 65_530, b"1")
    assert "with a topic of 65535 bytes" in await split(old, 2, new, code=1)


# --------------------------------------------------------------------- events and dead letters


async def test_pending_events_are_published_once_by_the_shard_of_their_client(old, new):
    home = home_of(b"backend", 2)
    near, far = homed(home, 2, b"near"), homed(1 - home, 2, b"far")
    async with running(Files("sqlite", old), **OPTIONS) as broker:
        await listen(broker)
        for name in (near, far):
            await broker.offline_session(name, b"cmd/#")
        await send(broker, b"cmd/all", b"queued")
        online = [homed(index, 2, b"online") for index in (home, 1 - home)]
        for name in online:
            await broker.connect(name, clean=True)
        await heard(broker)
        await broker.core.committer.drain()
        shutil.copytree(old, old.with_name("killed"))
    killed = old.with_name("killed")
    for name in (near, far):
        await command("forget", name.decode(), "--data", killed)
    await split(killed, 2, new)
    async with alone(new / f"shard-{home}", **OPTIONS, on_generation_change="resume") as broker:
        events = await heard(broker, "reset", "dropped", "disconnected")
        assert sorted((event["event"], event["client_id"].encode()) for event in events) == [
            ("disconnected", online[0]),
            ("dropped", near),
            ("reset", near),
        ]
        await assert_nothing_is_left(broker)
    async with alone(new / f"shard-{1 - home}", **OPTIONS) as broker:
        assert [lost.client_id for lost in broker.core.losses.recent] == [far]
        device = await broker.connect(far, version=5)
        assert not device.connack.session_present
        assert (Property.USER_PROPERTY, (b"resume", b"410 deleted")) in (
            device.connack.properties.pairs
        )


async def test_a_group_that_has_passed_an_expired_message_gets_its_receipt(old, new, monkeypatch):
    home = home_of(b"backend", 2)
    with monkeypatch.context() as patched:
        patched.setattr(stale, "SUBSCRIBERS_MAX", 0)  # so the split finds it unresolved
        async with running(Files("sqlite", old), **OPTIONS) as broker:
            await listen(broker)
            await broker.offline_session(homed(home, 2), b"$share/g/cmd/#")
            await send(broker, b"cmd/job", b"late", expiry=5)
            broker.clock.advance(ms=6000)
            await (await broker.connect(homed(home, 2))).quiet()
            assert not await heard(broker, "dropped")
    await split(old, 2, new)
    async with alone(new / f"shard-{home}", **OPTIONS, on_generation_change="resume") as broker:
        events = await heard(broker, "dropped")
        assert [(event["id"], event["reason"]) for event in events] == [(b"late", "expired")]


async def test_a_dead_letter_goes_to_the_shard_that_can_deliver_it(old, new):
    name, small = homed(1, 2), Properties(((Property.MAXIMUM_PACKET_SIZE, 100),))
    async with running(Files("sqlite", old)) as broker:
        device = await broker.subscriber(name, b"cmd", WORKERS, version=5, properties=small)
        backend = await broker.connect(b"backend", clean=True)
        for topic in (b"cmd", b"jobs/a"):
            await backend.deliver(topic, b"x" * 200, b"small")
            await device.payloads(1)
    await split(old, 2, new)
    dead = []
    for index in range(2):
        async with opened(new / f"shard-{index}") as (store, _):
            dead.append({queue.queue: queue.dead for queue in await store.outbox.backlog()})
    assert dead == [{SESSIONS: 0}, {SESSIONS: 2}]


async def test_a_shard_that_has_got_no_queue_of_the_outbox_trims_its_dead_letters(old, new):
    small = Properties(((Property.MAXIMUM_PACKET_SIZE, 100),))
    async with running(Files("sqlite", old)) as broker:
        device = await broker.subscriber(homed(0, 2), b"cmd", version=5, properties=small)
        backend = await broker.connect(b"backend", clean=True)
        await backend.deliver(b"cmd", b"x" * 200, b"small")
        await device.payloads(1)
    await split(old, 2, new)
    async with alone(new / "shard-1") as broker:
        assert await broker.core.committer.apply(Trim(0, 0, 0, 0, limit=1)) == ((), False)


async def test_stored_messages_keep_their_ids_and_new_messages_get_different_ids(old, new):
    await write_fleet(old)
    await split(old, 2, new)
    last, following = set(), set()
    for directory in (old, new / "shard-0", new / "shard-1"):
        async with opened(directory) as (_, found):
            ids = MessageIds(found.log, found.states)
            last.add(ids.of_offset(found.log.head))
            following.add(ids.of_offset(found.log.head + 1))
    assert (len(last), len(following)) == (1, 3)


async def test_every_shard_gets_the_expired_notices_and_the_restored_offset(old, new):
    await write_fleet(old)
    key = EXPIRED_NOTICES.prefix + bytes(24)
    put_state(old, EXPIRED_NOTICES.put(value=True, key=key))
    put_state(old, RESTORED_THROUGH.put(7))
    await split(old, 2, new)
    for index in range(2):
        async with opened(new / f"shard-{index}") as (_, found):
            assert {key, RESTORED_THROUGH.prefix} <= set(found.states)


# ------------------------------------------------------------------------------ shards as source


async def two_shards(data, *records, is_stopped=True):
    """Make shards that have stopped at these records of the log."""
    await write_fleet(data.with_name("single"))
    await split(data.with_name("single"), 2, data)
    for index, at in enumerate(records):
        directory = data / f"shard-{index}"
        position = LogPosition(index, 2, "log", "generation", at, is_stopped=is_stopped)
        put_state(directory, POSITION.put(position))
        put_state(directory, MEMBERS.put({}))
        put_state(directory, OUTGOING.put([index], OUTGOING.prefix + b"1"))


async def test_new_shards_drop_the_old_log_position_and_keep_unsent_events_once(old, new):
    await two_shards(old, 7, 7)
    await command("check", "--data", old)
    await split(old, 4, new)
    rows, unrelated = [], (MISSING.prefix, APPLIED_EXPIRY.prefix, EPOCHS.prefix, LINEAGE.prefix)
    for index in range(4):
        async with opened(new / f"shard-{index}") as (_, found):
            rows.append(tuple(key for key in found.states if not key.startswith(unrelated)))
    assert rows == [(OUTGOING.prefix + b"1",)] * 2 + [()] * 2


@pytest.mark.parametrize(("records", "is_stopped"), [((7, 8), True), ((7,), True), ((7, 7), False)])
async def test_shards_that_may_not_have_the_whole_log_are_refused(old, new, records, is_stopped):
    await two_shards(old, *records, is_stopped=is_stopped)
    assert "stop it with SIGTERM" in await split(old, 4, new, code=1)
    assert [path.name for path in new.iterdir()] == ["lock"]


async def test_a_wrong_count_and_swapped_shards_are_refused(old, new):
    await two_shards(old)
    for shards in (1, 2, 3, 66):
        assert "a multiple of 2 from 4 to 64" in await split(old, shards, new, code=1)
    assert "only shard 1 of 2" in await split(old / "shard-1", 4, new, code=1)

    def swap(name):
        one, other = (old / f"shard-{index}" / name for index in range(2))
        one.rename(old / "aside")
        other.rename(one)
        (old / "aside").rename(other)

    swap("")
    assert "shard 1 of 2, not of shard 0" in await split(old, 4, new, code=1)
    assert not new.exists()
    swap("shard.json")
    assert "belongs to another shard" in await split(old, 4, new, code=1)


# ------------------------------------------------------------------------------------- refusals


async def test_a_running_source_and_a_used_target_are_refused(tmp_path, old, new):
    assert "there is no database" in await split(old, 2, new, code=1)
    await write_fleet(old)
    async with alone(old):
        assert f"{old} is in use by process" in await split(old, 2, new, code=1)
    for shards in (-2, 0, 1, 65):
        assert "a number from 2 to 64" in await split(old, shards, new, code=1)
    assert "must not be inside" in await split(old, 2, old / "shards", code=1)
    await command("backup", "--data", old, tmp_path / "backup")
    assert "it is a backup" in await split(tmp_path / "backup", 2, new, code=1)
    assert not new.exists()
    await split(old, 2, new)
    clear_outdated(old)
    before = files_of(new)
    assert f"{new}: the target is not an empty directory" in await split(old, 2, new, code=1)
    assert files_of(new) == before


@pytest.mark.parametrize(
    ("space", "key", "raw", "reason"),
    [
        (Space.RETAINED, b"topic", b"damaged", "check --repair"),
        (Space.META, b"applied", with_crc((7).to_bytes(8) + Applied().digest), "cluster"),
    ],
)
async def test_a_damaged_store_and_a_replica_are_refused(old, new, space, key, raw, reason):
    await write_fleet(old)
    put_row(old, space, key, raw)
    said = await split(old, 2, new, code=1)
    assert reason in said
    assert f"{old}: " in said


async def test_pending_delayed_messages_are_refused_until_they_are_cancelled(old, new):
    await write_fleet(old)
    async with alone(old) as broker:
        await broker.core.publisher.publish(encode_output("cmd", "close", delay="1h", key="a"))
    assert "it has delayed messages" in await split(old, 2, new, code=1)
    async with alone(old) as broker:
        assert await broker.core.publisher.cancel("a")
    await split(old, 2, new)


async def test_unsent_commands_are_refused_until_they_are_recalled(old, new):
    await write_fleet(old)
    async with alone(old) as broker:
        await commands.send(broker, delay="1h")
    assert "it has commands" in await split(old, 2, new, code=1)
    async with alone(old) as broker:
        assert await commands.cancel(broker)
    await split(old, 2, new)


async def test_an_encrypted_store_needs_its_keys(tmp_path, new):
    deployment = RecordedDeployment(tmp_path, "13-sqlite-sealed")
    assert "is missing" in await split(deployment.data, 2, new, code=1)
    await command("upgrade", "--data", deployment.data, "--key-file", deployment.keys)
    assert "--key-file" in await split(deployment.data, 2, new, code=1)
    await split(deployment.data, 2, new, "--key-file", deployment.keys)


@pytest.mark.nightly
async def test_after_a_kill_no_broker_starts_and_a_second_run_succeeds(old, new, long):
    await write_fleet(old)
    before = files_of(old)
    for calls in count(0, 1 if long else 3):
        shutil.rmtree(new, ignore_errors=True)
        clear_outdated(old)
        if not is_killed(calls, "split", "--data", old, "--shards", 2, new):
            break
        if list(new.glob("*/")):
            with pytest.raises(StoreUnusable):
                read_manifest(new)
        await split(old, 2, new)
        await must_resume(new, 2)
    assert calls > 10
    assert files_beside_mark(old) == before
