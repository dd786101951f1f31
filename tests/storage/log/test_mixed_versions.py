"""In a rolling upgrade, a standby applies the records of an owner with an older store format.

Each test writes old-format records to the log, lets a current node take over, and checks its store.

A ``Host`` is a cluster node, and ``SharedLog`` replaces NATS with a log in memory.
"""

import msgspec
import pytest

from storage.api import (
    NO_NOTICE,
    SESSION_GONE,
    SESSION_MAY_BE_MISSING,
    Acquire,
    Advance,
    Batch,
    Cause,
    Detach,
    Discard,
    DroppedBacklog,
    DropWill,
    Entry,
    Notice,
    Notify,
    Pending,
    StoreWill,
    Subscribe,
    Subscription,
    Unsubscribe,
    Will,
)
from storage.api.epochs import EPOCHS
from storage.api.reports import DROPPED_INCARNATION, REPORTING, UNREPORTED, backlog_name
from storage.log.records import NUMBERED, digest, pack
from storage.rows import meta
from storage.rows.blocks import encode_block
from storage.rows.kv import MAX_OFFSET
from tests.storage.harness import NOW_MS, A, B
from tests.storage.log.shared import Host, SharedLog

pytestmark = pytest.mark.thorough


async def test_sessions_have_the_ids_of_the_owner_and_nothing_is_reported_twice(
    tmp_path, monkeypatch
):
    shared = SharedLog()
    first = Host("first", tmp_path, shared)
    first.start()
    await first.take_over()
    await first.crash()
    commands = (Subscription(b"cmd", 1, 0),)
    batches = [
        [Acquire(REPORTING, A, b"", NOW_MS), Subscribe(1, A, (Subscription(b"cmd", 0, 0),))],
        [Detach(1, A, NOW_MS), Acquire(b"gone", A, b"", NOW_MS), Subscribe(2, A, commands)],
        [Discard(2, A, why=Cause("reset", 410, "max_bytes", NOW_MS))],
        [Acquire(b"new", B, b"", NOW_MS), Acquire(b"idle", bytes(16), b"", NOW_MS)],
        [Subscribe(70, B, commands), Advance(70, B, received=[5]), Advance(2, A, received=[6])],
        [StoreWill(Will(b"\0state", b"\0%d" % n, b"", Entry(0, b"$", b"\1", 0))) for n in (1, 2)],
        [DropWill(b"\x001")],
    ]
    with monkeypatch.context() as patch:
        patch.setattr(meta, "FORMAT", 14)
        for ops in batches:
            shared.records += pack(Batch([], ops, NOW_MS), digest(shared.records[-1]), A[:8], 4096)
    second = Host("second", tmp_path, shared)
    second.start()
    opened = await second.take_over()
    store = second.replica
    new = await store.snapshot(b"new")
    assert (new.consumer.id, new.subscriptions, new.inbound) == (70, commands, {5})
    assert not (await store.snapshot(b"idle")).inbound
    assert [one.client_id for one in await store.consumers()] == [REPORTING, b"idle", b"new"]
    states = tuple(key for key in opened.states if not EPOCHS.has(key))
    assert (opened.wills, states) == ((), (b"\x002", UNREPORTED.prefix))
    assert await store.state(b"\x002") == b"\1"
    assert await store.check() == []
    await second.stop()


async def follow(tmp_path, monkeypatch, *batches):
    """Append these (store format, batch) pairs to a log, and return a node that has taken over."""
    shared = SharedLog()
    first = Host("first", tmp_path, shared)
    first.start()
    await first.take_over()
    await first.crash()
    for store_format, batch in batches:
        with monkeypatch.context() as patch:
            patch.setattr(meta, "FORMAT", store_format)
            shared.records += pack(batch, digest(shared.records[-1]), A[:8], 4096)
    second = Host("second", tmp_path, shared)
    second.start()
    await second.take_over()
    return second


WITH_RECEIPTS = [
    Acquire(REPORTING, A, b"", NOW_MS),
    Subscribe(1, A, (Subscription(b"cmd", 0, 0),)),
    Acquire(b"dev", B, b"", NOW_MS),
    Subscribe(2, B, (Subscription(b"cmd", 1, 0),)),
]


