"""The store operations of the outbox, a durable queue with leases, retries and dead letters.

A worker claims a message for a limited time, the lease, and then settles or releases the message.
``Reap`` ends leases that have run out. ``Purge`` deletes finished messages by age, and ``Trim``
deletes dead letters above a limit. A ``key`` prevents duplicates, whereas a ``supersede_key``
replaces the older message. ``outbox.some(n)`` enqueues n messages in the queue ``HOOK``, and
``outbox.dead`` creates a dead letter.
"""

from typing import Any

import pytest

from storage.api import Advance, Op
from storage.api.errors import ClaimNotHeld, Fenced, ReissueRefused
from storage.api.outbox import (
    ATTEMPTS_MAX,
    CLAIM_BYTES_MAX,
    SAID_BYTES_MAX,
    SESSIONS,
    SETTLED_BY,
    AuditRecord,
    Backlog,
    Claimed,
    Credential,
    DeadLetter,
    Drop,
    Enqueue,
    Enqueued,
    Extend,
    Failure,
    Purge,
    PurgeOutcome,
    Reap,
    Reaped,
    Reissue,
    ReissueOutcome,
    Release,
    Settle,
    State,
    Trim,
    Trimmed,
)
from tests.storage.harness import NOW_MS, A, B, Database, message
from tests.storage.outbox.harness import HOOK, Outbox

pytestmark = pytest.mark.thorough


@pytest.fixture
def outbox(db: Database) -> Outbox:
    """An outbox on each kind of database."""
    return Outbox(db)


def ids(claimed: Claimed) -> list[int]:
    return [one.id for one in claimed.messages]


# ------------------------------------------------------------------------------- enqueuing


@pytest.mark.main_path
async def test_a_message_comes_back_as_it_was_enqueued(outbox: Outbox) -> None:
    body = message(
        b"a/b",
        b"\xff\x00",
        qos=2,
        flags=4,
        origin=b"dev",
        expires_ms=NOW_MS + 9,
        properties=b"\x01\x00",
    )
    enqueued = await outbox.enqueue(body._replace(offset=7), destination=b"d\xff")
    assert enqueued == Enqueued(1, is_new=True)
    shown = await outbox.show(1)
    assert shown.message == body
    assert (shown.id, shown.queue, shown.state, shown.offset) == (1, HOOK, State.WAITING, 7)
    assert (shown.destination, shown.attempts, shown.attempts_max) == (b"d\xff", 0, ATTEMPTS_MAX)
    assert (shown.created_ms, shown.due_ms, shown.until_ms, shown.ended_ms) == (
        NOW_MS,
        NOW_MS,
        0,
        0,
    )
    assert await outbox.counts() == Backlog(HOOK, waiting=1, oldest_due_ms=NOW_MS)


@pytest.mark.main_path
async def test_a_known_key_prevents_a_duplicate_even_after_failed_attempts(outbox: Outbox) -> None:
    first = await outbox.enqueue(key=b"k")
    for verdict in (None, Failure.UNAVAILABLE, Failure.REJECTED):
        before = await outbox.stored()
        assert await outbox.enqueue(message(payload=b"other"), key=b"k") == (first.id, False, 0)
        if verdict is not Failure.REJECTED:
            assert await outbox.stored() == before
        outbox.now_ms += 10
        one = await outbox.claim_one() if verdict is not Failure.REJECTED else None
        if one is not None:
            await outbox.settle(one, verdict or Failure.UNAVAILABLE)
    assert (await outbox.enqueue(key=b"k")).id == first.id
    other = await outbox.enqueue(key=b"k", queue=b"other")
    assert other == Enqueued(first.id + 1, is_new=True)


@pytest.mark.main_path
async def test_a_key_is_free_again_when_its_message_is_purged(outbox: Outbox) -> None:
    first = await outbox.enqueue(key=b"k")
    await outbox.settle(await outbox.claim_one())
    assert await outbox.db.do(Purge(NOW_MS + 1, 0, 10)) == PurgeOutcome(1, 0, more=False)
    again = await outbox.enqueue(key=b"k")
    assert again.is_new
    assert again.id > first.id


