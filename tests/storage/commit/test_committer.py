"""The committer: batching, the order of callbacks, retries, back pressure and closing.

A participant joins a batch, and is asked for its operations (``collect``) when the batch closes.

A ``Saver`` submits one operation to each batch that it joins. ``Poison`` is an invalid operation,
which stands for a bug.
"""

import asyncio
import logging
from collections.abc import Callable

import pytest

from storage.api import Acquired, Advance, Entry, Outcome, StoreWill, Will
from storage.api.errors import Fenced, StoreError, StoreFull, StoreUnavailable
from storage.commit.committer import ENTRY_OVERHEAD_BYTES, RECENT_BYTES_MAX, Committer
from storage.commit.policy import BRIEF_S, Wait
from storage.commit.recent import RANGE_ENTRIES_MAX
from tests.storage.commit.harness import A, Poison, Saver, acquire, committer, retain, store
from tests.storage.faults import FaultyStore
from tests.support.clock import ManualClock

__all__ = ["committer", "store"]


async def committed(committer: Committer) -> None:
    """Wait until the batch that is open now is committed."""
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    committer.after(lambda: done.set_result(None))
    committer.submit(retain(b"committed"), lambda _: None)
    await done


# ------------------------------------------------------------------------------- batches


@pytest.mark.parametrize(
    ("clients", "turn_ms", "shares_commit"), [(10, 0, True), (1, 0, False), (10, 50, False)]
)
async def test_a_batch_waits_for_more_writes_only_with_many_clients_and_only_briefly(
    store, committer, clients, turn_ms, shares_commit
):
    await asyncio.gather(*(committer.begin(acquire(b"%d" % n)) for n in range(clients)))
    for _ in range(5):
        committer.append(b"t", b"x", 1)
        await asyncio.sleep(0)
        committer.clock.advance(ms=turn_ms)
    await committer.drain()
    assert (len(store.batches[1].entries) == 5) == shares_commit
    assert committer.head == 5


async def test_a_steady_stream_of_messages_does_not_postpone_the_commit_for_ever(committer):
    await asyncio.gather(*(committer.begin(acquire(b"%d" % n)) for n in range(10)))
    for _ in range(30):
        committer.append(b"t", b"x", 1)
        await asyncio.sleep(0)
    assert committer.head > 0


async def test_writes_in_one_loop_iteration_share_one_commit(
    store: FaultyStore, committer: Committer
) -> None:
    entries = [committer.append(b"t", b"%d" % n, 1) for n in range(5)]
    outcomes: list[Outcome] = []
    committer.submit(acquire(), outcomes.append)
    await committer.drain()
    assert len(store.batches) == 1
    assert store.batches[0].entries == entries
    assert [e.offset for e in entries] == [1, 2, 3, 4, 5]
    assert isinstance(outcomes[0], Acquired)
    assert (committer.head, committer.last) == (5, 5)


async def test_writes_during_a_commit_share_the_next_batch_in_order(
    store: FaultyStore, committer: Committer
) -> None:
    gate = store.hang_submit()
    order: list[str] = []
    committer.append(b"t", b"1", 1)
    committer.submit(retain(), lambda _: order.append("first"))
    await gate.reached.wait()
    for n in range(3):
        committer.append(b"t", b"", 1)
        committer.submit(retain(), lambda _, n=n: order.append(f"second {n}"))  # type: ignore[misc]
        await asyncio.sleep(0)
    assert committer.head == 0
    assert len(store.batches) == 1
    gate.release()
    await committer.drain()
    assert order == ["first", "second 0", "second 1", "second 2"]
    assert [len(batch.entries) for batch in store.batches] == [1, 3]
    assert committer.head == committer.last == 4


async def test_after_runs_when_the_batch_is_committed_and_not_before(
    store: FaultyStore, committer: Committer
) -> None:
    gate = store.hang_submit()
    ran = asyncio.Event()
    committer.append(b"t", b"", 1)
    batch = committer.open_batch
    committer.after(ran.set)
    await gate.reached.wait()
    assert batch is not committer.open_batch
    assert not ran.is_set()
    gate.release()
    await ran.wait()
    assert committer.head == 1


