"""Fencing: an operation changes nothing unless it presents the record's current incarnation.

``A``, ``B`` and ``C`` are incarnations. ``someone`` creates a record under ``A`` with every kind of
state, and returns its id. ``Advance`` saves progress, ``Bind`` moves a position to the current
generation, ``Detach`` marks a record as offline, and ``Discard`` deletes it.
"""

from collections.abc import Callable

import pytest

from storage.api import (
    Acquire,
    Advance,
    AdvanceMany,
    Bind,
    Claim,
    Delivery,
    Detach,
    Discard,
    DropWill,
    MoveCursors,
    Op,
    StoreWill,
    Subscribe,
    Subscription,
    Unsubscribe,
    Will,
)
from storage.api.errors import Fenced
from tests.storage.conformance.steps import someone
from tests.storage.harness import NOW_MS, A, B, C, Database, message

pytestmark = pytest.mark.thorough

type Make = Callable[[int, bytes], Op]

FENCED: dict[str, Make] = {
    "Advance": lambda who, inc: Advance(
        who,
        inc,
        cursor=1,
        claims=[Claim(1, ()), Claim(2, (Delivery(2, 2, 1),))],
        held=[(2, message(b"r"))],
        unheld=[1],
        received=[2],
        released=[1],
        next_packet_id=9,
        checkpoint=True,
    ),
    "Advance with nothing": Advance,
    "Advance that settles": lambda who, inc: Advance(who, inc, settled=[1]),
    "Advance that settles what is not held": lambda who, inc: Advance(who, inc, settled=[77]),
    "Subscribe": lambda who, inc: Subscribe(
        who, inc, (Subscription(b"new", 1, 0), Subscription(b"t", 0, 0))
    ),
    "Subscribe to nothing": lambda who, inc: Subscribe(who, inc, ()),
    "Unsubscribe": lambda who, inc: Unsubscribe(who, inc, (b"t", b"never")),
    "Bind": lambda who, inc: Bind(who, inc, 0),
    "Detach": lambda who, inc: Detach(who, inc, NOW_MS + 9, expiry_s=1),
    "Discard": Discard,
}


@pytest.fixture(params=FENCED)
def make(request: pytest.FixtureRequest) -> Make:
    """One of the fenced operations."""
    return FENCED[request.param]


@pytest.mark.main_path
@pytest.mark.parametrize("detached", [False, True], ids=["attached", "detached"])
async def test_an_older_incarnation_changes_nothing(
    db: Database, make: Make, *, detached: bool
) -> None:
    consumer_id = await someone(db)
    await db.acquire(incarnation=B, expiry_s=60)
    if detached:
        await db.do(Detach(consumer_id, B, NOW_MS))
    dumped = await db.dump()
    before = await db.snapshot()
    assert await db.do(make(consumer_id, A)) == Fenced(consumer_id)
    assert await db.snapshot() == before
    assert await db.dump() == dumped


@pytest.mark.main_path
async def test_the_fast_paths_for_an_online_consumer_are_fenced_too(db: Database) -> None:
    consumer_id = await someone(db)
    fenced, late = Fenced(consumer_id), Advance(consumer_id, A, cursor=3)
    outcomes = await db.write(Acquire(b"dev", B, b"", NOW_MS), Detach(consumer_id, A, NOW_MS))
    assert outcomes[1] == fenced
    assert await db.do(Advance(consumer_id, B, cursor=2)) is None  # now it is in the journal
    before = await db.snapshot()
    assert await db.do(late) == fenced
    assert await db.do(AdvanceMany([late.step()])) == [fenced]
    assert await db.do(MoveCursors(3, {consumer_id: A})) is False
    assert await db.snapshot() == before


async def test_a_late_operation_after_a_takeover_is_fenced(db: Database, make: Make) -> None:
    consumer_id = await someone(db)
    await db.write(make(consumer_id, C), Acquire(b"dev", B, b"", NOW_MS))
    before = await db.snapshot()
    assert await db.do(make(consumer_id, A)) == Fenced(consumer_id)
    assert await db.snapshot() == before


async def test_a_takeover_in_the_same_batch_fences_what_comes_after_it(
    db: Database, make: Make
) -> None:
    consumer_id = await someone(db)
    take_over, give_back = Acquire(b"dev", B, b"", NOW_MS), Acquire(b"dev", A, b"", NOW_MS)
    await db.write(take_over, give_back)
    before = await db.snapshot()
    outcomes = await db.write(take_over, make(consumer_id, A), give_back)
    assert outcomes[1] == Fenced(consumer_id)
    assert await db.snapshot() == before


async def test_an_unknown_consumer_is_fenced(db: Database, make: Make) -> None:
    consumer_id = await someone(db)
    before = await db.dump()
    for nobody in (consumer_id + 1, 1 << 40, 0):
        assert await db.do(make(nobody, A)) == Fenced(nobody)
    assert await db.dump() == before


async def test_a_consumer_that_was_discarded_is_fenced(db: Database, make: Make) -> None:
    consumer_id = await someone(db)
    await db.do(Discard(consumer_id, A))
    before = await db.dump()
    assert await db.do(make(consumer_id, A)) == Fenced(consumer_id)
    assert await db.dump() == before


async def test_a_clean_start_fences_the_owner_before_it(db: Database, make: Make) -> None:
    consumer_id = await someone(db)
    await db.acquire(incarnation=B, clean=True)
    before = await db.dump()
    assert await db.do(make(consumer_id, A)) == Fenced(consumer_id)
    assert await db.dump() == before


async def test_the_incarnation_of_another_consumer_is_fenced(db: Database, make: Make) -> None:
    consumer_id = await someone(db)
    await db.acquire(b"other", B)
    before = await db.dump()
    assert await db.do(make(consumer_id, B)) == Fenced(consumer_id)
    assert await db.dump() == before


async def test_fences_hold_over_a_restart(db: Database, make: Make) -> None:
    consumer_id = await someone(db)
    await db.acquire(incarnation=B)
    before = await db.dump()
    await db.reopen()
    assert await db.do(make(consumer_id, A)) == Fenced(consumer_id)
    assert await db.dump() == before


async def test_the_late_end_of_an_old_connection_leaves_the_new_one_alone(db: Database) -> None:
    consumer_id = await someone(db)
    await db.do(StoreWill(Will(b"dev", A, b"", message(b"w"))))
    await db.acquire(incarnation=B, expiry_s=60)
    await db.do(StoreWill(Will(b"dev", B, b"", message(b"w"))))
    before = await db.snapshot()
    outcomes = await db.write(
        Advance(consumer_id, A, cursor=0, settled=[1], checkpoint=True),
        Detach(consumer_id, A, NOW_MS, expiry_s=0),
        DropWill(A),
    )
    assert outcomes == [Fenced(consumer_id), Fenced(consumer_id), True]
    assert await db.snapshot() == before
    assert [will.incarnation for will in (await db.reopen()).wills] == [B]