@pytest.mark.main_path
async def test_a_message_cannot_be_claimed_before_its_not_before_time(outbox: Outbox) -> None:
    await outbox.enqueue(not_before_ms=NOW_MS + 10)
    await outbox.enqueue(not_before_ms=NOW_MS - 10)
    assert ids(await outbox.claim()) == [2]
    assert (await outbox.counts()).oldest_due_ms == NOW_MS + 10
    outbox.now_ms += 9
    assert ids(await outbox.claim()) == []
    outbox.now_ms += 1
    assert ids(await outbox.claim()) == [1]


@pytest.mark.main_path
async def test_a_newer_message_supersedes_a_waiting_message_with_the_same_key(
    outbox: Outbox,
) -> None:
    first = await outbox.enqueue(supersede_key=b"room")
    await outbox.enqueue(supersede_key=b"hall")
    await outbox.enqueue(supersede_key=b"room", queue=b"other")
    newer = await outbox.enqueue(supersede_key=b"room")
    assert newer.superseded == first.id
    gone = await outbox.show(first.id)
    assert (gone.state, gone.message, gone.ended_ms) == (State.SUPERSEDED, None, NOW_MS)
    assert ids(await outbox.claim()) == [2, newer.id]
    assert await outbox.counts() == Backlog(HOOK, claimed=2, superseded=1)


@pytest.mark.main_path
@pytest.mark.parametrize("is_settled_first", [False, True])
async def test_a_claimed_message_is_superseded_unless_it_was_settled_before(
    outbox: Outbox, *, is_settled_first: bool
) -> None:
    await outbox.enqueue(supersede_key=b"room")
    one = await outbox.claim_one()
    settle = Settle(one.credential, NOW_MS)
    newer = Enqueue(HOOK, message(), NOW_MS, supersede_key=b"room")
    ops: list[Op] = [settle, newer] if is_settled_first else [newer, settle]
    outcomes = await outbox.db.write(*ops)
    if is_settled_first:
        assert outcomes == [State.DONE, Enqueued(2, is_new=True, superseded=0)]
    else:
        refused = ClaimNotHeld(0, one.claim, one.id, "superseded")
        assert outcomes == [Enqueued(2, is_new=True, superseded=1), refused]
    assert ids(await outbox.claim()) == [2]


# --------------------------------------------------------------------------------- claiming


async def test_claims_go_by_due_time_then_id(outbox: Outbox) -> None:
    for ahead_ms in (3, 1, 2, 1):
        await outbox.enqueue(not_before_ms=NOW_MS + ahead_ms)
    outbox.now_ms += 10
    assert ids(await outbox.claim(limit=3)) == [2, 4, 3]
    assert ids(await outbox.claim()) == [1]


async def test_claims_are_disjoint(outbox: Outbox) -> None:
    await outbox.some(5)
    await outbox.some(2, queue=b"hoo")
    taken = [await outbox.claim(limit=2) for _ in range(4)]
    assert [ids(one) for one in taken] == [[1, 2], [3, 4], [5], []]
    assert [one.more for one in taken] == [True, True, False, False]
    assert ids(await outbox.claim(queue=b"hoo")) == [6, 7]
    assert await outbox.claim(queue=b"never") == Claimed(())


async def test_claim_numbers_are_not_reused_after_a_restart(outbox: Outbox) -> None:
    await outbox.some(3)
    numbers = [(await outbox.claim_one(limit=1)).claim for _ in range(2)]
    await outbox.claim(queue=b"never")
    await outbox.db.reopen()
    numbers.append((await outbox.claim_one()).claim)
    assert numbers == [1, 2, 3]


async def test_a_claim_respects_its_byte_limit_but_takes_at_least_one_message(
    outbox: Outbox,
) -> None:
    for size in (100, 10, 10):
        await outbox.enqueue(message(payload=bytes(size)))
    first = await outbox.claim(bytes_max=50)
    assert (ids(first), first.more) == ([1], True)
    second = await outbox.claim(bytes_max=15)
    assert (ids(second), second.more) == ([2], True)


