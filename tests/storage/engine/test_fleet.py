"""The journal, compaction and the filter index stay correct and cheap with many devices.

Costs are measured in database calls and stored bytes.

The fixture ``calls`` counts database calls by method and key space.

The journal saves the progress of all online consumers in one row per commit. When the journal is
full, a snapshot replaces its rows. The filter index lists the stored messages of each filter.
"""

import random
from shutil import copytree

import pytest

from storage.api import (
    HISTORY_CLIENT_ID,
    Advance,
    Cause,
    Claim,
    Delivery,
    Detach,
    Discard,
    LostBacklog,
    Prune,
    RecordLoss,
    Subscribe,
    Subscription,
    Unsubscribe,
)
from storage.api.epochs import EPOCHS
from storage.api.errors import StoreCorrupt
from storage.engine.consumers import journal, losses
from storage.engine.deletion import watermarks
from storage.maintenance.repair import repair
from storage.rows.kv import Space
from storage.topics.prefilter import Prefilter
from tests.storage.engine.damage import drop, flip
from tests.storage.engine.fleet import calls, compact, db, devices
from tests.storage.engine.raw import Files
from tests.storage.engine.reads import as_subscriber
from tests.storage.harness import NOW_MS, A, B, matching, message

__all__ = ["calls", "db"]

pytestmark = pytest.mark.campaign


async def telemetry(db, backend, blocks, **how):
    """Acknowledged messages, each on a topic of its own."""
    for _ in range(blocks):
        head = (await db.store.log()).head
        await db.append(*(message(b"f/%d/up" % (head + n)) for n in range(200)))
        await db.move(backend, head + 200)
        await compact(db, **how)


async def stored_bytes(db, *spaces):
    return await db.store._read(
        lambda txn: sum(len(k) + len(v) for space in spaces for k, v in txn.scan(space))
    )


async def longest_row(db, space):
    return await db.store._read(lambda txn: max(len(value) for _, value in txn.scan(space)))


async def deliver_round(db, ids, number):
    """Each device gets a message, and acknowledges the one before."""
    head = (number - 1) * len(ids)
    await db.write(
        *(
            Advance(
                n,
                A,
                head + len(ids),
                [Claim(number, (Delivery(head + n, 1, 1),))],
                [number - 1] if number > 1 else (),
            )
            for n in ids
        ),
        entries=[message(b"f/%d/x" % n)._replace(offset=head + n) for n in ids],
    )


# ------------------------------------------------------------------------------------ commits


@pytest.mark.parametrize("count", [5, 500])
async def test_a_commit_writes_three_rows_however_many_sessions_it_serves(db, calls, count):
    ids = await devices(db, count, b"f/%d/+")
    await deliver_round(db, ids, 1)
    calls.clear()
    await deliver_round(db, ids, 2)
    assert calls == {("put", space): 1 for space in (Space.HISTORY, Space.JOURNAL, Space.META)}


async def test_messages_that_are_acknowledged_soon_cost_no_row_of_their_own(db, calls):
    ids = await devices(db, 500, b"f/%d/+")
    for number in range(1, 5):
        await deliver_round(db, ids, number)
        calls.clear()
        await compact(db, young_ms=NOW_MS)
    assert (await db.store.log()).messages == 500
    assert calls.total() < 30


async def test_a_reconnect_costs_few_rows_and_an_unchanged_subscription_is_not_written(db, calls):
    await devices(db, 200, b"f/%d/cmd", offline=True)
    calls.clear()
    await db.acquire(b"7", B)
    await db.write(Subscribe(7, B, (Subscription(b"f/7/cmd", 1, 9),)), Detach(7, B, NOW_MS))
    assert not calls["put", Space.SUBSCRIPTION] + calls["put", Space.FILTER]
    assert calls.total() <= 22


# -------------------------------------------------------------------------------- the journal


def crashed(files, tmp_path):
    """The files as a kill would leave them."""
    return Files(files.kind, copytree(files.directory, tmp_path.with_name(tmp_path.name + "-copy")))


