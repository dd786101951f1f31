"""A worker that has lost its claim on an outbox message can no longer change the message.

A worker proves its claim with a credential: the message id and the claim number. A claim is lost
when its lease lapses, and ``Reap`` then returns the message to the queue.
"""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

import pytest

from storage.api.errors import ClaimNotHeld
from storage.api.outbox import (
    MOVES,
    RETRY_DELAYS_MS,
    Credential,
    Extend,
    Failure,
    Message,
    MessageEvent,
    Reap,
    Release,
    Settle,
    State,
)
from storage.commit.queues import Worker
from tests.storage.harness import BACKENDS, NOW_MS, Database, message, scratch
from tests.storage.outbox.harness import ACTS, HOOK, LEASE_MS, Handles, Outbox
from tests.support.clock import ManualClock

pytestmark = pytest.mark.thorough


@pytest.fixture(params=BACKENDS)
async def db(request: pytest.FixtureRequest) -> AsyncIterator[Database]:
    """A new, open database of each kind. Encryption is left out: it does not affect claims."""
    with scratch() as path:
        database = Database(BACKENDS[request.param](path))
        await database.open()
        yield database
        await database.stop()


@pytest.fixture
def outbox(db: Database) -> Outbox:
    """An outbox on each kind of database."""
    return Outbox(db)


@pytest.fixture(params=ACTS)
def act(request: pytest.FixtureRequest) -> Any:
    """One of the operations that require a credential."""
    return ACTS[request.param]


async def assert_refused(outbox: Outbox, act: Any, leased: Credential, found: str) -> None:
    """Assert that the operation is refused, and that the stored outbox is unchanged."""
    before = await outbox.stored()
    refused = ClaimNotHeld(0, leased.claim or 0, leased.message_id or 0, found)
    assert await outbox.db.do(act(leased, outbox.now_ms)) == refused
    assert await outbox.stored() == before


# ---------------------------------------------------------------------------- one claim


@pytest.mark.main_path
@pytest.mark.promise("P16")
async def test_a_claim_that_was_taken_by_another_worker_settles_nothing(
    outbox: Outbox, act: Any
) -> None:
    await outbox.some(2)
    slow, late = (await outbox.claim()).messages
    await outbox.db.do(Extend(slow.credential, NOW_MS, NOW_MS + 2 * LEASE_MS))
    outbox.now_ms += LEASE_MS
    assert (await outbox.db.do(Reap(outbox.now_ms, 10))).waiting == (late.id,)
    outbox.now_ms += 1
    mine = await outbox.claim_one()
    assert (mine.id, mine.attempts) == (late.id, 1)
    await assert_refused(outbox, act, late.credential, "claimed")
    assert await outbox.show(late.id) == mine
    assert await outbox.settle(slow) is State.DONE
    assert await outbox.settle(mine) is State.DONE


@pytest.mark.main_path
async def test_reclaiming_a_message_invalidates_the_older_claim(outbox: Outbox, act: Any) -> None:
    await outbox.enqueue()
    old = await outbox.claim_one()
    await outbox.db.do(Release(old.credential, NOW_MS))
    new = await outbox.claim_one()
    assert (new.id, new.claim) == (old.id, old.claim + 1)
    await assert_refused(outbox, act, old.credential, "claimed")
    assert await outbox.settle(new) is State.DONE


async def test_a_claim_that_lapsed_is_refused_even_if_nobody_took_it(
    outbox: Outbox, act: Any
) -> None:
    await outbox.enqueue()
    one = await outbox.claim_one()
    outbox.now_ms += LEASE_MS
    await assert_refused(outbox, act, one.credential, "lapsed")


async def test_a_claim_that_was_reaped_is_refused(outbox: Outbox, act: Any) -> None:
    await outbox.enqueue()
    one = await outbox.claim_one()
    await outbox.db.do(Reap(NOW_MS + LEASE_MS, 1))
    await assert_refused(outbox, act, one.credential, "waiting")