async def test_a_message_whose_lease_lapsed_is_claimed_alone(outbox: Outbox) -> None:
    await outbox.some(2)
    await outbox.claim(until_ms=NOW_MS + 1)
    await outbox.db.do(Reap(NOW_MS + 1, 10))
    outbox.now_ms += 2
    await outbox.some(2)
    taken = [await outbox.claim() for _ in range(4)]
    assert [ids(one) for one in taken] == [[1], [2], [3, 4], []]
    assert [one.more for one in taken] == [True, True, False, False]
    await outbox.settle(taken[0].messages[0], Failure.UNAVAILABLE, due_ms=outbox.now_ms)
    await outbox.db.do(Release(taken[2].messages[0].credential, outbox.now_ms))
    assert ids(await outbox.claim()) == [1, 3]


async def test_what_expired_is_not_claimed(outbox: Outbox) -> None:
    await outbox.enqueue(message(expires_ms=NOW_MS + 5))
    await outbox.enqueue(message(expires_ms=NOW_MS + 6))
    outbox.now_ms += 5
    claimed = await outbox.claim()
    assert (ids(claimed), claimed.expired) == ([2], (1,))
    gone = await outbox.show(1)
    assert (gone.state, gone.failure, gone.message) == (State.EXPIRED, Failure.EXPIRED, None)
    assert gone.attempts == 0


async def test_the_backlog_reports_the_earliest_due_time(outbox: Outbox) -> None:
    assert await outbox.db.store.outbox.backlog() == []
    await outbox.some(2, not_before_ms=NOW_MS + 50)
    await outbox.enqueue(not_before_ms=NOW_MS + 20)
    assert (await outbox.counts()).oldest_due_ms == NOW_MS + 20
    outbox.now_ms += 60
    await outbox.claim()
    assert await outbox.counts() == Backlog(HOOK, claimed=3)


# --------------------------------------------------------------------------------- settling


async def test_a_done_message_keeps_its_metadata_but_not_its_body(outbox: Outbox) -> None:
    await outbox.enqueue()
    one = await outbox.claim_one()
    outbox.now_ms += 5
    assert await outbox.settle(one) is State.DONE
    done = await outbox.show(one.id)
    assert (done.state, done.message, done.attempts, done.ended_ms) == (
        State.DONE,
        None,
        1,
        NOW_MS + 5,
    )
    assert (done.claim, done.until_ms) == (one.claim, 0)


async def test_retry_is_due_when_it_says_and_never_in_the_past(outbox: Outbox) -> None:
    await outbox.enqueue()
    one = await outbox.claim_one()
    due_ms = NOW_MS + 500
    assert await outbox.settle(one, Failure.UNAVAILABLE, due_ms=due_ms) is State.WAITING
    waiting = await outbox.show(one.id)
    assert (waiting.attempts, waiting.due_ms, waiting.failure) == (1, due_ms, Failure.UNAVAILABLE)
    assert ids(await outbox.claim()) == []
    outbox.now_ms = due_ms
    one = await outbox.claim_one()
    await outbox.settle(one, Failure.UNAVAILABLE, due_ms=5)
    assert (await outbox.show(one.id)).due_ms == due_ms


async def test_the_last_attempt_that_fails_makes_a_dead_letter(outbox: Outbox) -> None:
    await outbox.enqueue(attempts_max=2)
    states = []
    for _ in range(2):
        one = await outbox.claim_one()
        states.append(await outbox.settle(one, Failure.THROTTLED))
    assert states == [State.WAITING, State.DEAD]
    dead = await outbox.show(one.id)
    assert (dead.attempts, dead.failure, dead.ended_ms) == (2, Failure.THROTTLED, NOW_MS)
    assert dead.message == message()
    assert await outbox.counts() == Backlog(HOOK, dead=1, dead_bytes=2)


