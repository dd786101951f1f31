"""Replication, failover and fencing between cluster nodes that share an in-memory log.

A ``Host`` is a cluster node, and ``SharedLog`` replaces NATS with a log in memory. ``equal`` waits
for the standbys, and compares their rows with the owner's.
"""

import asyncio
from collections.abc import AsyncIterator
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest

from storage.api import Advance, Batch, Claim, Delivery, Entry
from storage.api.epochs import MessageIds
from storage.api.errors import LeadershipLost, ReplicaMismatch, StoreFull, StoreUnusable
from storage.log import records
from storage.log.heartbeats import SILENT_HEARTBEATS, VERSION, Heartbeat, read_heartbeat
from storage.rows.kv import WriteTxn
from storage.rows.meta import Applied
from tests.storage.harness import A, message
from tests.storage.log.shared import MOMENT_S, Host, SharedLog, equal
from tests.storage.log.workload import play
from tests.support.waiting import until


@pytest.fixture
async def hosts(tmp_path: Path) -> AsyncIterator[list[Host]]:
    """Three nodes that hear each other; the first one owns the log."""
    shared = SharedLog()
    found = [Host(name, tmp_path, shared) for name in ("one", "two", "three")]
    for host in found:
        host.start()
    await found[0].take_over()
    for host in found:
        await host.listens()
    yield found
    for host in found:
        await host.stop()


async def test_every_node_has_the_same_rows(hosts: list[Host]) -> None:
    one = hosts[0].database
    consumer = await one.subscriber(b"dev", b"t", b"u")
    await one.append(*(message(b"t", bytes(3000)) for _ in range(5)))
    claim = Claim(1, (Delivery(1, 1, 1), Delivery(2, 2, 1)))
    assert await one.do(Advance(consumer.id, A, cursor=2, claims=(claim,))) is None
    await equal(*hosts)


async def test_the_owner_learns_the_progress_of_standbys_from_heartbeats(hosts: list[Host]) -> None:
    one, two, _ = hosts
    await equal(*hosts)
    await one.database.append(message())
    await two.heartbeat()
    assert {node.heartbeat.node: node.heartbeat.applied for node in one.replica.known()}["two"] == 1
    await equal(*hosts)
    await two.heartbeat()
    assert {node.heartbeat.node: node.heartbeat.applied for node in one.replica.known()}["two"] == 2


async def test_a_takeover_keeps_the_ids_of_messages_and_begins_an_epoch(hosts: list[Host]) -> None:
    ids = []
    for owner, successor in pairwise(hosts):
        await owner.database.append(message())
        await owner.crash()
        opened = await successor.take_over()
        ids.append([MessageIds(opened.log, opened.states).of_offset(n) for n in (1, 2, 3)])
    assert ids[0][:2] == ids[1][:2]
    assert ids[0][2] != ids[1][2]


async def test_another_node_takes_over_with_everything(hosts: list[Host]) -> None:
    one, two, three = hosts
    await one.database.subscriber(b"dev", b"t")
    sent = await one.database.append(message(b"t"), message(b"t"))
    generation = (await one.replica.log()).generation
    await one.crash()
    opened = await two.take_over()
    assert (opened.log.generation, opened.log.head, opened.minted) == (generation, 2, "")
    assert list(opened.filters) == [b"t"]
    assert await two.database.history() == sent
    await two.database.append(message(b"t"))
    one.start()
    await equal(two, one, three)


async def test_a_former_owner_cannot_write(hosts: list[Host]) -> None:
    one, two, _ = hosts
    await two.take_over()
    with pytest.raises(LeadershipLost):
        await one.database.commit(Batch([Entry(1, b"t", b"x", 1)], [], 0))
    assert [type(error) for error in one.leadership_lost] == [LeadershipLost]
    assert (await two.replica.log()).head == (await one.replica.log()).head == 0


async def test_an_owner_steps_down_on_a_heartbeat_of_its_successor(hosts):
    one, two, _ = hosts
    one.member.is_cut = True
    await two.take_over()
    one.member.is_cut = False
    await one.heartbeat()
    assert not one.leadership_lost
    await two.heartbeat()
    assert [str(error) for error in one.leadership_lost] == [
        str(LeadershipLost("node two has taken over"))
    ]
    assert not two.leadership_lost


@pytest.mark.promise("P19")
@pytest.mark.parametrize("hears_itself", [False, True])
async def test_a_former_owner_does_not_answer_client_id_lookups_after_a_partition(
    hosts, hears_itself
):
    one, two, _ = hosts
    await two.heartbeat()
    one.member.is_cut = True
    await two.take_over()
    await two.database.subscriber(b"dev", b"t")
    one.clock.advance(ms=int(SILENT_HEARTBEATS * one.heartbeat_s * 1000))
    one.member.is_cut = False
    if hears_itself:
        await one.heartbeat()
    with pytest.raises(LeadershipLost):
        await one.replica.owner(b"dev")