async def test_operation_callbacks_run_before_batch_callbacks(committer: Committer) -> None:
    """An acknowledgement must not be sent if the write that it confirms was refused."""
    order: list[object] = []
    committer.after(lambda: order.append("after"))
    committer.submit(Advance(99, A), order.append)
    await committer.drain()
    assert order == [Fenced(99), "after"]


async def test_a_refused_operation_fails_alone(committer: Committer) -> None:
    outcomes: list[Outcome] = []
    committer.submit(Advance(99, A), outcomes.append)
    committer.submit(acquire(), outcomes.append)
    await committer.drain()
    assert outcomes[0] == Fenced(99)
    assert isinstance(outcomes[1], Acquired)
    with pytest.raises(Fenced):
        await committer.apply(Advance(99, A))


async def test_a_failing_callback_does_not_stop_other_callbacks(
    committer: Committer, caplog: pytest.LogCaptureFixture
) -> None:
    def bug(_: object = None) -> None:
        raise RuntimeError("bug")

    outcomes: list[Outcome] = []
    committer.submit(retain(), bug)
    committer.after(bug)
    committer.submit(retain(), outcomes.append)
    await committer.drain()
    assert outcomes == [None]
    assert caplog.text.count("a callback after a commit failed") == 2


# --------------------------------------------------------------------------- participants


async def test_a_participant_is_collected_once_for_each_batch_it_joined(
    committer: Committer, store: FaultyStore
) -> None:
    saver = Saver(committer)
    for _ in range(3):
        committer.join(saver)
    await committer.drain()
    assert saver.collected == 1
    assert len(saver.saved) == 1
    committer.join(saver)
    await committer.drain()
    assert saver.collected == 2
    assert len(store.batches) == 2


async def test_a_participant_is_collected_at_the_last_moment(
    committer: Committer, store: FaultyStore
) -> None:
    gate = store.hang_submit()
    committer.append(b"t", b"", 1)
    await gate.reached.wait()
    saver = Saver(committer)
    committer.join(saver)
    for _ in range(5):
        await asyncio.sleep(0)
    assert saver.collected == 0, "the store is busy: more may come"
    gate.release()
    await committer.drain()
    assert saver.collected == 1


async def test_a_message_appended_during_collect_joins_the_same_batch(
    committer: Committer, store: FaultyStore
) -> None:
    saver = Saver(committer)
    saver.during = lambda: (committer.append(b"t", b"", 1), None)[1]
    committer.join(saver)
    await committer.drain()
    assert len(store.batches) == 1
    assert len(store.batches[0].entries) == 1


async def test_a_delayed_write_is_committed_alone_with_a_message_or_by_drain(
    committer: Committer, store: FaultyStore
) -> None:
    outcomes: list[Outcome] = []
    committed = asyncio.Event()
    committer.submit(acquire(), lambda _: committed.set(), wait=Wait.BRIEFLY)
    await committed.wait()
    assert len(store.batches) == 1, "by itself"
    committer.submit(acquire(), outcomes.append, wait=Wait.BRIEFLY)
    committer.append(b"t", b"", 1)
    await committer.drain()
    assert (len(store.batches), len(outcomes)) == (2, 1), "with a message"
    committer.submit(acquire(), outcomes.append, wait=Wait.BRIEFLY)
    await committer.drain()
    assert (len(store.batches), len(outcomes)) == (3, 2), "at the end"


async def test_a_participant_may_join_while_a_batch_is_collected(committer: Committer) -> None:
    first, second = Saver(committer), Saver(committer)
    first.during = lambda: committer.join(second, Wait.BRIEFLY)
    committer.join(first)
    await committer.drain()
    assert (first.collected, second.collected) == (1, 1)


async def test_a_participant_that_fails_does_not_stop_the_others(
    committer: Committer, caplog: pytest.LogCaptureFixture
) -> None:
    def bug() -> None:
        raise RuntimeError("bug")

    broken, sound = Saver(committer), Saver(committer)
    broken.during = bug
    committer.join(broken)
    committer.join(sound)
    committer.append(b"t", b"", 1)
    await committer.drain()
    assert sound.saved == [None]
    assert committer.head == 1
    assert "bug" in caplog.text