async def test_a_message_without_an_attempt_limit_is_retried_for_ever(outbox: Outbox) -> None:
    await outbox.enqueue(attempts_max=0)
    for _ in range(10):
        assert await outbox.settle(await outbox.claim_one(), Failure.UNAVAILABLE) is State.WAITING


async def test_a_dead_letter_keeps_its_body(outbox: Outbox) -> None:
    await outbox.enqueue()
    one = await outbox.claim_one()
    assert await outbox.settle(one, Failure.UNREADABLE) is State.DEAD
    dead = await outbox.show(one.id)
    assert (dead.failure, dead.attempts, dead.message) == (Failure.UNREADABLE, 1, message())


async def test_an_expiry_before_sending_does_not_count_as_an_attempt(outbox: Outbox) -> None:
    await outbox.enqueue()
    one = await outbox.claim_one()
    assert await outbox.settle(one, Failure.EXPIRED) is State.EXPIRED
    gone = await outbox.show(one.id)
    assert (gone.message, gone.attempts) == (None, 0)


async def test_a_release_is_no_attempt_and_keeps_the_place_in_line(outbox: Outbox) -> None:
    await outbox.enqueue(attempts_max=1)
    outbox.now_ms += 5
    await outbox.enqueue()
    one = await outbox.claim_one(limit=1)
    assert await outbox.db.do(Release(one.credential, outbox.now_ms)) is None
    again = await outbox.claim()
    assert ids(again) == [one.id, 2]
    assert again.messages[0].attempts == 0


async def test_an_extension_moves_the_lease_on_and_never_back(outbox: Outbox) -> None:
    await outbox.enqueue()
    one = await outbox.claim_one()
    for until_ms, expected in ((90_000, 90_000), (70_000, 90_000), (90_000, 90_000)):
        assert await outbox.db.do(Extend(one.credential, NOW_MS, NOW_MS + until_ms)) is None
        assert (await outbox.show(one.id)).until_ms == NOW_MS + expected
    outbox.now_ms += 89_999
    assert await outbox.settle(one) is State.DONE


@pytest.mark.parametrize("failure", set(Failure) - set(SETTLED_BY))
def test_settle_rejects_failures_that_workers_may_not_report(failure: Failure) -> None:
    with pytest.raises(ValueError, match="a worker does not report"):
        Settle(Credential(1, 1), NOW_MS, failure)


# ------------------------------------------------------------------------- leases and cleanup


async def test_an_ended_lease_is_an_attempt_and_the_message_keeps_its_place(outbox: Outbox) -> None:
    await outbox.some(3)
    await outbox.claim(limit=1)
    await outbox.claim(limit=1, until_ms=NOW_MS + 10)
    assert await outbox.db.do(Reap(NOW_MS + 9, 10)) == Reaped((), (), more=False)
    assert await outbox.db.do(Reap(NOW_MS + 10, 10)) == Reaped((2,), (), more=False)
    lapsed = await outbox.show(2)
    assert (lapsed.state, lapsed.attempts, lapsed.failure) == (State.WAITING, 1, Failure.LAPSED)
    assert lapsed.due_ms == NOW_MS


async def test_reap_works_in_limited_steps_in_order_of_lease_end(outbox: Outbox) -> None:
    await outbox.some(4, attempts_max=1)
    for ahead_ms in (40, 10, 30, 20):
        await outbox.claim(limit=1, until_ms=NOW_MS + ahead_ms)
    assert await outbox.db.do(Reap(NOW_MS + 30, 2)) == Reaped((), (2, 4), more=True)
    assert await outbox.db.do(Reap(NOW_MS + 30, 2)) == Reaped((), (3,), more=False)


async def test_reap_with_all_leases_also_ends_unexpired_leases(outbox: Outbox) -> None:
    await outbox.some(4)
    await outbox.claim(limit=3, until_ms=NOW_MS + 60_000)
    at_opening = Reap(NOW_MS + 5, 2, all_leases=True)
    assert await outbox.db.do(at_opening) == Reaped((1, 2), (), more=True)
    assert await outbox.db.do(at_opening) == Reaped((3,), (), more=False)
    assert await outbox.db.do(at_opening) == Reaped((), (), more=False)
    for number in (1, 2, 3):
        assert (await outbox.show(number)).failure is Failure.LAPSED


