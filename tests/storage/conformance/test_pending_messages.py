"""Which messages count towards a consumer's backlog, and that compaction deletes all others.

"Own messages" are those that a client published to its own No Local subscription. A message with
the LATEST flag (``keep_latest``) is superseded by a newer message on its topic.

``latest`` creates such a message. ``compact`` returns how many expired and superseded messages it
has deleted; with ``cleans=False``, it only indexes. ``offsets`` lists what is left in the history.
A backlog is (messages, bytes, QoS 0 messages, QoS 0 bytes, oldest offset).
"""

import random

import pytest

from storage.api import (
    HISTORY_CLIENT_ID,
    LATEST,
    NO_LOCAL,
    RECEIVED,
    SINK_PREFIX,
    Advance,
    BacklogOrder,
    Claim,
    Delivery,
    Detach,
    Discard,
    DropQos0,
    Prune,
    Subscribe,
    Subscription,
)
from storage.api.errors import EntryGone
from storage.disk import store
from storage.engine.indexing import index
from tests.storage.conformance.steps import compact, latest, offline_session, offsets
from tests.storage.harness import NOW_MS, A, Database, Memory, matching, message

pytestmark = pytest.mark.thorough


@pytest.mark.main_path
@pytest.mark.parametrize("stage", ["new", "indexed", "cleaned"])
async def test_each_owed_message_counts_once(db, stage):
    await offline_session(db, b"dev", b"a/#", b"+/1", b"a/1")
    await db.append_each(
        message(b"a/1", bytes(7)),
        message(b"other"),
        message(b"a/2")._replace(expires_ms=NOW_MS),
        latest(b"a/3"),
        message(b"b/1", bytes(2))._replace(qos=0),
        latest(b"a/3", bytes(3)),
    )
    if stage != "new":
        await compact(db, cleans=stage == "cleaned")
    assert await db.store.backlog(b"dev", NOW_MS) == (3, 20 + 15 + 16, 1, 15, 1)


@pytest.mark.parametrize("every", [1, 3])
@pytest.mark.parametrize("qos0_after", [0, 200, 600])
async def test_queued_qos0_counts_from_where_the_session_left(db, every, qos0_after):
    consumer = await db.subscriber(b"dev", b"t")
    await db.do(Detach(consumer.id, A, NOW_MS, qos0_after=qos0_after))
    sent = await db.append(
        *(message(b"t", bytes(n % 7))._replace(qos=min(n % every, 1)) for n in range(600))
    )
    await compact(db, cleans=False)
    owed = [entry for entry in sent if entry.qos or entry.offset > qos0_after]
    qos0 = [entry for entry in owed if not entry.qos]
    sizes = [sum(13 + len(entry.payload) for entry in some) for some in (owed, qos0)]
    oldest = owed[0].offset if owed else 0
    assert await db.store.backlog(b"dev") == (len(owed), sizes[0], len(qos0), sizes[1], oldest)


@pytest.mark.main_path
async def test_own_messages_under_no_local_are_not_owed(db):
    consumer = (await db.acquire(b"bridge")).consumer
    await db.do(Subscribe(consumer.id, A, (Subscription(b"#", 1, 0, NO_LOCAL),)))
    await db.append(*(message(b"t")._replace(origin=b"bridge" if n else b"p") for n in range(300)))
    await compact(db)
    assert (await db.store.backlog(b"bridge")).messages == 1


async def gateway(db, *, is_online=False):
    consumer = (await db.acquire(b"gateway")).consumer
    await db.do(Subscribe(consumer.id, A, (Subscription(b"t", 1, 0, NO_LOCAL),)))
    if not is_online:
        await db.do(Detach(consumer.id, A, NOW_MS))
    return consumer


def sent_by(*origins):
    return [message(b"t")._replace(origin=origin) for origin in origins]


@pytest.mark.parametrize("is_online", [False, True])
async def test_own_messages_are_deleted_once_other_subscribers_have_passed_them(db, is_online):
    await gateway(db, is_online=is_online)
    other = await db.subscriber(b"other", b"t")
    await db.append_each(*sent_by(b"p", b"gateway", b"gateway", b"p", b"gateway"))
    for cursor, left in ((0, [1, 2, 3, 4, 5]), (2, [1, 3, 4, 5]), (4, [1, 4, 5])):
        await db.move(other, cursor)
        await compact(db)
        assert await offsets(db) == left
    await db.do(Discard(other.id, A))
    await compact(db)
    assert await offsets(db) == [1, 4]
    assert (await db.snapshot(b"gateway")).loss is None


async def test_rewinding_to_deleted_messages_is_no_loss_for_their_no_local_publisher(db):
    await gateway(db)
    other = await db.subscriber(b"other", b"t")
    await db.append_each(*sent_by(b"p", b"gateway"))
    await db.move(other, 2)
    await compact(db)
    await db.move(other, 0)
    assert (await db.snapshot(b"other")).loss == (b"t", 2)
    assert (await db.snapshot(b"gateway")).loss is None


