"""Listing the consumers that have a backlog, and erasing messages in the middle of the history.

A backlog owner is a consumer whose subscriptions keep messages in the history. ``Erase`` deletes
messages by offset, even if a consumer needs them. With ``is_marked``, that consumer's snapshot then
shows a ``Loss``: the topic and offset of the missed message.
"""

import pytest

from storage.api import Advance, BacklogOwner, Claim, Delivery, Erase, Loss
from storage.api.errors import EntryGone
from tests.storage.harness import A, Database, matching, message


async def payloads(db: Database, topic: bytes) -> list[bytes]:
    return [entry.payload for entry in await db.read_all(0, matching(topic))]


async def test_backlog_owners_are_listed_in_order_and_in_pages(db: Database) -> None:
    slow = await db.subscriber(b"slow", b"a", b"b/#")
    await db.subscriber(b"nothing", b"a", qos=0)
    fast = await db.subscriber(b"fast", b"a")
    await db.append_each(*(message(b"a") for _ in range(5)))
    await db.move(fast, 4)
    in_flight = Claim(1, (Delivery(2, 1, 1), Delivery(4, 2, 1)))
    await db.do(Advance(slow.id, A, cursor=4, claims=[in_flight], checkpoint=True))

    def told(holder: BacklogOwner) -> tuple[object, ...]:
        return holder.position, holder.client_id, holder.after, holder.filters, holder.in_flight

    found = await db.store.backlog_owners()
    assert [told(holder) for holder in found] == [
        (1, b"slow", 1, ((b"a", 0), (b"b/#", 0)), (2, 4)),
        (4, b"fast", 4, ((b"a", 0),), ()),
    ]
    assert await db.store.backlog_owners(limit=1) == found[:1]
    assert await db.store.backlog_owners(after=found[0][:2]) == found[1:]


# ----------------------------------------------------------------------------------- erasing


async def test_erasing_messages_keeps_the_offsets_of_the_others(db: Database) -> None:
    topics = (b"a", b"b", b"a", b"b", b"a")
    await db.append(*(message(topic, b"%d" % n) for n, topic in enumerate(topics, 1)))
    before = await db.store.log()
    assert await db.do(Erase((2, 3, 99))) == 2
    assert await db.do(Erase((2, 3))) == 0
    log = await db.store.log()
    assert (log.head, log.floor, log.messages) == (5, 0, 3)
    assert log.bytes < before.bytes + 99
    assert await payloads(db, b"a") == [b"1", b"5"]
    assert await payloads(db, b"b") == [b"4"]
    with pytest.raises(EntryGone):
        await db.store.fetch([2])
    assert (await db.store.fetch([4]))[0].payload == b"4"
    await db.append(message(b"a", b"6"))
    assert await payloads(db, b"a") == [b"1", b"5", b"6"]


async def test_a_topic_that_is_erased_whole_leaves_nothing(db: Database) -> None:
    await db.append_each(message(b"a"), message(b"flood", bytes(1000)), message(b"a"))
    await db.do(Erase((2,)))
    assert [entry.topic for entry in await db.history()] == [b"a", b"a"]
    await db.reopen()
    assert await payloads(db, b"flood") == []
    await db.append(message(b"flood", b"again"))
    assert await payloads(db, b"flood") == [b"again"]


async def test_only_a_marked_erase_is_reported_as_a_loss(db: Database) -> None:
    await db.subscriber(b"a", b"a")
    await db.subscriber(b"b", b"b")
    await db.append_each(message(b"a"), message(b"b"), message(b"b"))
    await db.do(Erase((1,)))
    await db.do(Erase((2,), is_marked=True))
    assert (await db.snapshot(b"a")).loss is None
    assert (await db.snapshot(b"b")).loss == Loss(b"b", 2)


async def test_pruning_skips_erased_messages(db: Database) -> None:
    await db.subscriber(b"late", b"a")
    await db.append(*(message(b"a") for _ in range(4)))
    await db.append_each(*(message(b"b") for _ in range(4)))
    await db.do(Erase((2, 4, 5, 6)))
    assert (await db.store.log()).messages == 4
    await db.prune(through=3)
    assert (await db.store.log()).messages == 2
    await db.prune(through=7)
    assert (await db.store.log()).messages == 1
    assert (await db.snapshot(b"late")).loss == Loss(b"a", 3)