@pytest.mark.parametrize("failure", [Failure.NONE, Failure.REJECTED, Failure.EXPIRED])
async def test_a_claim_on_a_finished_message_is_refused(
    outbox: Outbox, act: Any, failure: Failure
) -> None:
    await outbox.enqueue()
    one = await outbox.claim_one()
    state = await outbox.settle(one, failure)
    await assert_refused(outbox, act, one.credential, state.name.lower())


async def test_a_claim_on_a_superseded_message_is_refused(outbox: Outbox, act: Any) -> None:
    await outbox.enqueue(supersede_key=b"k")
    one = await outbox.claim_one()
    await outbox.enqueue(supersede_key=b"k")
    await assert_refused(outbox, act, one.credential, "superseded")


@pytest.mark.parametrize(
    ("other", "found"),
    [
        ({"claim": 77}, "claimed"),
        ({"message_id": 2}, "waiting"),
        ({"message_id": 99}, "gone"),
    ],
    ids=str,
)
async def test_each_part_of_a_credential_must_be_right(
    outbox: Outbox, act: Any, other: dict[str, Any], found: str
) -> None:
    await outbox.some(2)
    one = await outbox.claim_one(limit=1)
    await assert_refused(outbox, act, one.credential._replace(**other), found)


async def test_the_same_event_twice_changes_nothing_the_second_time(
    outbox: Outbox, act: Any
) -> None:
    await outbox.enqueue()
    one = await outbox.claim_one()
    op = act(one.credential, NOW_MS)
    await outbox.db.do(op)
    before = await outbox.stored()
    again = await outbox.db.do(op)
    assert again is None if isinstance(op, Extend) else isinstance(again, ClaimNotHeld)
    assert await outbox.stored() == before


async def test_a_late_retry_leaves_the_new_claim_its_lease(outbox: Outbox) -> None:
    await outbox.enqueue()
    old = await outbox.claim_one()
    outbox.now_ms += LEASE_MS
    await outbox.db.do(Reap(outbox.now_ms, 1))
    outbox.now_ms += 1
    new = await outbox.claim_one()
    for late in (
        Settle(old.credential, outbox.now_ms, Failure.UNAVAILABLE, NOW_MS),
        Release(old.credential, outbox.now_ms),
    ):
        assert isinstance(await outbox.db.do(late), ClaimNotHeld)
    kept = await outbox.show(new.id)
    assert (kept.claim, kept.until_ms) == (new.claim, new.until_ms)


async def test_extending_a_lease_does_not_extend_other_claims(outbox: Outbox) -> None:
    await outbox.some(2)
    first = await outbox.claim_one(limit=1)
    second = await outbox.claim_one(limit=1)
    await outbox.db.do(Extend(second.credential, NOW_MS, NOW_MS + 2 * LEASE_MS))
    assert (await outbox.show(first.id)).until_ms == NOW_MS + LEASE_MS
    assert (await outbox.db.do(Reap(NOW_MS + LEASE_MS, 10))).waiting == (first.id,)


@pytest.mark.parametrize("is_extended_first", [False, True])
async def test_of_extension_and_reap_the_first_that_commits_wins(
    outbox: Outbox, *, is_extended_first: bool
) -> None:
    """Both operations were queued while the store stalled for longer than the lease."""
    await outbox.enqueue()
    one = await outbox.claim_one()
    extend = Extend(one.credential, NOW_MS + 1, NOW_MS + 3 * LEASE_MS)
    reap = Reap(NOW_MS + 2 * LEASE_MS, 10)
    if is_extended_first:
        extended, reaped = await outbox.db.write(extend, reap)
        assert (extended, reaped) == (None, ((), (), False))
    else:
        reaped, extended = await outbox.db.write(reap, extend)
        assert extended == ClaimNotHeld(0, one.claim, one.id, "waiting")
    outbox.now_ms += LEASE_MS
    settled = await outbox.settle(one)
    assert settled is State.DONE if is_extended_first else isinstance(settled, ClaimNotHeld)