async def test_a_delayed_participant_joins_the_next_batch(
    store: FaultyStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("storage.commit.policy.BRIEF_S", 3600)  # the delay is a real timer
    committer = Committer(store, ManualClock(), head=0, bytes_max=10_000)
    saver = Saver(committer)
    committer.join(saver, Wait.BRIEFLY)
    for _ in range(3):
        await asyncio.sleep(0)
    assert store.batches == []
    committer.append(b"t", b"", 1)
    await committed(committer)
    committer.close()
    assert len(store.batches) == 1
    assert saver.collected == 1


async def test_a_delayed_participant_is_committed_alone_after_its_delay(
    committer: Committer, store: FaultyStore
) -> None:
    loop = asyncio.get_running_loop()
    saved: asyncio.Future[Outcome] = loop.create_future()
    saver = Saver(committer)
    saver.saved = _NotifyingList(saved)
    began = loop.time()
    committer.join(saver, Wait.BRIEFLY)
    await saved
    assert loop.time() - began >= BRIEF_S * 0.9
    assert len(store.batches) == 1


async def test_a_delay_that_ends_during_a_commit_still_leads_to_a_commit(
    committer: Committer, store: FaultyStore
) -> None:
    gate = store.hang_submit()
    committer.append(b"t", b"", 1)
    await gate.reached.wait()
    saver = Saver(committer)
    saved: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
    saver.saved = _NotifyingList(saved)
    committer.join(saver, Wait.BRIEFLY)
    await asyncio.sleep(BRIEF_S * 2)  # the timer fires while the store is busy
    gate.release()
    await saved


class _NotifyingList(list[Outcome]):
    """A list that resolves a future with the appended outcome."""

    def __init__(self, future: asyncio.Future[Outcome]) -> None:
        super().__init__()
        self.future = future

    def append(self, outcome: Outcome) -> None:
        super().append(outcome)
        self.future.set_result(outcome)


async def test_a_batch_with_nothing_in_it_costs_no_commit(
    committer: Committer, store: FaultyStore
) -> None:
    ran: list[int] = []
    committer.after(lambda: ran.append(1))
    await committer.drain()
    assert ran == [1]
    assert store.batches == []


# ------------------------------------------------------------------------------ failures


async def test_a_failed_batch_is_retried_unchanged(
    committer: Committer, store: FaultyStore
) -> None:
    store.fail_submit(StoreFull("no space"), times=2)
    entry = committer.append(b"t", b"", 1)
    later: list[Entry] = []
    outcomes: list[Outcome] = []
    committer.submit(retain(), outcomes.append)
    health: list[StoreError | None] = []

    def on_health(error: StoreError | None) -> None:
        health.append(error)
        if error is not None:
            later.append(committer.append(b"t", b"later", 1))

    committer.on_health = on_health
    await committer.drain()
    assert outcomes == [None]
    assert health == [StoreFull("no space"), None]
    assert [batch.entries for batch in store.batches] == [[entry]] * 3 + [later]
    assert later[0].offset == entry.offset + 1
    assert committer.failing_since is None


async def test_a_store_failure_and_its_recovery_are_each_logged_once(
    committer: Committer, store: FaultyStore, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    for _ in range(2):
        store.fail_submit(StoreFull("no space"), times=3)
        committer.append(b"t", b"", 1)
        await committer.drain()
    text = [record.getMessage() for record in caplog.records if "store" in record.name]
    assert len(text) == 4
    assert "cannot write (no space)" in text[0]
    assert "writes again" in text[1]


async def test_an_abandoned_batch_does_not_count_as_recovery_of_the_store(
    committer: Committer, store: FaultyStore, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    store.fill()
    health: list[StoreError | None] = []
    committer.on_health = health.append
    for _ in range(3):
        with pytest.raises(StoreFull):
            await committer.apply(acquire())
        await committer.drain()
    store.heal()
    assert isinstance(await committer.apply(acquire()), Acquired)
    text = [record.getMessage() for record in caplog.records if "store" in record.name]
    assert len(text) == 2
    assert "cannot write (no space)" in text[0]
    assert "writes again" in text[1]
    assert health == [StoreFull("no space"), None]


async def test_apply_fails_at_once_on_a_store_error_and_is_not_retried(
    committer: Committer, store: FaultyStore
) -> None:
    store.fail_submit(StoreUnavailable("I/O error"))
    committer.append(b"t", b"", 1)
    with pytest.raises(StoreUnavailable, match="I/O error"):
        await committer.apply(acquire())
    await committer.drain()
    assert len(store.applied) == 1
    assert store.applied[0].ops == []
    assert await store.snapshot(b"dev") is None


async def test_apply_also_fails_when_queued_behind_a_failing_batch(
    committer: Committer, store: FaultyStore
) -> None:
    gate = store.hang_submit()
    committer.append(b"t", b"", 1)
    await gate.reached.wait()
    behind = asyncio.ensure_future(committer.apply(acquire()))
    patient: list[Outcome] = []
    committer.submit(retain(), patient.append)
    await asyncio.sleep(0)
    gate.release(StoreUnavailable("I/O error"))
    with pytest.raises(StoreUnavailable):
        await behind
    await committer.drain()
    assert patient == [None]
    assert await store.snapshot(b"dev") is None


async def test_apply_waits_for_at_most_one_attempt_while_the_store_fails(
    committer: Committer, store: FaultyStore
) -> None:
    store.fail_submit(StoreUnavailable("I/O error"), times=3)
    committer.append(b"t", b"", 1)
    with pytest.raises(StoreUnavailable):
        await committer.apply(acquire())
    with pytest.raises(StoreUnavailable):
        await committer.apply(acquire())
    assert committer.failing_since is not None
    await committer.drain()
    assert isinstance(await committer.apply(acquire()), Acquired)


async def test_a_participant_gets_its_outcome_when_the_retry_succeeds(
    committer: Committer, store: FaultyStore
) -> None:
    store.fail_submit(StoreUnavailable("I/O error"), times=2)
    saver = Saver(committer)
    committer.join(saver)
    await committer.drain()
    assert saver.collected == 1, "the batch is kept, not collected again"
    assert saver.saved == [None]


async def test_an_operation_that_raises_unexpectedly_fails_alone(
    committer: Committer, store: FaultyStore, caplog: pytest.LogCaptureFixture
) -> None:
    outcomes: list[Outcome] = []
    ran: list[int] = []
    entries = [committer.append(b"t", b"", 1) for _ in range(3)]
    committer.submit(retain(b"a"), outcomes.append)
    committer.submit(Poison(), outcomes.append)  # type: ignore[arg-type]
    committer.submit(retain(b"b"), outcomes.append)
    committer.after(lambda: ran.append(committer.head))
    await committer.drain()
    assert (outcomes[0], outcomes[2]) == (None, None)
    assert isinstance(outcomes[1], TypeError)
    assert ran == [3]
    assert [e.offset for e in entries] == [1, 2, 3]
    assert (await store.log()).head == committer.head == 3
    assert [m.topic for m in await store.retained()] == [b"a", b"b"]
    assert committer.failing_since is None
    assert "unexpected" in caplog.text


async def test_a_split_batch_is_retried_after_a_full_disk(
    committer: Committer, store: FaultyStore
) -> None:
    outcomes: list[Outcome] = []
    committer.append(b"t", b"", 1)
    committer.submit(Poison(), outcomes.append)  # type: ignore[arg-type]
    committer.submit(retain(b"b"), outcomes.append)
    store.fail_submit(StoreFull("no space"), nth=2)  # the part with the messages
    later = committer.append(b"t", b"", 1)
    await committer.drain()
    assert isinstance(outcomes[0], TypeError)
    assert outcomes[1] is None
    assert committer.head == later.offset


async def test_apply_in_a_split_batch_fails_on_a_full_disk(
    committer: Committer, store: FaultyStore
) -> None:
    committer.append(b"t", b"", 1)
    committer.submit(Poison(), lambda _: None)  # type: ignore[arg-type]
    answer = asyncio.ensure_future(committer.apply(acquire()))
    await asyncio.sleep(0)
    store.fail_submit(StoreFull("no space"), nth=2)  # the part with the messages
    with pytest.raises(StoreFull):
        await answer
    assert committer.full
    assert committer.failing_since is not None
    await committer.drain()
    assert await store.snapshot(b"dev") is None


async def test_next_commit_resolves_after_a_split_batch(
    committer: Committer,
) -> None:
    entry = committer.append(b"t", b"", 1)
    committer.submit(Poison(), lambda _: None)  # type: ignore[arg-type]
    await asyncio.wait_for(committer.next_commit(), 30)
    assert committer.head == entry.offset


# -------------------------------------------------------------------------- back pressure


async def test_publishers_wait_above_the_byte_limit_and_are_woken_when_there_is_capacity(
    committer: Committer, store: FaultyStore
) -> None:
    gate = store.hang_submit()
    committer.append(b"t", bytes(6000), 1)
    await gate.reached.wait()
    assert not committer.must_wait()
    committer.append(b"t", bytes(6000), 1)
    assert committer.must_wait()
    room = asyncio.Event()
    committer.when_has_capacity(room.set)
    await asyncio.sleep(0)
    assert not room.is_set()
    gate.release()
    await room.wait()
    assert not committer.is_crowded
    assert not committer.must_wait()


async def test_back_pressure_lasts_until_half_of_the_limit_is_free(
    committer: Committer, store: FaultyStore
) -> None:
    first = store.hang_submit()
    committer.append(b"t", bytes(4000), 1)
    await first.reached.wait()
    second = store.hang_submit()
    committer.append(b"t", bytes(7000), 1)
    assert committer.must_wait()
    room = asyncio.Event()
    committer.when_has_capacity(room.set)
    first.release()
    await second.reached.wait()
    assert not room.is_set(), "7,000 of 10,000 bytes are still there"
    second.release()
    await room.wait()


@pytest.mark.parametrize(
    "feed",
    [
        lambda c: c.append(b"t" * 3000, b"", 1),
        lambda c: c.append(b"t", b"", 1, 0, b"", 0, bytes(3000)),
        lambda c: c.submit(retain(b"r", bytes(3000)), lambda _: None),
        lambda c: c.submit(
            StoreWill(Will(b"c", A, b"", Entry(0, b"t", bytes(3000), 1))), lambda _: None
        ),
    ],
    ids=["topics", "properties", "retained messages", "wills"],
)
async def test_topics_properties_retained_messages_and_wills_count_towards_back_pressure(
    committer: Committer, store: FaultyStore, feed: Callable[[Committer], object]
) -> None:
    gate = store.hang_submit()
    committer.append(b"t", b"", 1)
    await gate.reached.wait()
    for _ in range(3):
        feed(committer)
    assert not committer.must_wait()
    feed(committer)
    assert committer.must_wait()
    gate.release()
    await committer.drain()
    assert not committer.must_wait()
    assert committer._bytes == 0


async def test_back_pressure_is_released_after_a_failed_batch_is_retried(
    committer: Committer, store: FaultyStore
) -> None:
    store.fail_submit(StoreFull("no space"), times=2)
    committer.append(b"t", bytes(6000), 1)
    committer.submit(retain(b"r", bytes(6000)), lambda _: None, retry=False)
    assert committer.must_wait()
    await committer.drain()
    assert not committer.must_wait()
    assert committer._bytes == 0


# ------------------------------------------------------------------------ recent messages


async def test_since_returns_everything_after_an_offset_committed_or_not(
    committer: Committer, store: FaultyStore
) -> None:
    entries = [committer.append(b"t", b"%d" % n, 1) for n in range(3)]
    await committed(committer)
    gate = store.hang_submit()
    entries += [committer.append(b"t", b"%d" % n, 1) for n in range(3, 5)]
    await gate.reached.wait()
    entries += [committer.append(b"t", b"%d" % n, 1) for n in range(5, 7)]
    for offset in range(8):
        assert list(committer.since(offset, bool) or ()) == entries[offset:]
    assert committer.since(100, bool) == ()
    gate.release()


async def test_since_returns_the_messages_of_the_requested_topics_in_order(
    store: FaultyStore,
) -> None:
    committer = Committer(store, ManualClock(), head=0)
    topics = (b"a", b"b", b"c")
    entries: list[Entry] = []

    def append(count: int) -> None:
        for _ in range(count):
            entries.append(committer.append(topics[len(entries) % 3], b"", 1))

    append(RANGE_ENTRIES_MAX - 4)
    await committed(committer)
    append(7)
    await committed(committer)
    gate = store.hang_submit()
    append(25)
    await gate.reached.wait()
    append(4)
    first = len(entries) - 36  # where the second range begins
    for wanted in ((b"b",), (b"c", b"a"), (b"d",), topics, None):
        accepted = topics[1:] if wanted is None else wanted
        for offset in (0, 1, 2, *range(first - 5, len(entries) + 1)):
            found = committer.since(offset, accepted.__contains__, wanted, ranges_max=2)
            assert found is not None
            assert list(found) == [e for e in entries[offset:] if e.topic in accepted]

    def is_near(offset: int, most: int) -> bool:
        return committer.since(offset, bool, ranges_max=most) is not None

    assert not is_near(first - 1, 1)
    assert is_near(first, 1)
    assert not is_near(committer.head - 1, 0)
    assert is_near(committer.head, 0), "what is not committed is in memory alone"
    gate.release()
    committer.close()


async def test_since_returns_none_for_messages_that_are_not_cached(store: FaultyStore) -> None:
    committer = Committer(store, ManualClock(), head=0)
    block = bytes(RECENT_BYTES_MAX // 4 - ENTRY_OVERHEAD_BYTES)
    for _ in range(8):
        committer.append(b"t", block, 1)
        await committed(committer)
    assert committer.since(0, bool) is None
    tail = committer.since(7, bool)
    assert tail is not None
    assert [entry.offset for entry in tail] == [8]
    assert committer._recent.size <= RECENT_BYTES_MAX
    restarted = Committer(store, ManualClock(), head=8)
    assert restarted.since(7, bool) is None
    assert restarted.since(8, bool) == ()
    committer.close()


# ------------------------------------------------------------------- draining and closing


async def test_drain_waits_for_delayed_writes_and_for_retries(
    committer: Committer, store: FaultyStore
) -> None:
    store.fail_submit(StoreFull("no space"), times=2)
    saver = Saver(committer)
    committer.join(saver, Wait.BRIEFLY)
    await committer.drain()
    assert saver.saved == [None]
    await committer.drain()


async def test_drain_waits_for_writes_submitted_by_callbacks(
    committer: Committer, store: FaultyStore
) -> None:
    outcomes: list[Outcome] = []
    committer.submit(retain(b"a"), lambda _: committer.submit(retain(b"b"), outcomes.append))
    await committer.drain()
    assert outcomes == [None]
    assert len(store.applied) == 2


async def test_drain_waits_for_a_split_batch(committer: Committer) -> None:
    outcomes: list[Outcome] = []
    committer.submit(Poison(), outcomes.append)  # type: ignore[arg-type]
    committer.submit(retain(), outcomes.append)
    committer.submit(retain(), outcomes.append)
    await committer.drain()
    assert len(outcomes) == 3


async def test_drain_returns_when_nothing_is_pending(
    committer: Committer, store: FaultyStore
) -> None:
    draining = asyncio.ensure_future(committer.drain())
    await asyncio.sleep(0)
    assert draining.done()
    await draining
    assert store.batches == []


async def test_closing_fails_queued_writes_and_lets_the_running_commit_finish(
    committer: Committer, store: FaultyStore
) -> None:
    gate = store.hang_submit()
    flying = asyncio.ensure_future(committer.apply(acquire(b"a")))
    await gate.reached.wait()
    behind = asyncio.ensure_future(committer.apply(acquire(b"b")))
    await asyncio.sleep(0)
    committer.close()
    with pytest.raises(StoreUnavailable):
        await committer.apply(acquire(b"c"))
    with pytest.raises(StoreUnavailable):
        await behind
    gate.release()
    await flying


async def test_closing_while_the_store_fails_leaves_nobody_waiting(
    committer: Committer, store: FaultyStore
) -> None:
    store.fail_submit(StoreFull("no space"), times=1000)
    failing = asyncio.Event()
    committer.on_health = lambda _: failing.set()
    committer.append(b"t", b"", 1)
    await failing.wait()
    waiting = asyncio.ensure_future(committer.apply(acquire()))
    await asyncio.sleep(0)
    committer.close()
    with pytest.raises(StoreUnavailable):
        await waiting


@pytest.mark.parametrize("retry", [False, True])
async def test_apply_fails_after_close(committer: Committer, *, retry: bool) -> None:
    committer.close()
    with pytest.raises(StoreUnavailable, match="closed"):
        await asyncio.wait_for(committer.apply(retain(), retry=retry), 30)