async def test_purge_deletes_what_ended_long_enough_ago_in_steps(outbox: Outbox) -> None:
    ends = Failure.NONE, Failure.REJECTED, Failure.EXPIRED, Failure.NONE, Failure.UNAVAILABLE
    for failure in ends:
        await outbox.enqueue()
        await outbox.settle(await outbox.claim_one(), failure, due_ms=NOW_MS + 10**9)
        outbox.now_ms += 10
    assert await outbox.db.do(Purge(NOW_MS + 30, 0, 1)) == PurgeOutcome(1, 0, more=True)
    assert await outbox.db.do(Purge(NOW_MS + 30, 0, 10)) == PurgeOutcome(1, 0, more=False)
    assert [await outbox.db.store.outbox.show(n) is None for n in (1, 2, 3, 4)] == [
        True,
        False,
        True,
        False,
    ]
    assert await outbox.db.do(Purge(0, NOW_MS + 10, 10)) == PurgeOutcome(0, 0, more=False)
    assert await outbox.db.do(Purge(0, NOW_MS + 11, 10)) == PurgeOutcome(1, 0, more=False)
    assert await outbox.counts() == Backlog(HOOK, waiting=1, done=1, oldest_due_ms=NOW_MS + 10**9)


async def test_purge_of_one_queue_leaves_the_others(outbox: Outbox) -> None:
    for queue in (HOOK, b"hoo", HOOK):
        await outbox.dead(queue=queue)
    purge = Purge(NOW_MS + 1, NOW_MS + 1, 10, queue=HOOK)
    assert await outbox.db.do(purge) == PurgeOutcome(2, 0, more=False)
    assert (await outbox.counts(b"hoo")).dead == 1
    assert await outbox.db.do(Purge(NOW_MS + 1, NOW_MS + 1, 10, queue=b"never")) == (0, 0, False)


async def test_trim_deletes_the_oldest_dead_letters_of_a_queue_that_has_too_many(
    outbox: Outbox,
) -> None:
    for queue in (HOOK, b"hoo", HOOK, HOOK, HOOK):
        await outbox.dead(queue=queue)
        outbox.now_ms += 1
    assert await outbox.db.do(Trim(2, 999, 9, 999, 1)) == Trimmed(((HOOK, 1),), more=True)
    assert await outbox.db.do(Trim(2, 999, 9, 999, 9)) == Trimmed(((HOOK, 1),), more=False)
    assert [await outbox.db.store.outbox.show(n) is None for n in range(1, 6)] == [
        True,
        False,
        True,
        False,
        False,
    ]
    assert await outbox.db.do(Trim(2, 999, 9, 999, 9)) == Trimmed((), more=False)


async def test_trim_also_limits_the_bytes_of_dead_letters(outbox: Outbox) -> None:
    for size in (100, 10, 10, 10):
        await outbox.dead(body=message(payload=bytes(size), topic=b"t"))
        outbox.now_ms += 1
    assert (await outbox.counts()).dead_bytes == 134
    assert await outbox.db.do(Trim(9, 33, 9, 99, 9)) == Trimmed(((HOOK, 1),), more=False)
    assert await outbox.db.do(Trim(9, 32, 9, 99, 9)) == Trimmed(((HOOK, 1),), more=False)
    assert (await outbox.counts()).dead_bytes == 22


async def test_the_total_limit_trims_the_oldest_dead_letters_of_any_queue(outbox: Outbox) -> None:
    for queue in (HOOK, b"hoo", b"hoo", HOOK):
        await outbox.dead(queue=queue)
        outbox.now_ms += 1
    trim = Trim(9, 999, 1, 999, 9)
    assert await outbox.db.do(trim) == Trimmed(((b"hoo", 2), (HOOK, 1)), more=False)
    assert (await outbox.counts()).dead == 1