async def test_claims_hold_over_a_restart(outbox: Outbox) -> None:
    await outbox.some(2)
    kept, lapsed = (await outbox.claim()).messages
    await outbox.db.do(Extend(kept.credential, NOW_MS, NOW_MS + 3 * LEASE_MS))
    await outbox.db.reopen(NOW_MS + 2 * LEASE_MS)
    outbox.now_ms += 2 * LEASE_MS
    assert await outbox.settle(kept) is State.DONE
    assert await outbox.settle(lapsed) == ClaimNotHeld(0, lapsed.claim, lapsed.id, "lapsed")


@pytest.mark.parametrize("years", [-1, 1])
async def test_a_lease_still_ends_after_the_wall_clock_jumped(outbox: Outbox, years: int) -> None:
    """The clock jumps during a restart. It cannot jump within a run (storage.system.clock)."""
    await outbox.enqueue()
    one = await outbox.claim_one()
    outbox.now_ms += years * 365 * 24 * 3600 * 1000
    seen_ms = (await outbox.db.reopen(outbox.now_ms)).seen_ms
    assert seen_ms >= NOW_MS
    outbox.now_ms = seen_ms + LEASE_MS  # the broker's clock goes on from there
    assert (await outbox.db.do(Reap(outbox.now_ms, 1))).waiting == (one.id,)
    outbox.now_ms += 1
    assert (await outbox.claim_one()).id == one.id


# -------------------------------------------------------------------------- state transitions


EVENT_ACTIONS: Final[dict[MessageEvent, Callable[[Outbox, Message], Awaitable[Any]]]] = {
    MessageEvent.CLAIM: lambda outbox, _: outbox.claim(),
    MessageEvent.EXTEND: lambda outbox, one: outbox.db.do(
        Extend(one.credential, outbox.now_ms, outbox.now_ms + 2 * LEASE_MS)
    ),
    MessageEvent.RELEASE: lambda outbox, one: outbox.db.do(Release(one.credential, outbox.now_ms)),
    MessageEvent.DONE: lambda outbox, one: outbox.settle(one),
    MessageEvent.RETRY: lambda outbox, one: outbox.settle(one, Failure.UNAVAILABLE),
    MessageEvent.DEAD: lambda outbox, one: outbox.settle(one, Failure.REJECTED),
    MessageEvent.EXPIRE: lambda outbox, one: outbox.settle(one, Failure.EXPIRED),
    MessageEvent.SUPERSEDE: lambda outbox, _: outbox.enqueue(supersede_key=b"k"),
}
EVENTS_TO_REACH: Final[dict[State, tuple[MessageEvent, ...]]] = {
    State.WAITING: (),
    State.CLAIMED: (MessageEvent.CLAIM,),
    State.DONE: (MessageEvent.CLAIM, MessageEvent.DONE),
    State.DEAD: (MessageEvent.CLAIM, MessageEvent.DEAD),
    State.SUPERSEDED: (MessageEvent.SUPERSEDE,),
    State.EXPIRED: (MessageEvent.CLAIM, MessageEvent.EXPIRE),
}


@pytest.mark.parametrize("state", EVENTS_TO_REACH)
@pytest.mark.parametrize("event", EVENT_ACTIONS)
async def test_a_message_changes_state_only_as_the_transition_table_allows(
    outbox: Outbox, state: State, event: MessageEvent
) -> None:
    first = await outbox.enqueue(supersede_key=b"k")
    for done in EVENTS_TO_REACH[state]:
        await EVENT_ACTIONS[done](outbox, await outbox.show(first.id))
    before = await outbox.show(first.id)
    assert before.state is state
    await EVENT_ACTIONS[event](outbox, before)
    after = await outbox.show(first.id)
    is_settled = event not in {MessageEvent.CLAIM, MessageEvent.SUPERSEDE}
    legal = MOVES[state].get(event) if state is State.CLAIMED or not is_settled else None
    if legal is None:
        assert after == before
    else:
        assert after.state is legal


# --------------------------------------------------------------------------- two dispatchers


