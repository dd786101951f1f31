"""``check`` reports each kind of damage. Each case corrupts one row of a healthy database."""

from typing import TYPE_CHECKING, Any

import pytest

from storage.api import (
    OWN_COPY,
    Acquire,
    Advance,
    Claim,
    Delivery,
    Detach,
    PutState,
    Retain,
    StoreWill,
    Will,
)
from storage.api.errors import RecordDamaged
from storage.engine.check import check
from storage.outbox.rows import MessageRow
from storage.rows.kv import U64, U64_U16, U64_U64, Space
from storage.rows.meta import read_counters
from storage.rows.records import encode_claim
from tests.storage.engine.damage import drop, flip
from tests.storage.harness import NOW_MS, A, B, message
from tests.storage.outbox.harness import fill_outbox

pytestmark = pytest.mark.thorough

if TYPE_CHECKING:
    from storage.rows.kv import WriteTxn
    from tests.storage.engine.damage import Corruption
    from tests.storage.engine.raw import Files


async def sound(files: Files) -> None:
    """A database with something in every space."""
    db = files.database()
    await db.open()
    consumer = await db.subscriber(b"dev", b"a/#", b"b")
    for _ in range(3):
        await db.append(message(b"a/1"), message(b"b"))
    await db.prune(through=2)
    claim = Claim(1, (Delivery(3, 1, 1), Delivery(1, 2, 1, OWN_COPY), Delivery(2, 3, 1, OWN_COPY)))
    retained = message(b"r", bytes(2000))._replace(offset=5)
    await db.write(
        Retain(retained),
        Advance(
            consumer.id,
            A,
            cursor=4,
            claims=[claim],
            held=[(1, message()), (2, retained)],
            received=[9],
        ),
        StoreWill(Will(b"dev", A, b"", message(b"w"))),
        PutState(b"part", b"\x90"),
    )
    await db.append(message(b"c"))
    await fill_outbox(db, b"dev")
    sleeper = await db.acquire(b"sleeper", B, expiry_s=100)
    await db.do(Detach(sleeper.consumer.id, B, NOW_MS))
    assert await db.store.check() == []
    await db.store.close()


def put(space: Space, key: bytes, value: bytes = b"") -> Corruption:
    return lambda txn: txn.put(space, key, value)


def claim(claim: Claim) -> Corruption:
    """Replace a claim of the first consumer."""
    return put(Space.CLAIM, U64_U64.pack(1, claim.number), encode_claim(1, claim))


def row(message_id: int, **changes: Any) -> Corruption:
    """Change a row of the outbox without updating its indexes."""

    def work(txn: WriteTxn) -> None:
        raw = txn.get(Space.OUTBOX, U64.pack(message_id))
        spoiled = MessageRow.unpack(message_id, raw or b"")._replace(**changes)
        txn.put(Space.OUTBOX, U64.pack(message_id), spoiled.pack())

    return work


def counters(**values: int) -> Corruption:
    def work(txn: WriteTxn) -> None:
        found = read_counters(txn)
        for name, value in values.items():
            setattr(found, name, value)
        found.write(txn)

    return work