async def test_the_journal_is_bounded_and_a_crash_loses_none_of_it(
    db, files, tmp_path, monkeypatch
):
    monkeypatch.setattr(journal, "CAPACITY_BYTES_MIN", 2000)
    ids = await devices(db, 10, b"f/%d/+")
    await db.do(Advance(3, A, received=[8, 9], released=[8], next_packet_id=77))
    for number in range(1, 50):
        await deliver_round(db, ids, number)
        assert await stored_bytes(db, Space.JOURNAL) < 3000
    again = crashed(files, tmp_path).database()
    await again.open()
    found = await again.snapshot(b"3")
    assert (found.consumer.cursor, found.consumer.next_packet_id) == (490, 77)
    assert (found.claims, found.inbound) == ((Claim(49, (Delivery(483, 1, 1),)),), {9})
    assert await stored_bytes(again, Space.JOURNAL) == 0
    await again.stop()


async def test_the_snapshot_of_a_fleet_has_short_rows_and_survives_a_crash(db, files, tmp_path):
    """A long row needs adjacent pages, for which LMDB extends its file again and again."""
    ids = await devices(db, 1000, b"f/%d/+")  # the first batch of a store writes a snapshot
    assert await longest_row(db, Space.JOURNAL) < 4096
    await deliver_round(db, ids, 1)
    again = crashed(files, tmp_path).database()
    await again.open()
    for n in ids:
        assert (await again.snapshot(b"%d" % n)).claims == (Claim(1, (Delivery(n, 1, 1),)),)
    await again.stop()


@pytest.mark.parametrize("spoil", [flip(Space.JOURNAL, 5), drop(Space.JOURNAL, last=True)])
async def test_a_damaged_journal_is_refused_and_its_repair_resets_only_online_sessions(
    db, files, tmp_path, spoil
):
    await deliver_round(db, await devices(db, 2, b"f/%d/+"), 1)
    await db.do(Detach(2, A, NOW_MS))
    copy = crashed(files, tmp_path)
    copy.alter(spoil)
    again = copy.database()
    with pytest.raises(StoreCorrupt, match="journal"):
        await again.open()
    _, done, _ = repair(copy.directory, keep_in=copy.directory / "damaged")
    assert done.resets.keys() == {"1"}
    await again.open()
    assert (await again.snapshot(b"2")).claims == (await db.snapshot(b"2")).claims
    await again.stop()


# --------------------------------------------------------------------------------- compaction


@pytest.mark.parametrize("topic_filter", [b"f/%d/cmd", b"f/%d/cmd/#", b"+/%d/cmd"])
async def test_offline_sessions_keep_only_their_own_messages_and_resume_cheaply(
    db, calls, topic_filter
):
    ids = await devices(db, 50, topic_filter, offline=True)
    backend = await db.subscriber(b"backend", b"f/+/up")
    sent = await db.append(
        *(message(b"f/%d/%b" % (n, end)) for n in ids for end in (b"cmd", b"up"))
    )
    sizes, costs = [], []
    for blocks in (2, 18):
        await telemetry(db, backend, blocks, marks_max=100)
        assert (await db.store.log()).messages == 50
        sizes.append(await stored_bytes(db, *Space))
        calls.clear()
        assert await as_subscriber(db, 0, topic_filter % 7) == [sent[12]]
        costs.append(calls.total())
        assert (await db.snapshot(b"7")).loss is None
    assert sizes[1] < 1.1 * sizes[0]
    assert costs == [4, 4]
    calls.clear()
    await compact(db)
    assert calls.total() < 10, "waiting costs nothing"


async def test_returning_devices_skip_unrelated_unindexed_blocks(db, calls):
    await devices(db, 2, b"+/%d/cmd/#", offline=True)
    for block in range(20):
        await db.append(*(message(b"f/%d/up" % (100 * block + n)) for n in range(100)))
    await db.append(message(b"f/2/cmd"), *(message(b"f/2%d/cmd" % n) for n in range(50)))
    assert await as_subscriber(db, 0, b"+/1/cmd/#") == []
    calls.clear()
    asked = []
    await db.store.read(
        0,
        lambda topic: asked.append(topic) or 1,
        filters=[b"+/2/cmd/#"],
        entries_max=9,
        bytes_max=99,
        subscribed=True,
    )
    assert asked == [b"f/2/cmd"]
    assert calls["scan", Space.HISTORY] == 1


