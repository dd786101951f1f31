"""Random outbox operations give the same results on every backend as on the in-memory model.

Messages are enqueued, claimed, extended, settled, released, reaped, reissued and purged, with valid
and invalid credentials. The database is reopened in between. After each batch, the test compares
outcomes, counters, messages, dead letters and audit records.

Two tests drive ``Walk.step``: a seeded walk, which must reach every outcome in EXPECTED, and
Hypothesis, which shrinks a failure.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from contextlib import ExitStack
from typing import Any, Final

import hypothesis.strategies as st
import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from storage.api import Advance, Batch, Entry, Op, Outcome
from storage.api.errors import ClaimNotHeld, ReissueRefused
from storage.api.outbox import (
    SETTLED_BY,
    ClaimNext,
    Credential,
    DeadLetter,
    Drop,
    Enqueue,
    ExpireWaiting,
    Extend,
    Failure,
    Message,
    Purge,
    Readdress,
    Reap,
    Reissue,
    Release,
    RenameQueue,
    Settle,
    State,
    Trim,
)
from tests.storage.harness import BACKENDS, NOW_MS, A, B, Database, message, scratch
from tests.support.cases import nightly_except

pytestmark = pytest.mark.campaign

QUEUES: Final = (b"hook", b"hook", b"hook", b"hoo", b"q" * 255)
KEYS: Final = (b"", b"", b"a", b"k" * 5000)
TIMES_MS: Final = (0, 1, 999, 1000, 5000, 30_000)

Pick = Callable[[Sequence[Any]], Any]
"""A function that chooses one element of a sequence."""


class Walk:
    """Applies the same random steps to one database of each backend.

    singly: submit each operation alone, instead of in batches of one to four operations.
    kinds: the backends, which must include "memory".
    """

    def __init__(self, *, singly: bool, kinds: Sequence[str] = tuple(BACKENDS)) -> None:
        self.singly = singly
        self.loop = asyncio.new_event_loop()
        self.disk = ExitStack()
        path = self.disk.enter_context(scratch())
        self.all = {name: Database(BACKENDS[name](path)) for name in kinds}
        self.now_ms = NOW_MS
        self.batch: list[Op] = []
        self.submitted = 0
        self.messages: list[Message] = []
        self.given: list[Credential] = []
        self.consumer_id = 0
        self.seen: Counter[tuple[str, str]] = Counter()
        for database in self.all.values():
            self.run(database.open(self.now_ms))
            self.consumer_id = self.run(database.acquire()).consumer.id

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return self.loop.run_until_complete(work)

    def stop(self) -> None:
        with self.disk:
            self.disk.callback(self.loop.close)
            for database in self.all.values():
                self.disk.callback(self.run_stop, database)

    def run_stop(self, database: Database) -> None:
        self.run(database.stop())

    # -------------------------------------------------------------------------------- steps

    def step(self, pick: Pick) -> None:
        """Take one random step."""
        steps: list[Callable[[Pick], Any]] = [
            *[self.enqueue] * 4,
            *[self.settle_all] * 3,
            *[self.settle_one] * 3,
            *[self.claim] * 3,
            *[self.wait] * 3,
            *[self.sweep] * 3,
            *[self.reissue] * 3,
            self.advance,
            self.poison,
            self.rename,
            self.reopen,
        ]
        pick(steps)(pick)

    def add(self, op: Op) -> None:
        self.batch.append(op)
        if len(self.batch) > self.submitted % 4:
            self.submit()

    def body(self, pick: Pick) -> Entry:
        return message(
            pick([b"t", b"a/b", b"n" * 600]),
            pick([b"", b"x", bytes(2000)]),
            qos=pick([1, 2]),
            expires_ms=pick([0, 0, 0, *(self.now_ms + ms for ms in (1, 4000, 10**6))]),
            properties=pick([b"", b"\x01\x00"]),
        )._replace(offset=pick([0, 7]))

    def to_enqueue(self, pick: Pick) -> Enqueue:
        return Enqueue(
            pick(QUEUES),
            self.body(pick),
            self.now_ms,
            not_before_ms=pick([0, 0, self.now_ms + 1000]),
            key=pick(KEYS),
            supersede_key=pick(KEYS),
            destination=pick([b"", b"dev"]),
            attempts_max=pick([0, 1, 2, 2]),
        )

    def enqueue(self, pick: Pick) -> None:
        for _ in range(pick([1, 2, 5])):
            self.add(self.to_enqueue(pick))

    def advance(self, pick: Pick) -> None:
        """Enqueue messages and dead letters through an Advance, which is sometimes refused."""
        erase = pick([False, True])
        self.add(
            Advance(
                self.consumer_id,
                pick([A, A, B]),
                settled=pick([(), (), (7,)]),
                enqueue=[self.to_enqueue(pick) for _ in range(pick([0, 1, 3]))],
                dead=[
                    DeadLetter(self.body(pick), Failure.TOO_LARGE, self.now_ms, 3, erase)
                    for _ in range(pick([0, 1, 2]))
                ],
            )
        )

    def claim(self, pick: Pick) -> None:
        until_ms = self.now_ms + pick([1, 1000, 60_000])
        limit, bytes_max = pick([1, 2, 3, 256]), pick([1, 2500, 1 << 20])
        after = pick([*[(0, 0)] * 8, *((one.due_ms, one.id) for one in self.messages[-3:])])
        generation = pick(["", "first", "second"])
        self.add(
            ClaimNext(
                pick(QUEUES),
                self.now_ms,
                until_ms,
                limit,
                bytes_max,
                after,
                generation,
                is_early=pick([False, False, True]),
            )
        )

    def settle_all(self, pick: Pick) -> None:
        """Settle, extend or release each claimed message, sometimes too late or twice."""
        self.now_ms += pick([0, 0, 0, 1, 1000])
        for one in self.messages:
            if one.state is State.CLAIMED:
                for _ in range(pick([1, 1, 2])):
                    self.add(self.fate(pick, one.credential))

    def settle_one(self, pick: Pick) -> None:
        """Use one current or former credential, sometimes with a wrong message id or claim."""
        if not self.given:
            return
        leased = [one.credential for one in self.messages if one.until_ms > self.now_ms]
        credential = pick([*leased * 3, *self.given[-5:], pick(self.given)])
        message_id = pick([credential.message_id] * 6 + [0, 1, 999])
        claim = pick([credential.claim] * 6 + [0, 1])
        self.add(self.fate(pick, Credential(message_id, claim)))

    def fate(self, pick: Pick, leased: Credential) -> Op:
        now_ms = self.now_ms
        later_ms = now_ms + pick([-1, *TIMES_MS])
        fates: list[Op] = [
            *[Settle(leased, now_ms)] * 3,
            *[Settle(leased, now_ms, pick(list(SETTLED_BY)), later_ms, b"never" * 100)] * 5,
            Settle(leased, now_ms, pick(list(SETTLED_BY)), later_ms, is_counted=False),
            Extend(leased, now_ms, later_ms),
            Release(leased, now_ms),
        ]
        chosen: Op = pick(fates)
        return chosen

    def sweep(self, pick: Pick) -> None:
        past_ms = [0, 0, 0, self.now_ms - 5000, self.now_ms, self.now_ms + 1]
        done_ms, dead_ms, audit_ms = pick(past_ms), pick(past_ms), pick(past_ms)
        limit = pick([1, 2, 1000])
        queue = pick([b"", b"", b"never", *QUEUES])
        ops: list[Op] = [
            *[Reap(self.now_ms, limit, pick([False, False, True]), pick([None, *QUEUES]))] * 2,
            ExpireWaiting(self.now_ms, limit),
            *[Purge(done_ms, dead_ms, limit, queue, audit_ms)] * 2,
            Trim(pick([0, 1, 3]), pick([0, 20, 999]), pick([1, 5]), pick([20, 999]), limit),
        ]
        self.add(pick(ops))

    def rename(self, pick: Pick) -> None:
        receivers = [b"other", *(one.destination for one in self.messages)]
        queues = RenameQueue(pick([b"never", *QUEUES]), pick(QUEUES))
        self.add(pick([queues, Readdress(pick(receivers), pick(receivers))]))

    def reissue(self, pick: Pick) -> None:
        dead = [one.id for one in self.messages if one.state is State.DEAD]
        ended = [one.id for one in self.messages if one.ended_ms]
        message_id = pick([*dead * 3, *ended, 1, 999])
        fresh = Reissue(message_id, self.now_ms, b"ann", replaces_older=pick([False, True]))
        self.add(pick([fresh] * 5 + [Drop(message_id, self.now_ms, b"bob")]))

    def wait(self, pick: Pick) -> None:
        """Move the time, sometimes backwards, as if the clock was set back during a restart."""
        self.now_ms += pick([*TIMES_MS, -1000])

    def poison(self, _: Pick) -> None:
        """Submit the open batch with an invalid operation added. Nothing may be applied."""
        for database in self.all.values():
            bad = Batch([], [*self.batch, object()], self.now_ms)  # type: ignore[list-item]
            with pytest.raises(Exception, match=r".*"):
                self.run(database.commit(bad))
        self.compare()

    def reopen(self, _: Pick) -> None:
        """Reopen all stores, and discard the open batch. Claims must survive."""
        self.batch = []
        for database in self.all.values():
            self.run(database.reopen(self.now_ms))
            self.run(database.acquire())
        self.compare()

    # ------------------------------------------------------------------------ comparing

    def submit(self) -> None:
        """Commit the batch to every store, and compare the outcomes."""
        ops, self.batch = self.batch, []
        self.submitted += 1
        told = {name: self.run(self.write(db, ops)) for name, db in self.all.items()}
        assert all(outcomes == told["memory"] for outcomes in told.values()), told
        for op, outcome in zip(ops, told["memory"], strict=True):
            self.seen[kind(op, outcome)] += 1
        self.compare()

    async def write(self, database: Database, ops: list[Op]) -> list[Outcome]:
        if not self.singly:
            return await database.write(*ops, stored_ms=self.now_ms)
        outcomes: list[Outcome] = []
        for op in ops:
            outcomes += await database.write(op, stored_ms=self.now_ms)
        return outcomes

    def compare(self) -> None:
        states = {name: self.run(state(database)) for name, database in self.all.items()}
        for name, one in states.items():
            assert one == states["memory"], name
            assert self.run(self.all[name].store.check()) == [], name
        self.messages = states["memory"][1]
        for shown in self.messages:
            if shown.claim and shown.credential not in self.given:
                self.given.append(shown.credential)


async def state(database: Database) -> tuple[Any, list[Message], Any, Any, Any, int]:
    """Everything that can be read."""
    outbox = database.store.outbox
    queues = await outbox.backlog()
    counts = [(one, await outbox.waiting(one.queue)) for one in queues]
    counts += [await outbox.waiting_messages(one.queue) for one in queues]
    counts += [sorted(await outbox.undelivered(one.queue)) for one in queues]
    shown = await database.messages()
    dead = [await dead_letters(database, one.queue) for one in queues]
    cursor = (await database.snapshot()).consumer.cursor
    return counts, shown, dead, await outbox.audit(), cursor, await outbox.first_expiry_ms()


async def dead_letters(database: Database, queue: bytes) -> list[Message]:
    """Read all dead letters of a queue, in pages of two."""
    found: list[Message] = []
    after = (0, 0)
    while page := await database.store.outbox.dead_letters(queue, after, 2):
        found += page
        after = page[-1].ended_ms, page[-1].id
    return found


# ------------------------------------------------------------------ coverage of outcomes


def kind(op: Op, outcome: Outcome) -> tuple[str, str]:
    """Classify an operation and its outcome. A tuple becomes one digit per field: 1 if truthy."""
    if isinstance(outcome, ClaimNotHeld | ReissueRefused):
        return type(op).__name__, outcome.found
    if isinstance(op, Settle) and isinstance(outcome, State):
        return type(op).__name__, f"{op.failure.name} {outcome.name}"
    if isinstance(outcome, tuple):
        return type(op).__name__, "".join("01"[bool(value)] for value in outcome)
    return type(op).__name__, type(outcome).__name__


ENDED: Final = ("done", "dead", "superseded", "expired")
EXPECTED: Final = {
    *(("Settle", f) for f in ("waiting", "claimed", "lapsed", "gone", *ENDED)),
    *(("Settle", f) for f in ("NONE DONE", "THROTTLED WAITING", "THROTTLED DEAD", "REJECTED DEAD")),
    *(("Extend", f) for f in ("NoneType", "lapsed", "waiting")),
    *(("Release", f) for f in ("NoneType", "lapsed", "waiting")),
    *(("Advance", f) for f in ("NoneType", "Fenced")),
    *(("ClaimNext", f) for f in ("0000", "1000", "1001", "1100")),
    *(("Enqueue", f) for f in ("110", "111", "100")),
    *(("Reap", f) for f in ("000", "100")),
    *(("ExpireWaiting", f) for f in ("00", "10", "11")),
    *(("Purge", f) for f in ("000", "100", "010")),
    *(("Trim", f) for f in ("00", "10", "11")),
    ("Drop", "NoneType"),
    *(("Reissue", f) for f in ("11", "live", "erased", "reissued", "done", "gone")),
    ("Settle", "EXPIRED EXPIRED"),
}


# -------------------------------------------------------------------------------- drivers


def outcomes_of(walk: Walk, seed: str, steps: int) -> set[tuple[str, str]]:
    choose = random.Random(seed).choice  # noqa: S311 - not for secrets
    try:
        for _ in range(steps):
            walk.step(choose)
    finally:
        walk.stop()
    return set(walk.seen)


@pytest.mark.timeout(7200)
@pytest.mark.parametrize(
    "singly", nightly_except([False], [False, True]), ids=["in batches", "singly"]
)
def test_backends_do_what_the_model_does(*, singly: bool, long: bool) -> None:
    """The model alone is fast. Without ``--long``, it picks the walks that reach a new outcome."""
    seed = random.SystemRandom().randrange(1 << 32) if long else 0
    print(f"seed {seed}")  # noqa: T201 - shown when it fails, and put there to replay it
    missing, steps = set(EXPECTED), 300 if long else 100
    for number in range(100):
        if not (long or missing):
            break
        name = f"{seed} {number}"
        if long or missing & outcomes_of(Walk(singly=singly, kinds=["memory"]), name, steps):
            missing -= outcomes_of(Walk(singly=singly), name, steps)
    assert not missing


class Machine(RuleBasedStateMachine):
    """The same steps, chosen by Hypothesis."""

    def __init__(self) -> None:
        super().__init__()
        self.walk = Walk(singly=False)

    @rule(data=st.data())
    def step(self, data: st.DataObject) -> None:
        self.walk.step(lambda options: data.draw(st.sampled_from(list(options))))

    def teardown(self) -> None:
        self.walk.stop()


@pytest.mark.nightly
@pytest.mark.timeout(7200)
def test_hypothesis_finds_no_difference(*, long: bool) -> None:
    run_state_machine_as_test(
        Machine,
        settings=settings(
            max_examples=2000 if long else 20,
            stateful_step_count=80 if long else 30,
            deadline=None,
            derandomize=not long,
            database=None,
            print_blob=True,
            suppress_health_check=list(HealthCheck),
        ),
    )