@pytest.mark.parametrize(("first", "loss"), [(b"gateway", None), (b"p", (b"t", 1))])
async def test_own_messages_that_a_limit_deletes_are_a_loss_only_to_others(db, first, loss):
    await gateway(db)
    await offline_session(db, b"other", b"t")
    await db.append(*sent_by(first, b"gateway"))
    await db.append(*sent_by(b"gateway"))
    await db.do(Prune(3, 0, 100))
    await db.reopen()
    assert (await db.snapshot(b"gateway")).loss == loss
    assert (await db.snapshot(b"other")).loss == (b"t", 3)
    how = {"filters": [b"t"], "subscribed": True, "entries_max": 9, "bytes_max": 999}
    found = await db.store.read(0, matching(b"t"), missed=lambda *one: one[2] != b"gateway", **how)
    assert found.loss == loss


async def test_a_superseded_message_that_a_limit_deletes_is_no_loss(db):
    await offline_session(db, b"dev", b"t")
    await db.append_each(latest(b"t"), latest(b"t"))
    await compact(db, cleans=False)
    await db.do(Prune(1, 0, 100))
    assert await offsets(db) == [2]
    assert (await db.snapshot(b"dev")).loss is None


async def test_qos0_is_superseded_by_all_and_supersedes_only_qos0(db):
    await offline_session(db, b"dev", b"t")
    for qos, left in ((0, [1]), (0, [2]), (1, [3]), (0, [3, 4]), (0, [3, 5]), (2, [6])):
        await db.append(latest(b"t")._replace(qos=qos))
        assert (await db.store.backlog(b"dev")).messages == len(left)
        await compact(db)
        assert await offsets(db) == left


async def test_an_unsettled_delivery_keeps_only_its_own_message_in_the_history(db):
    consumer = await db.subscriber(b"dev", b"t")
    await db.append_each(*[message(b"t")] * 5)
    claims = [Claim(1, (Delivery(1, 1, 1), Delivery(2, 2, 2, RECEIVED)))]
    await db.write(Advance(consumer.id, A, 5, claims), Detach(consumer.id, A, NOW_MS))
    await compact(db)
    assert await offsets(db) == [1, 2]
    assert (await db.store.backlog(b"dev")).messages == 1
    assert (await db.acquire(b"dev")).loss is None
    await db.do(Advance(consumer.id, A, settled=[1]))
    await compact(db)
    assert await offsets(db) == []


async def test_the_cursor_goes_back_to_unsent_deliveries_without_a_loss(db):
    consumer = await db.subscriber(b"dev", b"t")
    sent = await db.append(message(b"t"), message(b"t"), latest(b"t"), latest(b"t"))
    claims = [Claim(1, (Delivery(2, 1, 1), Delivery(4, 2, 1)))]
    await db.do(Advance(consumer.id, A, 4, claims, unsent_after=1))
    await compact(db)
    await db.do(Advance(consumer.id, A, 1, settled=[1]))
    assert (await db.snapshot(b"dev")).loss is None
    how = {"filters": [b"t"], "subscribed": True, "entries_max": 9, "bytes_max": 999}
    found = await db.store.read(1, matching(b"t"), **how)
    assert ([entry for entry, _ in found.entries], found.loss) == ([sent[1], sent[3]], None)


async def test_expired_messages_are_deleted_without_a_loss(db):
    await offline_session(db, b"dev", b"t")
    await db.append(*(message(b"t")._replace(expires_ms=ms and NOW_MS + ms) for ms in (9, 0, 5)))
    for after_ms, left in ((4, [1, 2, 3]), (5, [1, 2]), (9, [2])):
        assert await compact(db, NOW_MS + after_ms) == (int(after_ms > 4), 0)
        assert await offsets(db) == left
    assert (await db.snapshot(b"dev")).loss is None
    with pytest.raises(EntryGone) as gone:
        await db.store.fetch([3])
    assert not gone.value.is_loss


async def test_superseded_messages_are_deleted_and_are_a_loss_only_to_a_follower(db):
    await offline_session(db, b"dev", b"t/#")
    follower = await db.subscriber(HISTORY_CLIENT_ID, b"t/#")
    for number in range(1, 4):
        await db.append(latest(b"t/1"))
        await db.move(follower, number)
        assert await compact(db) == (0, int(number > 1))
        assert await offsets(db) == [number]
    assert (await db.snapshot(b"dev")).loss is None
    assert (await db.read(0, matching(b"t/#"), filters=[b"t/#"])).loss == (b"t/1", 2)


async def test_a_sink_is_owed_superseded_messages_until_it_has_them(db):
    await offline_session(db, b"dev", b"t")
    sink = await db.subscriber(SINK_PREFIX + b"hook", b"t")
    await db.append_each(*[latest(b"t")] * 3)
    await compact(db)
    assert await offsets(db) == [1, 2, 3]
    assert (await db.store.backlog(SINK_PREFIX + b"hook")).messages == 3
    assert (await db.store.backlog(b"dev")).messages == 1
    await db.move(sink, 3)
    await compact(db)
    assert await offsets(db) == [3]