@pytest.mark.parametrize("is_offline", [False, True])
async def test_a_delivery_outlives_its_subscription(db, is_offline):
    await deliver_round(db, await devices(db, 2, b"f/%d/+"), 1)
    await db.write(Unsubscribe(1, A, (b"f/1/+",)), Discard(2, A))
    if is_offline:
        await db.do(Detach(1, A, NOW_MS))
    await compact(db)
    assert [entry.offset for entry in await db.history()] == [1]
    await db.do(Advance(1, A, settled=[1]))
    await compact(db)
    assert await db.history() == []


async def test_a_session_whose_position_row_vanished_is_told_of_its_loss(db, files):
    await devices(db, 1, b"f/%d", offline=True)
    await db.append(message(b"f/1"))
    await db.store.close()
    files.alter(drop(Space.POSITION))
    await db.open()
    await compact(db)
    assert (await db.acquire(b"1")).loss == (b"f/1", 1)


async def test_new_topics_elsewhere_are_no_loss_to_a_reader_of_history_filters(db):
    follower = await db.subscriber(HISTORY_CLIENT_ID, b"alarm/#")
    await db.append(message(b"alarm/1"))
    await db.move(follower, 1)
    await telemetry(db, await db.subscriber(b"backend", b"f/#"), 2, marks_max=10)
    for after, loss in ((0, (b"", 1)), (1, None)):
        assert (await db.read(after, matching(b"alarm/1"), filters=[b"alarm/1"])).loss == loss


@pytest.mark.parametrize("seed", range(4))
async def test_compaction_keeps_needed_messages_and_finally_deletes_everything(
    db, seed, monkeypatch
):
    """Devices with overlapping filters come and go, beside small steps of compaction."""
    monkeypatch.setattr(watermarks, "ROW_WATERMARKS", 2)
    monkeypatch.setattr(watermarks, "MERGE_WATERMARKS", 2)
    rng = random.Random(seed)  # noqa: S311 - it chooses steps
    filters = dict(enumerate([b"a/1", b"a/1", b"a/+", b"+/2", b"b/3/#"], 1))
    for n, topic_filter in filters.items():
        await db.subscriber(b"%d" % n, topic_filter)
    cursors, sent = dict.fromkeys(filters, 0), []
    for _ in range(80):
        topics = [
            b"%c/%d" % (rng.choice(b"abc"), rng.randrange(5)) for _ in range(rng.randrange(9))
        ]
        sent += await db.append(*map(message, topics))
        await db.do(
            Prune(
                0,
                rng.choice((0, NOW_MS + 1)),
                rng.randint(1, 5),
                4,
                young_ms=rng.choice((0, NOW_MS)),
            )
        )
        n = rng.choice(list(filters))
        accept = matching(filters[n])
        owed = [entry for entry in sent[cursors[n] :] if accept(entry.topic)]
        assert (await db.acquire(b"%d" % n)).loss is None
        assert await as_subscriber(db, cursors[n], filters[n]) == owed
        assert (await db.store.backlog(b"%d" % n)).messages == len(owed)
        stranger = await db.read(after := rng.randint(0, len(sent)), accept, filters=[filters[n]])
        assert stranger.loss or len(stranger.entries) == sum(accept(e.topic) for e in sent[after:])
        at = cursors[n] = rng.randint(cursors[n], len(sent))
        await db.do(rng.choice((Advance(n, A, at), Detach(n, A, NOW_MS, cursor=at))))
    assert await db.store.check() == []
    await db.write(*(Detach(n, A, NOW_MS, cursor=len(sent)) for n in filters))
    await compact(db)
    assert await stored_bytes(db, Space.HISTORY, Space.FILTER_INDEX, Space.CHORE) == 0


async def test_the_watermarks_of_a_fleet_have_short_rows_before_and_after_a_merge(db):
    topics = [b"f/%d/up" % n for n in range(3000)]
    for _ in range(8):
        sent = await db.append(*map(message, topics))
        await compact(db)
        assert await longest_row(db, Space.MARK) < 3 * 4096
        found = await db.store._read(lambda txn: dict(sorted(watermarks.losses(txn))))
        assert found == {entry.topic: entry.offset for entry in sent}


async def test_long_topics_do_not_grow_the_watermarks_beyond_their_limit(db):
    for number in range(20):
        await db.append(message(b"%d" % number + b"x" * 6400))
        await compact(db, marks_max=500)
    assert await stored_bytes(db, Space.MARK) < 40_000