@pytest.mark.parametrize(
    ("spoil", "sentence"),
    [
        (drop(Space.META), "the database cannot be used: its ends is missing"),
        (drop(Space.HISTORY), "history begins with 5, above the floor 2"),
        (drop(Space.HISTORY, last=True), "history ends with 6, the head is 7"),
        (counters(head=8), "history ends with 7, the head is 8"),
        (counters(floor=4), "the block of 3 is below the floor 4"),
        (counters(coarse=9), "coarse 9, floor 2 and head 7 are out of order"),
        (counters(blocks=9), "there are 3 blocks, 9 are counted"),
        (counters(marks=9), "there are 2 marks, 9 are counted"),
        (counters(indexed=99), "the index goes to 99"),
        (counters(next_filter=1), "the id of filter 1 would be used again"),
        (counters(next_consumer=1), "consumer 1: its id would be used again"),
        (counters(next_message=1), "message 1 of the outbox: its id would be used again"),
        (counters(next_queue=1), "the number of queue 1 would be used again"),
        (counters(next_audit=1), "the number of audit record 1 would be used again"),
        (flip(Space.HISTORY, -1), "entry 4 is damaged"),
        (flip(Space.HISTORY, 25), "the block of 3 is damaged"),
        (flip(Space.HISTORY, 20), "the block of 3 is damaged"),
        (counters(messages=9), "there are 5 entries, 9 are counted"),
        (drop(Space.FILTER_INDEX), "the index of filter 1 does not name the block of 5"),
        (drop(Space.RANK), "filter 1: its row of kind rank is missing"),
        (drop(Space.WIDE), "consumer 1: its row of kind wide is missing"),
        (flip(Space.FILTER_INDEX, 9), "the index of filter 1 is damaged"),
        (put(Space.FILTER_INDEX, U64_U64.pack(2, 2)), "the index of filter 2 is damaged"),
        (put(Space.FILTER_INDEX, U64_U64.pack(9, 4)), "filter 9 would never be released"),
        (drop(Space.MARK), "there are 0 marks, 2 are counted"),
        (flip(Space.MARK, 3), "the marks up to 2 are damaged"),
        (drop(Space.IN_FLIGHT), "its row of kind in_flight is missing"),
        (put(Space.JOURNAL, U64.pack(99)), "1 rows of kind journal"),
        (counters(journal_next=99), "the database cannot be used: the journal"),
        (put(Space.LOSS, U64.pack(1), b"x"), "loss 0 is damaged"),
        (drop(Space.CLIENT), "its row of kind client is missing"),
        (put(Space.CLIENT, b"x", U64.pack(1)), "3 rows of kind client, consumers have 2"),
        (drop(Space.CONSUMER), "rows of kind claim, consumers have 0"),
        (flip(Space.CONSUMER, 40), "what is stored for consumer 1 is damaged"),
        (drop(Space.SUBSCRIPTION), "it has 1 subscriptions, 2 are counted"),
        (flip(Space.SUBSCRIPTION, 4), "what is stored for consumer 1 is damaged"),
        (drop(Space.FILTER), "1 filters are counted, consumers have 2"),
        (flip(Space.FILTER, 15), "the database cannot be used: a filter"),
        (flip(Space.CLAIM, 3), "what is stored for consumer 1 is damaged"),
        (claim(Claim(1, (Delivery(3, 1, 1),), 2)), "claim 1 is with a member, and it is no group"),
        (claim(Claim(1, (Delivery(3, 0, 1),))), "a packet id of claim 1 cannot be"),
        (claim(Claim(1, (Delivery(3, 1, 1), Delivery(4, 1, 1)))), "two deliveries have one packet"),
        (put(Space.CLAIM, U64_U64.pack(9, 1)), "2 rows of kind claim, consumers have 1"),
        (drop(Space.HELD), "the held message 1 of a delivery is not there"),
        (drop(Space.HELD, last=True), "1 payloads are lent, 0 held messages have none"),
        (drop(Space.LENT), "0 payloads are lent, 1 held messages have none"),
        (drop(Space.RETAINED), "what is stored for consumer 1 is damaged"),
        (put(Space.LENT, U64.pack(9), b"x"), "a payload is kept for nobody"),
        (flip(Space.HELD, -1), "what is stored for consumer 1 is damaged"),
        (put(Space.INBOUND, U64_U16.pack(1, 0)), "an inbound packet id cannot be"),
        (drop(Space.POSITION), "its row of kind position is missing"),
        (put(Space.POSITION, U64_U64.pack(1, 9)), "3 rows of kind position, consumers have 2"),
        (drop(Space.EXPIRY), "its row of kind expiry is missing"),
        (drop(Space.ATTACHED), "its row of kind attached is missing"),
        (put(Space.ATTACHED, U64.pack(2)), "2 rows of kind attached, consumers have 1"),
        (flip(Space.RETAINED, -1), "retained message 0 is damaged"),
        (flip(Space.WILL, -9), "will 0 is damaged"),
        (flip(Space.STATE, 0), "state 0 is damaged"),
        (put(Space.CHORE, b"\x06" + U64.pack(1), b""), "entry 1 is marked as ended"),
        (flip(Space.OUTBOX, 9), "message 1 of the outbox is damaged"),
        (drop(Space.OUTBOX), "the counters of queue 1 do not match its messages"),
        (row(1, has_body=1), "message 1 of the outbox: it has ended and has a body"),
        (row(2, has_body=0), "message 2 of the outbox: it is to be sent and has no body"),
        (row(2, until_ms=0), "message 2 of the outbox: it is claimed, and its times say"),
        (row(2, claim=0), "message 2 of the outbox: it is claimed under no claim"),
        (row(2, claim=9), "message 2 of the outbox: its claim would be used again"),
        (row(3, key=b"k" * 16), "message 3 of the outbox: it was reissued and has a key"),
        (row(4, due_ms=NOW_MS + 1), "message 4 of the outbox: its row of kind outbox_due is"),
        (flip(Space.OUTBOX_BODY, -1), "message 2 of the outbox: its body is damaged"),
        (drop(Space.OUTBOX_BODY), "message 2 of the outbox: its body is damaged"),
        (put(Space.OUTBOX_BODY, U64.pack(9), b"x"), "5 rows of kind outbox_body, messages have 4"),
        (drop(Space.OUTBOX_DUE), "its row of kind outbox_due is missing"),
        (put(Space.OUTBOX_DUE, bytes(24)), "3 rows of kind outbox_due, messages have 2"),
        (drop(Space.OUTBOX_LEASE), "its row of kind outbox_lease is missing"),
        (drop(Space.OUTBOX_ENDED), "its row of kind outbox_ended is missing"),
        (drop(Space.OUTBOX_KEY), "its row of kind outbox_key is missing"),
        (
            put(Space.OUTBOX_QUEUE, b"nx", U64.pack(9)),
            "queue 9 of the outbox has no counters",
        ),
        (drop(Space.OUTBOX_QUEUE), "of the outbox is not found by its name"),
        (
            put(Space.OUTBOX_QUEUE, b"q" + U64.pack(1), b"x"),
            "the counters of queue 1 of its outbox",
        ),
        (drop(Space.OUTBOX_QUEUE, last=True), "queue 2 of the outbox has no counters"),
        (flip(Space.AUDIT, 5), "audit record 1 is damaged"),
    ],
)
async def test_check_reports_a_corrupted_row(
    files: Files, spoil: Corruption, sentence: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await sound(files)
    files.alter(spoil)
    if sentence.startswith("the database"):  # it cannot be opened
        found = files.alter(check)
    else:
        # Opening the store would repair some of the damage.
        monkeypatch.setattr("storage.engine.consumers.operations.detach_all", lambda *_: None)
        db = files.database()
        await db.open()
        found = await db.store.check()
        await db.store.close()
    assert any(sentence in wrong for wrong in found), found
    assert not any("\\x" in wrong or "b'" in wrong for wrong in found)


async def test_a_damaged_record_is_neither_resumed_nor_replaced(files: Files) -> None:
    await sound(files)
    files.alter(flip(Space.CONSUMER, 40))
    db = files.database()
    await db.open()
    for clean in (False, True):
        outcome = await db.do(Acquire(b"dev", B, b"", NOW_MS, clean=clean))
        assert outcome == RecordDamaged(1)
    assert (await db.acquire(b"another")).consumer.id == 3
    assert [consumer.client_id for consumer in await db.store.consumers()] == [
        b"another",
        b"sleeper",
    ]
    await db.store.close()