@pytest.mark.parametrize("client_id", [b"dev", b""])
async def test_the_oldest_qos0_messages_are_dropped_and_no_others(db, client_id):
    await offline_session(db, b"dev", b"t")
    await db.append(*(message(b"t")._replace(qos=n % 2) for n in range(1, 9)))
    await compact(db)
    assert (await db.do(DropQos0(client_id, 3, 0))).messages == 3
    assert await offsets(db) == [1, 3, 5, 7, 8]
    assert (await db.snapshot(b"dev")).loss is None


async def test_the_backlog_of_chosen_filters_excludes_messages_that_other_filters_match(db):
    await db.subscriber(b"dev", b"a/#", b"+/1")
    await db.append_each(*map(message, (b"a/1", b"a/2", b"b/1", b"a/3")))
    assert (await db.store.backlog(b"dev", only=[b"a/#"])).messages == 2
    assert (await db.store.backlog(b"dev", only=[b"a/#"], through=3)).messages == 1


async def test_the_search_for_large_backlogs_finds_long_queues_many_filters_and_many_deliveries(db):
    for number in range(20):
        await offline_session(db, b"%d" % number, b"small/%d" % number)
        await db.append(*[message(b"small/%d" % number)] * 3)
    deep = await offline_session(db, b"deep", b"deep")
    wide = await offline_session(db, b"wide", *(b"wide/%d" % n for n in range(40)))
    busy = await db.subscriber(b"busy", b"busy")
    sent = await db.append(*[message(b"busy")] * 40)
    deliveries = tuple(Delivery(entry.offset, entry.offset, 1) for entry in sent)
    await db.do(Advance(busy.id, A, sent[-1].offset, [Claim(1, deliveries)]))
    await db.append(*[message(b"deep")] * 40, *(message(b"wide/%d" % n) for n in range(40)))
    await compact(db)
    large = {deep.id, wide.id, busy.id}
    assert large <= set(await db.store.first_candidates(BacklogOrder.MESSAGES, 2))
    assert large <= set(await db.store.candidates_above(39, 1 << 30))


FILTERS = (b"a/1", b"a/2", b"a/+", b"+/2", b"b/#", b"#")


@pytest.mark.parametrize("seed", range(3))
async def test_backlogs_match_the_model_under_random_compaction(db, seed, monkeypatch):
    """The model is compacted only at the end, and must then have the same messages left."""
    monkeypatch.setattr(index, "OPEN_ENTRIES_MAX", 2)
    monkeypatch.setattr(index, "ROW_ENTRIES_MAX", 3)
    monkeypatch.setattr(store, "TURN_EFFORT", (1, 70, 8192)[seed])
    rng = random.Random(seed)  # noqa: S311 - it chooses steps
    model = Database(Memory(None))
    await model.open()
    names = [b"one", b"two", b"three", SINK_PREFIX + b"hook"]
    cursors, now_ms = dict.fromkeys(names, 0), NOW_MS

    async def both(*ops):
        await model.write(*ops)
        await db.write(*ops)

    def anything():
        topic = b"%c/%d" % (rng.choice(b"ab"), rng.randrange(4))
        is_state = topic.endswith(b"2")
        return message(topic, bytes(rng.randrange(9)))._replace(
            qos=rng.choice((0, 1, 1, 2)),
            flags=LATEST if is_state else 0,
            origin=rng.choice(names),
            expires_ms=0 if is_state else rng.choice((0, 0, now_ms + rng.randrange(1, 20))),
        )

    for number, name in enumerate(names, 1):
        await model.acquire(name)
        await db.acquire(name)
        wanted = rng.sample(FILTERS, rng.randint(1, 3))
        options = (0, 0 if name.startswith(SINK_PREFIX) else NO_LOCAL)
        subs = tuple(Subscription(one, 1, 0, rng.choice(options)) for one in wanted)
        await both(Subscribe(number, A, subs), Detach(number, A, NOW_MS))
    for _ in range(30):
        entries = [anything() for _ in range(rng.randrange(1, 8))]
        await model.append(*entries)
        head = (await db.append(*entries))[-1].offset
        now_ms += 1
        number = rng.randrange(len(names))
        at = cursors[names[number]] = min(cursors[names[number]] + rng.randrange(9), head)
        await both(Detach(number + 1, A, NOW_MS, cursor=at))
        await db.do(Prune(0, rng.choice((0, NOW_MS + 1)), rng.randint(1, 5), now_ms=now_ms))
        for name in names:
            assert await db.store.backlog(name, now_ms) == await model.store.backlog(name, now_ms)
            assert (await db.snapshot(name)).loss is None
    await compact(model, now_ms)
    await compact(db, now_ms)
    assert await offsets(db) == await offsets(model)
    await both(*(Discard(number, A) for number in range(1, len(names) + 1)))
    await compact(db, now_ms)
    assert await offsets(db) == []
    await model.stop()