class Node:
    """A minimal dispatcher with its own clock, which claims, sends and settles messages.

    sent: (message id, earlier attempts) of each message, in the order of sending.
    fate: plays the receiver. It returns a Failure, or None for success, and may raise or hang.
    """

    def __init__(self, db: Database, clock: ManualClock | None = None) -> None:
        self.clock = clock or ManualClock(NOW_MS)
        self.handles = Handles(db.store, self.clock)
        self.worker = self.handles.worker(HOOK, lease_ms=LEASE_MS)
        self.sent: list[tuple[int, int]] = []
        self.fate: Callable[[Message], Awaitable[Failure | None]] = self.taken

    async def taken(self, _: Message) -> Failure | None:
        return None

    async def turn(self) -> None:
        """Deliver all messages that are due."""
        more = True
        while more:
            claimed = await self.worker.claim()
            more = claimed.more
            for one in claimed.messages:
                await self.deliver(one)

    async def deliver(self, one: Message) -> None:
        self.sent.append((one.id, one.attempts))
        try:
            failure = await self.fate(one)
        except Exception:  # noqa: BLE001 - our own bug has a class of its own
            failure = Failure.UNEXPECTED
        if failure is None:
            await self.worker.done(one)
        else:
            await self.worker.failed(one, failure)

    async def reap(self) -> None:
        await self.handles.reap()


LATE: Final[dict[str, Callable[[Worker, Message], Awaitable[Any]]]] = {
    "a late ack": lambda worker, one: worker.done(one),
    "a late retry": lambda worker, one: worker.failed(one, Failure.UNAVAILABLE),
    "a late rejection": lambda worker, one: worker.failed(one, Failure.REJECTED),
    "a late extend": lambda worker, one: worker.extend(one),
    "a late release": lambda worker, one: worker.release(one),
}


@pytest.mark.main_path
@pytest.mark.parametrize("late", LATE)
@pytest.mark.parametrize(
    "taken_by", ["another node", "the same node", "nobody", "no reaper either"]
)
@pytest.mark.promise("P16")
async def test_a_late_report_from_a_slow_dispatcher_is_refused_and_logged(
    db: Database, caplog: pytest.LogCaptureFixture, late: str, taken_by: str
) -> None:
    outbox = Outbox(db)
    await outbox.enqueue()
    slow, other = Node(db), Node(db)
    (one,) = (await slow.worker.claim()).messages
    for node in (slow, other):
        node.clock.advance(ms=LEASE_MS)
    if taken_by != "no reaper either":
        await other.reap()
    for node in (slow, other):
        node.clock.advance(ms=1)
    again = {"another node": other, "the same node": slow}.get(taken_by)
    mine = (await again.worker.claim()).messages if again is not None else ()
    before = await outbox.stored()
    with caplog.at_level(logging.WARNING, "amqtt_durable.outbox"):
        assert not await LATE[late](slow.worker, one)
        assert not await slow.worker.done(one)
    assert await outbox.stored() == before
    assert slow.worker.refused == 2
    told = "a report came too late: message 1: claim 1 is no longer held"
    assert [told in record.getMessage() for record in caplog.records] == [True, True]
    if again is not None:
        assert await again.worker.done(mine[0])
        assert (await outbox.show(1)).state is State.DONE


@pytest.mark.main_path
@pytest.mark.promise("P16")
async def test_success_after_dead_is_refused(db: Database) -> None:
    outbox = Outbox(db)
    await outbox.enqueue(attempts_max=1)
    slow, other = Node(db), Node(db)
    (one,) = (await slow.worker.claim()).messages
    other.clock.advance(ms=LEASE_MS)
    await other.reap()
    before = await outbox.stored()
    assert (await outbox.show(1)).state is State.DEAD
    assert not await slow.worker.done(one)
    assert await outbox.stored() == before
    await other.handles.reissue(1)
    before = await outbox.stored()
    assert not await slow.worker.done(one)
    assert await outbox.stored() == before
    await other.turn()
    assert other.sent == [(2, 0)]