# ------------------------------------------------------------------------- admin operations


async def test_dead_letters_are_listed_in_pages_in_order_of_failure(outbox: Outbox) -> None:
    await outbox.some(5)
    await outbox.some(1, queue=b"hoo")
    leased = (await outbox.claim()).messages
    for place in (3, 1, 4, 0, 2):
        await outbox.settle(leased[place], Failure.REJECTED)
        outbox.now_ms += place % 2
    reads = outbox.db.store.outbox
    told = []
    after = (0, 0)
    while page := await reads.dead_letters(HOOK, after, 2):
        assert len(page) <= 2
        told += page
        after = page[-1].ended_ms, page[-1].id
    assert [one.id for one in told] == [4, 2, 1, 3, 5]
    assert [(one.ended_ms, one.id) for one in told] == sorted((o.ended_ms, o.id) for o in told)
    assert all(one.message is not None for one in told)
    assert await reads.newest_dead_letters(HOOK) == told[::-1]
    assert await reads.newest_dead_letters(HOOK, (told[3].ended_ms, told[3].id), 2) == told[2:0:-1]
    assert await reads.dead_letters(b"hoo") == await reads.dead_letters(b"never") == []


async def test_many_messages_are_read_at_once_up_to_a_size(outbox: Outbox) -> None:
    for size in (1, CLAIM_BYTES_MAX, 1):
        await outbox.dead(body=message(payload=bytes(size)))
    found = await outbox.db.store.outbox.show_many([3, 9, 1, 2, 3])
    assert found == [await outbox.show(3), None, await outbox.show(1), await outbox.show(2)]


async def test_an_uncounted_rejection_makes_a_dead_letter_without_an_attempt(outbox) -> None:
    await outbox.some(1)
    (leased,) = (await outbox.claim()).messages
    op = Settle(leased.credential, outbox.now_ms, Failure.REJECTED, said=b"no", is_counted=False)
    assert await outbox.db.do(op) is State.DEAD
    letter = await outbox.show(leased.id)
    assert (letter.attempts, letter.failed_attempts, letter.said) == (0, (), b"no")


async def test_a_reissue_is_a_fresh_message_and_is_recorded(outbox: Outbox) -> None:
    old = await outbox.dead(key=b"k", supersede_key=b"room", destination=b"d", attempts_max=1)
    outbox.now_ms += 10
    reissued = await outbox.db.do(Reissue(old.id, outbox.now_ms, b"ann"))
    assert reissued == ReissueOutcome(2, HOOK)
    fresh = await outbox.show(2)
    assert (fresh.state, fresh.message, fresh.destination) == (State.WAITING, message(), b"d")
    assert (fresh.attempts, fresh.attempts_max, fresh.reissue_of) == (0, 1, old.id)
    assert (fresh.due_ms, fresh.failure, fresh.claim) == (outbox.now_ms, Failure.NONE, 0)
    assert fresh.created_ms == old.created_ms, "a webhook's receiver compares this time"
    before = await outbox.show(old.id)
    assert (before.state, before.message, before.reissued_as) == (State.REISSUED, None, 2)
    assert (await outbox.enqueue(key=b"k")).id == 2
    assert (await outbox.enqueue(supersede_key=b"room")).superseded == 2
    record = AuditRecord(1, outbox.now_ms, b"ann", HOOK, old.id, 2)
    assert await outbox.db.store.outbox.audit() == [record]
    assert await outbox.db.store.outbox.audit(after=1) == []


async def test_a_reissue_is_refused_while_a_superseding_message_is_pending(outbox: Outbox) -> None:
    old = await outbox.dead(supersede_key=b"room")
    newer = await outbox.enqueue(supersede_key=b"room")
    refused = ReissueRefused(old.id, "live", newer.id)
    before = await outbox.stored()
    assert await outbox.db.do(Reissue(old.id, NOW_MS, b"ann")) == refused
    assert await outbox.stored() == before
    one = await outbox.claim_one()
    assert await outbox.db.do(Reissue(old.id, NOW_MS, b"ann")) == refused
    await outbox.settle(one)
    assert isinstance(await outbox.db.do(Reissue(old.id, NOW_MS, b"ann")), ReissueOutcome)