async def test_an_owner_confirms_its_leadership_with_one_record_after_a_silence(hosts):
    one, two, _ = hosts
    await two.heartbeat()
    before = len(one.shared.records)
    one.clock.advance(ms=int(SILENT_HEARTBEATS * one.heartbeat_s * 1000))
    await one.heartbeat()
    assert await asyncio.gather(one.replica.owner(b"a"), one.replica.owner(b"b")) == [None, None]
    assert await one.replica.owner(b"c") is None
    assert len(one.shared.records) == before + 1


async def test_a_heartbeat_from_the_owner_of_an_earlier_log_is_ignored(hosts):
    one, two, _ = hosts
    stale = Heartbeat("old", b"mark", 9000, owns=8000, version=VERSION, store="another/generation")
    await two.member.heartbeat(msgspec.msgpack.encode(stale))
    assert not one.leadership_lost


async def test_only_one_of_two_competing_standbys_becomes_the_owner(hosts: list[Host]) -> None:
    one, two, three = hosts
    await one.crash()
    while not (two.opening.done() or three.opening.done()):
        await asyncio.gather(two.heartbeat(), three.heartbeat())
    first, second = (two, three) if two.opening.done() else (three, two)
    await first.database.append(message())
    await equal(first, second)


async def test_an_owner_that_is_cut_off_steps_down(tmp_path: Path) -> None:
    shared = SharedLog()
    one, two = (Host(name, tmp_path, shared) for name in ("one", "two"))
    one.heartbeat_s = MOMENT_S
    two.start()
    await one.start()
    await two.heartbeat()
    assert not one.leadership_lost
    one.member.is_cut = True
    await until(lambda: one.leadership_lost)
    assert "cut off" in str(one.leadership_lost[0])
    for host in (one, two):
        await host.stop()


async def test_a_standby_takes_over_at_once_when_the_owner_stops(hosts: list[Host]) -> None:
    one, two, three = hosts
    sent = await one.database.append(message())
    await one.heartbeat()
    await one.stop()
    await asyncio.wait([two.opening, three.opening], return_when=asyncio.FIRST_COMPLETED)
    (heir,) = [host for host in (two, three) if host.opening.done()]
    assert heir.replica.owns
    assert await heir.database.history() == sent


async def test_an_invalid_batch_is_never_logged(hosts: list[Host]) -> None:
    one = hosts[0]
    before = len(one.shared.records)
    with pytest.raises(AssertionError, match="cannot follow"):
        await one.database.commit(Batch([Entry(7, b"t", b"x", 1)], [], 0))
    assert len(one.shared.records) == before


async def test_a_commit_waits_until_the_log_answers(hosts: list[Host]) -> None:
    one = hosts[0]
    one.member.is_cut = True
    writing = asyncio.ensure_future(one.database.append(message()))
    await until(lambda: one.replica._is_appending)
    one.clock.advance(ms=2000)
    await until(lambda: one.replica.trouble == "the log does not accept writes")
    assert not writing.done()
    one.member.is_cut = False
    assert len(await writing) == 1
    assert not one.replica.trouble


async def test_an_owner_steps_down_if_its_disk_fails_after_the_log_append(
    hosts: list[Host],
) -> None:
    one, two, _ = hosts
    log_it = one.replica._log_behind

    def fail(at: Applied, batch: Batch, txn: WriteTxn) -> None:
        log_it(at, batch, txn)
        one.replica._log_behind = log_it  # type: ignore[method-assign]
        raise StoreFull("the disk is full")

    one.replica._log_behind = fail  # type: ignore[method-assign]
    with pytest.raises(StoreFull):
        await one.database.append(message())
    # Otherwise a client would be refused a change that the next owner applies.
    assert not one.replica.owns
    with pytest.raises(LeadershipLost, match="could not apply the records of the log"):
        await one.database.append(message(b"another"))
    assert (await two.take_over()).log.head == 1
    await one.stop()
    one.start()
    await equal(two, one)


async def test_broker_time_continues_from_an_owner_whose_clock_was_ahead(hosts: list[Host]) -> None:
    one, two, _ = hosts
    one.clock.advance(ms=3_600_000)
    now_ms = one.clock.now_ms()
    await one.database.commit(Batch([Entry(1, b"t", b"x", 1)], [], now_ms))
    await one.crash()
    assert (await two.take_over()).seen_ms == now_ms > two.clock.wall_ms()