async def test_a_writer_that_reloads_its_memory_writes_the_same_rows(db, files, monkeypatch):
    """A restarted replica reloads its state. Here a failed batch forces each reload."""
    monkeypatch.setattr(journal, "CAPACITY_BYTES_MIN", 2000)
    twin = Files(files.kind, files.directory / "twin").database()
    await twin.open()
    commit = db.commit
    # the excluded spaces contain the database's identity, and an epoch has a random name
    spaces = [space for space in Space if space not in {Space.META, Space.CONSUMER}]

    def rows(txn):
        return [
            [row for row in txn.scan(space) if not row[0].startswith(EPOCHS.prefix)]
            for space in spaces
        ]

    async def commit_both(batch):
        with pytest.raises(KeyError):
            await twin.write(*batch.ops, object(), entries=batch.entries)
        await twin.commit(batch)
        outcomes = await commit(batch)
        assert await twin.store._read(rows) == await db.store._read(rows)
        return outcomes

    db.commit = commit_both
    await test_compaction_keeps_needed_messages_and_finally_deletes_everything(db, 9, monkeypatch)
    await twin.stop()


async def test_the_newest_losses_survive_a_restart_with_a_bounded_size(db, monkeypatch):
    monkeypatch.setattr(losses, "LOSSES_MAX", 2)
    await deliver_round(db, await devices(db, 1, b"f/%d/+"), 1)
    await db.append(message(b"f/1/y"), message(b"other"))
    gap = LostBacklog(b"g", NOW_MS, "skipped", 410, "max_age", 0, 1, 0, ((bytes(3000), 0),) * 2)
    *_, lost = await db.write(
        RecordLoss(gap), RecordLoss(gap), Discard(1, A, why=Cause("reset", 410, "max_bytes", 5))
    )
    assert lost == (b"1", 5, "reset", 410, "max_bytes", 0, 3, 2, ((b"f/1/+", 0),), (), 1, (1,))
    await db.reopen()
    assert await db.store.losses() == [gap._replace(filters=gap.filters[:1]), lost]


async def test_a_resume_skips_thousands_of_small_unindexed_blocks(db, calls, monkeypatch):
    """A broker that is not busy commits each message alone, and indexes it seconds later."""
    count, blocks = 1000, 2500
    await devices(db, count, b"f/%d/#", offline=True)
    for n in range(blocks):
        await db.append(message(b"f/%d/cmd" % (n % count + 1)))

    async def resume(device, after):
        chunk = await db.store.read(
            after,
            lambda topic: topic == b"f/%d/cmd" % device,
            filters=[b"f/%d/#" % device],
            subscribed=True,
            entries_max=10,
            bytes_max=1 << 20,
        )
        expected = [offset for offset in range(device, blocks + 1, count) if offset > after]
        assert [entry.offset for entry, _ in chunk.entries] == expected

    await resume(1, 0)
    sift = Prefilter.sift
    monkeypatch.setattr(Prefilter, "sift", lambda *given: calls.update(["sift"]) or sift(*given))
    for device in range(1, 140):
        calls.clear()
        await resume(device, after=device * 7 % 200)
        assert calls["scan", Space.HISTORY] <= 3
        assert calls["sift"] < blocks / 5


async def test_compaction_defers_index_updates_while_a_fleet_returns_and_then_drops_whole_rows(
    db, calls, monkeypatch
):
    monkeypatch.setattr("storage.engine.deletion.compaction.RELEASE_MAX", 2)
    ids = await devices(db, 8, b"f/%d/x")
    for _ in range(40):
        await db.append(*(message(b"f/%d/x" % n) for n in ids))
    await compact(db)
    await db.append(*(message(b"f/%d/x" % n) for n in ids))
    head = (await db.store.log()).head
    for n in ids[1:]:
        await db.write(Advance(n, A, head))
    calls.clear()
    await compact(db, revisits=False, young_ms=NOW_MS + 1)
    assert calls["put", Space.FILTER_INDEX] == calls["delete", Space.FILTER_INDEX] == 0
    await db.write(Advance(ids[0], A, head))
    await compact(db, topics_max=16)
    assert calls["put", Space.FILTER_INDEX] == 0
    assert await stored_bytes(db, Space.FILTER_INDEX) == (await db.store.log()).messages == 0