async def test_only_a_dead_letter_with_a_body_is_reissued_and_once(outbox: Outbox) -> None:
    dead = await outbox.dead()
    assert isinstance(await outbox.db.do(Reissue(dead.id, NOW_MS, b"ann")), ReissueOutcome)
    await outbox.enqueue()
    await outbox.claim(limit=1)
    found = {dead.id: "reissued", 2: "claimed", 3: "waiting", 99: "gone"}
    for message_id, state in found.items():
        before = await outbox.stored()
        refused = await outbox.db.do(Reissue(message_id, NOW_MS, b"ann"))
        assert refused == ReissueRefused(message_id, state)
        assert await outbox.stored() == before


async def test_a_reissue_clears_an_expiry_time_that_has_passed(outbox: Outbox) -> None:
    old = await outbox.dead(body=message(expires_ms=NOW_MS + 5))
    outbox.now_ms += 5
    fresh = await outbox.db.do(Reissue(old.id, outbox.now_ms, b"ann"))
    one = await outbox.claim_one()
    assert one.id == fresh.id
    assert one.message is not None
    assert one.message.expires_ms == 0


async def test_audit_records_have_their_own_purge_time(outbox: Outbox) -> None:
    for _ in range(3):
        old = await outbox.dead()
        await outbox.db.do(Reissue(old.id, outbox.now_ms, b"ann"))
        await outbox.settle(await outbox.claim_one())
        outbox.now_ms += 10
    purge = Purge(0, 0, 1, audit_before_ms=NOW_MS + 20)
    assert await outbox.db.do(purge) == PurgeOutcome(0, 1, more=True)
    assert await outbox.db.do(purge) == PurgeOutcome(0, 1, more=True)
    assert await outbox.db.do(purge) == PurgeOutcome(0, 0, more=False)
    assert [record.number for record in await outbox.db.store.outbox.audit()] == [3]


# ---------------------------------------------------------------- in a consumer's transaction


async def test_a_cursor_moves_and_its_range_is_enqueued_in_one_operation(
    db: Database, outbox: Outbox
) -> None:
    consumer = await db.subscriber(b"sink", b"#")
    entries = await db.append(message(b"a"), message(b"b", b"y"))
    to_send = [Enqueue(HOOK, entry, NOW_MS) for entry in entries]
    assert await db.do(Advance(consumer.id, A, cursor=2, enqueue=to_send)) is None
    assert (await db.snapshot(b"sink")).consumer.cursor == 2
    claimed = (await outbox.claim()).messages
    assert [one.message for one in claimed] == [entry._replace(offset=0) for entry in entries]
    assert [one.offset for one in claimed] == [1, 2]


@pytest.mark.parametrize(
    ("incarnation", "settled", "refusal"), [(B, [], Fenced(1)), (A, [7], ClaimNotHeld(1, 7))]
)
async def test_an_advance_that_is_refused_leaves_nothing_in_the_outbox(
    db: Database, outbox: Outbox, incarnation: bytes, settled: list[int], refusal: Any
) -> None:
    consumer = await db.subscriber(b"sink", b"#")
    (entry,) = await db.append(message())
    before = await outbox.stored(), await db.snapshot(b"sink")
    op = Advance(
        consumer.id,
        incarnation,
        cursor=1,
        settled=settled,
        enqueue=[Enqueue(HOOK, entry, NOW_MS)],
        dead=[DeadLetter(entry, Failure.TOO_LARGE, NOW_MS)],
    )
    assert await db.do(op) == refusal
    assert (await outbox.stored(), await db.snapshot(b"sink")) == before