@pytest.mark.parametrize("store_format", [14, 15])
async def test_an_older_owner_closes_and_reads_a_backlog_from_before_the_upgrade(
    tmp_path, monkeypatch, store_format
):
    block = encode_block([Entry(n, b"cmd", b"", 1) for n in (1, 2, 3)], 0, NOW_MS).raw
    owner = 3, DROPPED_INCARNATION
    before = Batch([], [*WITH_RECEIPTS, Unsubscribe(2, B, (b"cmd",))], NOW_MS)
    after = Batch([], [Detach(*owner, NOW_MS, qos0_after=2), Advance(*owner, 1)], NOW_MS, [block])
    node = await follow(tmp_path, monkeypatch, (meta.FORMAT, before), (store_format, after))
    record = (await node.replica.snapshot(backlog_name(3))).consumer
    assert (record.cursor, record.dropped) == (1, DroppedBacklog(b"dev", "unsubscribed", 2))
    assert await node.replica.check() == []
    await node.stop()


@pytest.mark.parametrize(
    ("announces", "later", "qos0_after"),
    [
        (False, [], 3),
        (True, [], 0),
        (True, [("Advance", {"qos0_through": 2})], 2),
        (True, [("Advance", {"qos0_through": MAX_OFFSET})], 3),
        (True, [("PassQos0", {})], 3),
        (True, [("PassQos0", {}), ("Detach", {"now_ms": NOW_MS, "qos0_after": 1})], 1),
    ],
)
async def test_qos_0_that_an_owner_of_format_15_has_sent_is_not_sent_again(
    tmp_path, monkeypatch, announces, later, qos0_after
):
    shared = SharedLog()
    first = Host("first", tmp_path, shared)
    first.start()
    await first.take_over()
    await first.crash()
    acquire = {"client_id": b"dev", "user": b"", "now_ms": NOW_MS, "announces_qos0": announces}
    block = encode_block([Entry(n, b"t", b"", 0) for n in (1, 2, 3)], 0, NOW_MS).raw
    later = [(kind, {"consumer_id": 1, **fields}) for kind, fields in later]
    for blocks, ops in (([], [("Acquire", acquire)]), ([block], later)):
        numbered = [(NUMBERED.index(kind), {"incarnation": A, **fields}) for kind, fields in ops]
        body = msgspec.msgpack.encode((NOW_MS, blocks, numbered))
        with monkeypatch.context() as patch:
            patch.setattr(meta, "FORMAT", 15)
            patch.setattr("storage.log.records._encode", lambda _, body=body: body)
            shared.records += pack(Batch(), digest(shared.records[-1]), A[:8], 4096)
    second = Host("second", tmp_path, shared)
    second.start()
    await second.take_over()
    assert (await second.replica.snapshot(b"dev")).consumer.qos0_after == qos0_after
    await second.stop()


def notify_15(*fields):
    return Notify(1, A, fields or None)


@pytest.mark.parametrize(
    ("store_format", "later", "notice"),
    [
        (14, [Advance(1, A, received=[5])], SESSION_GONE),
        (14, [Advance(1, A, next_packet_id=1)], NO_NOTICE),
        (15, [Advance(1, B, next_packet_id=1)], SESSION_GONE),
        (15, [Advance(1, A, next_packet_id=1)], NO_NOTICE),
        (16, [Advance(1, A, next_packet_id=1)], SESSION_GONE),
        (15, [notify_15("new", 0, "", 0, 0, 0)], SESSION_MAY_BE_MISSING),
        (15, [notify_15("", 0, "", 0, 0, 2)], SESSION_GONE._replace(times=2)),
        (15, [notify_15()], NO_NOTICE),
        (
            15,
            [notify_15("doubt", 410, "history-pruned", 1, 2, 0), Advance(1, A, next_packet_id=2)],
            Notice(Pending.GAP, 410, "history-pruned", 1, 2),
        ),
        (
            15,
            [Discard(1, A, NOW_MS, ("reset", 410, "max_age", NOW_MS, ()))],
            Notice(Pending.RESET, 410, "max_age"),
        ),
    ],
)
async def test_a_standby_has_the_notice_that_the_owner_would_report(
    tmp_path, monkeypatch, store_format, later, notice
):
    shared = SharedLog()
    first = Host("first", tmp_path, shared)
    first.start()
    await first.take_over()
    await first.crash()
    with monkeypatch.context() as patch:
        patch.setattr(meta, "FORMAT", store_format)
        for ops in ([Acquire(b"dev", A, b"", NOW_MS, reset=True)], later):
            shared.records += pack(Batch([], ops, NOW_MS), digest(shared.records[-1]), A[:8], 4096)
    second = Host("second", tmp_path, shared)
    second.start()
    await second.take_over()
    assert (await second.replica.snapshot(b"dev")).consumer.notice == notice
    await second.stop()