async def test_a_dispatcher_keeps_working_after_a_refused_acknowledgement(db: Database) -> None:
    outbox = Outbox(db)
    await outbox.some(3)
    node, other = Node(db), Node(db)

    async def slow_at_first(one: Message) -> Failure | None:
        if (one.id, one.attempts) == (1, 0):
            node.clock.advance(ms=LEASE_MS)
            other.clock.advance(ms=LEASE_MS)
            await other.reap()
        return None

    node.fate = slow_at_first
    await node.turn()
    assert node.worker.refused == 3
    for each in (node, other):
        each.clock.advance(ms=1)
    await node.turn()
    assert (await outbox.counts()).done == 3
    assert node.worker.refused == 3


async def test_a_cancelled_delivery_is_retried_only_after_its_lease(db: Database) -> None:
    """The dispatcher is cancelled between sending and acknowledging."""
    outbox = Outbox(db)
    await outbox.enqueue()
    node, other = Node(db), Node(db)
    reached = asyncio.Event()

    async def hangs(_: Message) -> Failure | None:
        reached.set()
        await asyncio.Event().wait()
        return None

    node.fate = hangs
    delivering = asyncio.ensure_future(node.turn())
    await reached.wait()
    delivering.cancel()
    await asyncio.gather(delivering, return_exceptions=True)
    await other.reap()
    await other.turn()
    assert other.sent == []
    for each in (node, other):
        each.clock.advance(ms=LEASE_MS)
    await other.reap()
    other.clock.advance(ms=1)
    await other.turn()
    assert node.sent + other.sent == [(1, 0), (1, 1)]
    assert (await outbox.show(1)).state is State.DONE


@pytest.mark.main_path
@pytest.mark.parametrize("kills", [False, True], ids=["raises", "kills its process"])
@pytest.mark.promise("P16")
async def test_a_poison_message_becomes_a_dead_letter_without_blocking_others(
    db: Database, *, kills: bool
) -> None:
    outbox = Outbox(db)
    await outbox.enqueue(message(payload=b"poison"))
    await outbox.some(2)
    clock = ManualClock(NOW_MS)
    sent: list[tuple[int, int]] = []
    for _ in range(20):
        node = Node(db, clock)
        node.sent = sent

        async def bites(one: Message) -> Failure | None:
            if one.message is not None and one.message.payload == b"poison":
                if kills:
                    raise asyncio.CancelledError
                raise RuntimeError
            return None

        node.fate = bites
        with contextlib.suppress(asyncio.CancelledError):
            await node.turn()
        clock.advance(ms=LEASE_MS + max(RETRY_DELAYS_MS) * 2)
        await node.reap()
        clock.advance(ms=1)
    dead = await outbox.show(1)
    assert (dead.state, dead.attempts) == (State.DEAD, dead.attempts_max)
    assert dead.failure is (Failure.LAPSED if kills else Failure.UNEXPECTED)
    assert [attempts for message_id, attempts in sent if message_id == 1] == list(range(6))
    assert (await outbox.counts()).done == 2


async def test_retries_back_off_and_end_in_a_dead_letter(
    db: Database,
) -> None:
    outbox = Outbox(db)
    await outbox.enqueue()
    node = Node(db)

    async def unavailable(_: Message) -> Failure | None:
        return Failure.UNAVAILABLE

    node.fate = unavailable
    at_ms = []
    for _ in range(600):
        before = len(node.sent)
        await node.turn()
        at_ms += [node.clock.now_ms() - NOW_MS] * (len(node.sent) - before)
        node.clock.advance(ms=5000)
    gaps = [later - earlier for earlier, later in itertools.pairwise(at_ms)]
    assert len(gaps) == len(RETRY_DELAYS_MS)
    for gap_ms, delay_ms in zip(gaps, RETRY_DELAYS_MS, strict=True):
        assert 0.9 * delay_ms <= gap_ms <= 1.1 * delay_ms + 5000, "the test polls every 5 s"
    assert (await outbox.show(1)).state is State.DEAD