async def test_a_session_gives_a_delivery_up_as_a_dead_letter(db: Database, outbox: Outbox) -> None:
    consumer = await db.subscriber(b"dev", b"#")
    (entry,) = await db.append(message(b"t", b"huge"))
    letters = [
        DeadLetter(entry, Failure.TOO_LARGE, NOW_MS, attempts=3),
        DeadLetter(entry, Failure.UNDELIVERABLE, NOW_MS, erase=True),
    ]
    assert await db.do(Advance(consumer.id, A, dead=letters)) is None
    kept, erased = await db.store.outbox.dead_letters(SESSIONS)
    assert (kept.destination, kept.offset, kept.failure) == (b"dev", 1, Failure.TOO_LARGE)
    assert (kept.message, kept.attempts) == (entry._replace(offset=0), 3)
    assert (erased.message, erased.failure) == (None, Failure.UNDELIVERABLE)
    assert await outbox.counts(SESSIONS) == Backlog(SESSIONS, dead=2, dead_bytes=5)
    assert isinstance(await db.do(Reissue(kept.id, NOW_MS, b"ann")), ReissueOutcome)
    refused = await db.do(Reissue(erased.id, NOW_MS, b"ann"))
    assert refused == ReissueRefused(erased.id, "erased")


async def test_a_dead_letter_keeps_the_response_of_its_receiver(outbox: Outbox) -> None:
    said = b"HTTP 422: field 'temp' is missing"
    ids = await outbox.some(3)
    for message_id in ids:
        one = await outbox.claim_one(limit=1)
        assert one.id == message_id
        is_last = message_id == ids[-1]
        failure = Failure.NONE if is_last else Failure.REJECTED
        words = said * 40 if message_id == ids[1] else said
        await outbox.settle(one, failure, said=words)
    await outbox.db.reopen()
    letters = await outbox.db.store.outbox.dead_letters(HOOK)
    assert [one.said for one in letters] == [said, (said * 40)[:SAID_BYTES_MAX]]
    assert [one.message for one in letters] == [message()] * 2
    assert (await outbox.show(ids[-1])).said == b""
    fresh = await outbox.db.do(Reissue(ids[0], NOW_MS, b"ann"))
    assert [(await outbox.show(n)).said for n in (ids[0], fresh.id)] == [b"", b""]


async def test_a_message_can_enter_the_queue_after_its_first_attempt(outbox: Outbox) -> None:
    async def enqueue_failed(failure, **more):
        op = Enqueue(HOOK, message(), NOW_MS, failure=failure, said=b"first", **more)
        return await outbox.show((await outbox.db.do(op)).id)

    rejected = await enqueue_failed(Failure.REJECTED)
    exhausted = await enqueue_failed(Failure.UNEXPECTED, attempts_max=1)
    waiting = await enqueue_failed(Failure.UNEXPECTED)
    assert [(one.state, one.attempts, one.said) for one in (rejected, exhausted, waiting)] == [
        (State.DEAD, 1, b"first"),
        (State.DEAD, 1, b"first"),
        (State.WAITING, 1, b"first"),
    ]
    await outbox.settle(await outbox.claim_one(), Failure.UNEXPECTED, said=b"second")
    await outbox.db.reopen()
    again = await outbox.show(waiting.id)
    assert (again.state, again.attempts, again.said) == (State.WAITING, 2, b"second")


async def test_a_dead_letter_is_dropped_for_good_and_recorded(outbox: Outbox) -> None:
    dead = await outbox.dead(key=b"k")
    waiting = await outbox.enqueue()
    assert await outbox.db.do(Drop(dead.id, NOW_MS, b"ann")) is None
    assert await outbox.db.store.outbox.show(dead.id) is None
    assert (await outbox.counts()).dead == 0
    for message_id, found in ((dead.id, "gone"), (waiting.id, "waiting")):
        refused = await outbox.db.do(Drop(message_id, NOW_MS, b"ann"))
        assert refused == ReissueRefused(message_id, found)
    records = await outbox.db.store.outbox.audit()
    assert records == [AuditRecord(1, NOW_MS, b"ann", HOOK, dead.id, 0)]