async def test_a_node_whose_clock_is_an_hour_ahead_takes_the_time_of_the_owner(
    hosts: list[Host],
) -> None:
    one, two, _ = hosts
    now_ms = one.clock.now_ms()
    two.clock.go_on_from(now_ms + 3_600_000)
    await one.heartbeat()
    two.clock.advance(ms=1500)
    await one.crash()
    assert (await two.take_over()).seen_ms == now_ms + 1500


async def test_records_of_a_newer_version_are_refused(
    hosts: list[Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two, _ = hosts
    await two.stop()
    monkeypatch.setattr(records, "FORMAT", 3)
    await one.database.append(message())
    with pytest.raises(StoreUnusable, match="has format 3, and this node reads up to format 2"):
        await two.start()


async def test_a_replica_ahead_of_the_log_is_refused(hosts: list[Host]) -> None:
    one, two, _ = hosts
    await one.database.append(message())
    await equal(*hosts)
    await one.crash()
    await two.stop()
    one.shared.records.clear()
    two.heartbeat_s = MOMENT_S
    with pytest.raises(ReplicaMismatch, match="the log ends with 0"):
        await two.start()


async def test_a_replica_of_an_older_log_is_refused(hosts: list[Host], tmp_path: Path) -> None:
    """Another node has begun the log anew, and it is still shorter than the replica."""
    one, two, _ = hosts
    await one.database.append(message())
    await equal(*hosts)
    await two.stop()
    anew = Host("anew", tmp_path, SharedLog())
    anew.start()
    await anew.take_over()
    two.shared, two.heartbeat_s = anew.shared, MOMENT_S
    two.start()
    while not two.opening.done():
        await anew.heartbeat()
    with pytest.raises(ReplicaMismatch, match="it has record 2, and the log ends with 1"):
        two.opening.result()
    await anew.stop()


async def test_an_owner_whose_log_is_lost_steps_down(tmp_path: Path) -> None:
    one = Host("one", tmp_path, SharedLog())
    one.heartbeat_s = MOMENT_S
    await one.start()
    await one.database.append(message())
    one.shared.records.clear()
    await until(lambda: one.leadership_lost)
    assert "the log ends with record 0, and 2 was in it" in str(one.leadership_lost[0])
    await one.stop()


async def test_a_damaged_record_is_not_applied(hosts: list[Host]) -> None:
    one, two, _ = hosts
    await two.stop()
    await one.database.append(message())
    flipped = bytearray(one.shared.records[-1])
    flipped[-1] ^= 1
    one.shared.records[-1] = bytes(flipped)
    with pytest.raises(ReplicaMismatch, match="is damaged"):
        await two.start()


async def test_an_empty_node_cannot_join_a_trimmed_log(hosts: list[Host], tmp_path: Path) -> None:
    one = hosts[0]
    await one.database.append(message())
    one.shared.lost = 1
    late = Host("late", tmp_path, one.shared)
    late.start()
    with pytest.raises(ReplicaMismatch, match="the log begins with 2"):
        await late.take_over()


async def test_a_standby_that_falls_behind_the_trimmed_log_reports_a_mismatch(
    hosts: list[Host],
) -> None:
    one, two, _ = hosts
    await equal(*hosts)
    two.member.is_cut = True
    await one.database.append_each(message(), message())
    one.shared.lost = 2
    two.member.is_cut = False
    while not two.opening.done():
        await one.heartbeat()
    with pytest.raises(ReplicaMismatch, match="its last record is 1, and the log begins with 3"):
        two.opening.result()
    (told,) = [
        node.heartbeat.trouble for node in one.replica.known() if node.heartbeat.node == "two"
    ]
    assert "its last record is 1, and the log begins with 3" in told


def test_a_heartbeat_of_a_newer_version_is_read() -> None:
    heartbeat = Heartbeat("two", b"mark", 7)
    newer = [*msgspec.to_builtins(heartbeat, builtin_types=(bytes,)), "what it adds"]
    assert read_heartbeat(msgspec.msgpack.encode(newer)) == heartbeat


async def test_a_node_with_another_store_is_refused(hosts: list[Host], tmp_path: Path) -> None:
    other = Host("other", tmp_path, SharedLog())
    other.start()
    await other.take_over()
    await other.stop()
    other.shared = hosts[0].shared
    with pytest.raises(ReplicaMismatch, match="record 1 of the log differs"):
        await other.start()


@pytest.mark.campaign
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.promise("P19")
async def test_nothing_acknowledged_is_lost_over_failovers_with_an_unreliable_log(
    seed: int, tmp_path: Path, long: bool
) -> None:
    await play(tmp_path, seed, 100 if long else 10)
