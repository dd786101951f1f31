"""Random histories: every backend does what the model in memory does, step by step.

A rule-based machine submits the same batches to each store and compares outcomes, snapshots,
reads, filters, wills and the ends of the log. What may differ is said here, once: db_id and
generation are random; a backend may prune less than the model would (its blocks are larger and
its retention index may lag), so after a Prune the model follows the backends to their floor.

The seed is printed when the machine fails (``--hypothesis-seed=N`` replays it). ``--long`` runs
for minutes and begins with another seed each time.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, Final

import hypothesis.strategies as st
import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

from storage.api import (
    GROUP,
    OWN_COPY,
    RECEIVED,
    SENT,
    UNCHANGED,
    UNCLAIMED,
    UNRECORDED,
    Acquire,
    Acquired,
    Advance,
    AdvanceMany,
    Assign,
    Batch,
    Bind,
    Cause,
    Claim,
    Consumer,
    DelayWill,
    Delivery,
    Detach,
    Discard,
    DropWill,
    Entry,
    Erase,
    Expire,
    Expired,
    LogState,
    MoveCursors,
    Op,
    Outcome,
    Prune,
    Retain,
    RetainedDue,
    Snapshot,
    StoreWill,
    Subscribe,
    Subscription,
    Unsubscribe,
    Will,
)
from storage.api.expiry import NEVER_S, ChangeExpiry
from tests.storage.harness import (
    BACKENDS,
    ENCRYPTED,
    NOW_MS,
    SMALL,
    Database,
    Memory,
    counts,
    in_order,
    matching,
    message,
    scratch,
)
from tests.storage.model.memory import _needing, _start

pytestmark = pytest.mark.campaign

OTHERS: Final = {name: make for name, make in BACKENDS.items() if name != "memory"} | {
    name: ENCRYPTED[name] for name in ("lmdb, sealed", "sqlite, sealed")
}

LONG: Final = b"n" * 600
TEAM: Final = GROUP + b"team/a/#"
CLIENTS: Final = (b"one", b"two", TEAM, b"One", LONG, LONG + b"x")
USERS: Final = (b"", b"ann", UNCLAIMED)
TOPICS: Final = (b"a", b"a/b", b"a/c", b"b", b"b/c/d", b"$x/a", LONG, LONG + b"x", b"\xc3\xa4")
FILTERS: Final = (
    *TOPICS,
    b"#",
    b"+",
    b"a/#",
    b"+/b",
    b"b/+/d",
    b"$x/#",
    b"nobody/+",
    b"$share/team/a/#",
)
WHY: Final = Cause("forgotten", 0, "by the test", NOW_MS)
INCARNATIONS: Final = tuple(bytes([n]) * 16 for n in range(1, 9))

entries = st.builds(
    message,
    st.sampled_from(TOPICS),
    st.sampled_from([b"", b"x", b"\x00\xff", bytes(2000)]),
    qos=st.sampled_from([0, 1, 2]),
    flags=st.sampled_from([0, 0x04]),
    origin=st.sampled_from([b"", *CLIENTS]),
    expires_ms=st.sampled_from([0, NOW_MS]),
    properties=st.sampled_from([b"", b"\x01\x00"]),
)
subscriptions = st.builds(
    Subscription,
    st.sampled_from(FILTERS),
    st.integers(0, 2),
    st.integers(0, 12),
    st.sampled_from([0, 0x2C]),
    st.sampled_from([0, 1, 268_435_455]),
    st.none()
    | st.builds(RetainedDue, st.integers(0, 12), st.just(9), st.sampled_from([b"", b"a"])),
    st.sampled_from([0, 0, 0, NOW_MS]),
    st.sampled_from([None, 3]),
    st.sampled_from([None, 2]),
    st.sampled_from([0, 0, 5]),
).map(lambda sub: starting_at(sub, sub.from_offset))
packet_ids = st.sampled_from([1, 2, 3, 255, 256, 65_535])


def starting_at(sub, from_offset):
    """The broker only raises ``from_offset``, so ``subscribed_at`` is never above it."""
    subscribed_at = sub.subscribed_at and min(sub.subscribed_at, from_offset)
    return sub._replace(from_offset=from_offset, subscribed_at=subscribed_at)


class Machine(RuleBasedStateMachine):
    """Each rule adds an operation to the open batch, or submits it."""

    def __init__(self) -> None:
        super().__init__()
        self.loop = asyncio.new_event_loop()
        self.disk = ExitStack()
        path = self.disk.enter_context(scratch())
        self.model = Database(Memory(path))
        self.others = {name: Database(make(path)) for name, make in OTHERS.items()}
        self.now_ms = NOW_MS
        self.appended = 0
        self.batch = Batch()
        self.known: dict[bytes, Snapshot] = {}
        self.packet_id = 0
        self.submitted = 0
        self.retained: list[Entry] = []

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return self.loop.run_until_complete(work)

    def in_others(self, work: Callable[[Database], Awaitable[Any]]) -> dict[str, Any]:
        """The result of each backend. They work at the same time, so their threads' delays do not
        add up."""

        async def together() -> list[Any]:
            return await asyncio.gather(*map(work, self.others.values()), return_exceptions=True)

        results = self.run(together())
        for result in results:
            if isinstance(result, BaseException):
                raise result
        return dict(zip(self.others, results, strict=True))

    @initialize(
        history=st.lists(entries, max_size=12),
        wanted=st.lists(st.lists(subscriptions, min_size=1, max_size=3), min_size=1, max_size=3),
    )
    def open(self, history: list[Entry], wanted: list[list[Subscription]]) -> None:
        """Begin with a few consumers, and with entries that may match what they want."""
        self.reopen()
        for number, subs in enumerate(wanted, 1):
            incarnation = INCARNATIONS[number]
            self.batch.ops += (
                Acquire(CLIENTS[number - 1], incarnation, b"", self.now_ms, expiry_s=number),
                Subscribe(number, incarnation, tuple(starting_at(sub, 0) for sub in subs)),
            )
        self.submit()
        for entry in history:
            self.append([entry])
            self.commit()
        self.compare()

    def teardown(self) -> None:
        with self.disk:
            self.disk.callback(self.loop.close)
            for database in (self.model, *self.others.values()):
                self.disk.callback(self.run_stop, database)

    def run_stop(self, database: Database) -> None:
        if hasattr(database, "opened"):
            self.run(database.stop())

    # ------------------------------------------------------------------- filling a batch

    def add(self, op: Op) -> None:
        """Add to the open batch; batches are of one, two, three, ... operations in turn.

        In every second batch, an ``Advance`` becomes a step of an ``AdvanceMany`` if it can.
        """
        ops = self.batch.ops
        if self.submitted % 2 and isinstance(op, Advance) and op == Advance.of(op.step()):
            earlier = ops.pop().steps if ops and isinstance(ops[-1], AdvanceMany) else []
            op = AdvanceMany([*earlier, op.step()])
        ops.append(op)
        if len(self.batch.ops) > self.submitted % 5:
            self.submit()

    def someone(self, data: st.DataObject, incarnations: Any = None) -> tuple[Snapshot, bytes]:
        """Draw a consumer and its incarnation, or sometimes a wrong incarnation."""
        snapshot = self.known[data.draw(st.sampled_from(sorted(self.known)), label="client")]
        is_stale = data.draw(st.integers(0, 5), label="stale if 0") == 0
        stale = data.draw(incarnations or st.sampled_from(INCARNATIONS), label="incarnation")
        return snapshot, stale if is_stale else snapshot.consumer.incarnation

    @rule(messages=st.lists(entries, min_size=1, max_size=4))
    def append(self, messages: list[Entry]) -> None:
        for entry in messages:
            self.appended += 1
            self.batch.entries.append(entry._replace(offset=self.appended))

    @rule(
        client_id=st.sampled_from(CLIENTS),
        incarnation=st.sampled_from(INCARNATIONS),
        user=st.sampled_from(USERS),
        clean=st.sampled_from([False, False, False, True]),
        create=st.sampled_from([True, True, True, False]),
        expiry_s=st.sampled_from([None, 0, 1, 5, 4_294_967_295]),
        asked_expiry_s=st.sampled_from([0, 7]),
        version=st.sampled_from([3, 4, 5]),
        login=st.sampled_from([b"", b"ann", b"bob"]),
        why=st.sampled_from([None, WHY, WHY._replace(code=410)]),
    )
    def acquire(self, client_id: bytes, incarnation: bytes, user: bytes, **rest: Any) -> None:
        self.add(Acquire(client_id, incarnation, user, self.now_ms, **rest))

    @precondition(lambda self: self.known)
    @rule(data=st.data(), wanted=st.lists(subscriptions, max_size=4))
    def subscribe(self, data: st.DataObject, wanted: list[Subscription]) -> None:
        snapshot, incarnation = self.someone(data)
        exact = data.draw(st.booleans(), label="exact")
        cursor = data.draw(st.none() | st.integers(0, self.appended), label="cursor")
        self.add(Subscribe(snapshot.consumer.id, incarnation, tuple(wanted), exact, cursor))

    @precondition(lambda self: self.known)
    @rule(data=st.data(), unwanted=st.lists(st.sampled_from(FILTERS), max_size=4))
    def unsubscribe(self, data: st.DataObject, unwanted: list[bytes]) -> None:
        snapshot, incarnation = self.someone(data)
        names = [sub.filter for sub in snapshot.subscriptions][:1] + unwanted
        self.add(Unsubscribe(snapshot.consumer.id, incarnation, tuple(names)))

    @precondition(lambda self: self.known)
    @rule(data=st.data(), size=st.integers(1, 4), checkpoint=st.booleans())
    def claim(self, data: st.DataObject, size: int, *, checkpoint: bool) -> None:
        """Claim the next few messages after a consumer's cursor."""
        snapshot, incarnation = self.someone(data)
        consumer = snapshot.consumer
        offsets = range(consumer.cursor + 1, min(consumer.cursor + size, self.appended) + 1)
        if not offsets:
            return
        made = self.claimed(data, consumer, [(at, SENT) for at in offsets])
        self.add(
            Advance(
                consumer.id,
                incarnation,
                cursor=offsets[-1],
                claims=[made],
                next_packet_id=self.packet_id % 65_535 + 1,
                checkpoint=checkpoint,
                unsent_after=data.draw(st.none() | st.sampled_from([at - 1 for at in offsets])),
            )
        )

    def claimed(
        self, data: st.DataObject, consumer: Consumer, offsets: list[tuple[int, int]]
    ) -> Claim:
        """Build a claim. A group's claim gets a random member, whose record may not exist."""
        member = 0
        if consumer.client_id == TEAM:
            member = data.draw(st.sampled_from([0, 1, 2, 9, UNRECORDED]), label="member")
        keeps_ids = consumer.client_id != TEAM or member not in {0, UNRECORDED}
        deliveries: list[Delivery] = []
        for offset, state in offsets:
            self.packet_id = self.packet_id % 65_535 + 1
            qos = data.draw(st.integers(1, 2), label="qos")
            deliveries.append(Delivery(offset, self.packet_id * keeps_ids, qos, state))
        return Claim(consumer.next_claim, tuple(deliveries), member)

    @precondition(lambda self: any(s.claims for s in self.known.values()))
    @rule(data=st.data(), checkpoint=st.booleans())
    def settle(self, data: st.DataObject, *, checkpoint: bool) -> None:
        """Settle some claims whole and others in part, and now and then one that is not held."""
        snapshot, incarnation = self.someone(data)
        settled: list[int] = []
        claims: list[Claim] = []
        for claim in snapshot.claims:
            how = data.draw(st.sampled_from(["keep", "settle", "part", "received"]), label="how")
            left = claim.deliveries[1:]
            if how == "settle" or (how == "part" and not left):
                settled.append(claim.number)
            elif how == "part":
                claims.append(claim._replace(deliveries=left))
            elif how == "received":
                received = (d._replace(state=d.state | RECEIVED) for d in claim.deliveries)
                claims.append(claim._replace(deliveries=tuple(received)))
        if data.draw(st.integers(0, 7), label="not held if 0") == 0:
            settled.append(
                data.draw(st.integers(0, snapshot.consumer.next_claim + 2), label="number")
            )
        unheld = [
            delivery.offset
            for claim in snapshot.claims
            if claim.number in settled
            for delivery in claim.deliveries
            if delivery.state & OWN_COPY
        ]
        self.add(
            Advance(
                snapshot.consumer.id,
                incarnation,
                claims=[claim for claim in claims if claim.number not in settled],
                settled=sorted(set(settled)),
                unheld=unheld,
                checkpoint=checkpoint,
            )
        )

    @precondition(lambda self: self.known)
    @rule(data=st.data(), entry=entries)
    def hold(self, data: st.DataObject, entry: Entry) -> None:
        """Claim a retained copy, of a new message or of a current or former retained message."""
        if self.retained and data.draw(st.booleans(), label="retained"):
            retained = data.draw(st.sampled_from(self.retained[-4:]), label="of")
            entry = retained._replace(flags=0x04, properties=b"\x0b\x01" + retained.properties)
        snapshot, incarnation = self.someone(data)
        consumer = snapshot.consumer
        number = consumer.next_copy
        made = self.claimed(data, consumer, [(number, OWN_COPY)])
        self.add(Advance(consumer.id, incarnation, claims=[made], held=[(number, entry)]))

    @precondition(lambda self: self.known)
    @rule(data=st.data(), due=st.none() | st.just(RetainedDue(4, 9, b"a/b")))
    def send_retained(self, data: st.DataObject, due: RetainedDue | None) -> None:
        snapshot, incarnation = self.someone(data)
        names = data.draw(
            st.lists(st.sampled_from(FILTERS), max_size=2, unique=True), label="filters"
        )
        retained = [(name, due) for name in names]
        self.add(Advance(snapshot.consumer.id, incarnation, retained=retained))

    @precondition(lambda self: self.known)
    @rule(
        data=st.data(),
        received=st.sets(packet_ids, max_size=3),
        released=st.sets(packet_ids, max_size=3),
        checkpoint=st.booleans(),
    )
    def inbound(
        self, data: st.DataObject, received: set[int], released: set[int], *, checkpoint: bool
    ) -> None:
        snapshot, incarnation = self.someone(data)
        self.add(
            Advance(
                snapshot.consumer.id,
                incarnation,
                received=sorted(received),
                fingerprints=[data.draw(st.sampled_from([0, 1, 2**64 - 1])) for _ in received],
                released=sorted(released - received),
                checkpoint=checkpoint,
            )
        )

    @precondition(lambda self: self.known)
    @rule(data=st.data(), checkpoint=st.booleans())
    def move(self, data: st.DataObject, *, checkpoint: bool) -> None:
        """Move a consumer's cursor forwards or backwards."""
        snapshot, incarnation = self.someone(data)
        cursors = st.just(self.appended) | st.integers(0, self.appended)
        cursor = data.draw(cursors, label="cursor")
        op = Advance(snapshot.consumer.id, incarnation, cursor=cursor, checkpoint=checkpoint)
        self.add(op)

    @precondition(lambda self: self.known)
    @rule(data=st.data())
    def move_many(self, data: st.DataObject) -> None:
        owners = [self.someone(data) for _ in range(3)]
        self.add(MoveCursors(self.appended, {one.consumer.id: mark for one, mark in owners}))

    @precondition(lambda self: self.known)
    @rule(data=st.data())
    def bind(self, data: st.DataObject) -> None:
        snapshot, incarnation = self.someone(data)
        cursor = data.draw(st.integers(0, self.appended), label="cursor")
        self.add(Bind(snapshot.consumer.id, incarnation, cursor))

    @precondition(lambda self: self.known)
    @rule(
        data=st.data(),
        expiry_s=st.sampled_from([None, 0, 3, UNCHANGED]),
        qos0_after=st.none() | st.integers(0, 12),
    )
    def detach(
        self,
        data: st.DataObject,
        expiry_s: int | None,
        qos0_after: int | None,
    ) -> None:
        snapshot, incarnation = self.someone(data)
        self.add(
            Detach(
                snapshot.consumer.id,
                incarnation,
                self.now_ms,
                expiry_s=expiry_s,
                qos0_after=qos0_after,
                cursor=data.draw(st.none() | st.integers(0, self.appended), label="cursor"),
            )
        )

    @precondition(lambda self: self.known)
    @rule(data=st.data())
    def discard(self, data: st.DataObject) -> None:
        snapshot, incarnation = self.someone(data)
        reset_ms = data.draw(st.sampled_from([0, self.now_ms]), label="reset_ms")
        through = data.draw(st.none() | st.integers(0, self.appended), label="through")
        self.add(Discard(snapshot.consumer.id, incarnation, reset_ms, WHY, through))

    @rule(client_id=st.sampled_from(CLIENTS), user=st.sampled_from(USERS))
    def assign(self, client_id, user):
        self.add(Assign(client_id, user))

    @rule(
        option_s=st.sampled_from([1, 9, NEVER_S]), after=st.integers(0, 1), limit=st.integers(2, 5)
    )
    def change_expiry(self, option_s, after, limit):
        self.add(ChangeExpiry(option_s, self.now_ms, after, limit))

    @rule(limit=st.integers(1, 3))
    def expire(self, limit: int) -> None:
        self.add(Expire(self.now_ms, limit, WHY))

    @rule(entry=entries)
    def retain(self, entry: Entry) -> None:
        entry = entry._replace(offset=len(self.retained) + 1)
        self.retained.append(entry)
        self.add(Retain(entry))

    @rule(
        op=st.one_of(
            st.builds(DelayWill, st.sampled_from(INCARNATIONS), st.integers(0, 1 << 40)),
            st.builds(DropWill, st.sampled_from(INCARNATIONS)),
            st.builds(
                lambda client_id, incarnation, entry, delay_s: StoreWill(
                    Will(client_id, incarnation, b"ann", entry, delay_s)
                ),
                st.sampled_from(CLIENTS),
                st.sampled_from(INCARNATIONS),
                entries,
                st.sampled_from([0, 4_294_967_295]),
            ),
        )
    )
    def aside(self, op: Op) -> None:
        """Store, delay or drop a will."""
        self.add(op)

    @rule(ms=st.sampled_from([1, 999, 1000, 5000]))
    def wait(self, ms: int) -> None:
        self.now_ms += ms

    # ------------------------------------------------------------------------ submitting

    @rule()
    def submit(self) -> None:
        self.commit()
        self.compare()

    def commit(self) -> None:
        """Commit the batch to every store, and compare the outcomes."""
        batch, self.batch = replace(self.batch, stored_ms=self.now_ms), Batch()
        self.submitted += 1
        expected = [_comparable(outcome) for outcome in self.run(self.model.commit(batch))]
        for name, outcomes in self.in_others(lambda database: database.commit(batch)).items():
            assert [_comparable(outcome) for outcome in outcomes] == expected, name

    @rule()
    def poison(self) -> None:
        """Submit the open batch with an invalid operation added. Nothing may be applied."""
        ops = [*self.batch.ops, object()]
        bad = Batch(list(self.batch.entries), ops, self.now_ms)  # type: ignore[arg-type]
        for database in (self.model, *self.others.values()):
            with pytest.raises(Exception, match=r".*"):
                self.run(database.commit(bad))
        self.compare()

    @rule(
        through=st.sampled_from([0, 0, 0, 0, 1, 2, 3, 5, 8, 12, 1000]),
        age_ms=st.sampled_from([-1, 0, 1000, 5000]),
        blocks_max=st.sampled_from([1, 2, 100]),
        forced_age_ms=st.sampled_from([None, None, -1, 5000]),
    )
    def prune(self, through: int, age_ms: int, blocks_max: int, forced_age_ms: int | None) -> None:
        """The backends prune alike, within what the model allows, and the model follows."""
        self.submit()
        older_than_ms = 0 if forced_age_ms is None else self.now_ms - forced_age_ms
        op = Prune(
            through,
            self.now_ms - age_ms,
            blocks_max,
            older_than_ms=older_than_ms,
            now_ms=self.now_ms,
        )
        allowed = dict(self.model.store._prunable(op))
        (outcome,) = {self.run(database.do(op)) for database in self.others.values()}
        assert outcome.blocks <= blocks_max
        assert outcome.more or outcome.floor >= min(op.through, self.appended)
        gone = set(self.run(self.model.history())) - set(self.run(self.others["lmdb"].history()))
        assert gone <= allowed.keys()
        for entry in gone:
            self.model.store.prune_one(entry, self.now_ms, is_forced=allowed[entry])
        self.model.store._undo.clear()
        self.compare()

    @rule(offsets=st.sets(st.integers(1, 20), min_size=1), is_marked=st.booleans())
    def erase(self, offsets: set[int], is_marked: bool) -> None:
        """Erase random offsets. ``Erase`` does not check whether a consumer needs them."""
        self.batch.ops.append(Erase(tuple(sorted(offsets)), is_marked))

    @rule()
    def reopen(self) -> None:
        """Reopen all stores, and discard the open batch."""
        self.batch = Batch()
        openings = self.open_or_reopen(self.model)
        for name, database in self.others.items():
            told = self.open_or_reopen(database)
            assert told == openings, name
        self.compare()

    def open_or_reopen(self, database: Database) -> Any:
        is_new = not hasattr(database, "opened")
        opened = self.run((database.open if is_new else database.reopen)(self.now_ms))
        wills = self.run(database.wills(opened))
        return _ends(opened.log), opened.log.boot, counts(opened), wills

    # ------------------------------------------------------------------------- comparing

    def compare(self) -> None:
        """Compare everything that can be read without reopening. Every write ends with this."""
        expected = self.run(_state(self.model))
        assert self.run(self.model.store.check()) == []
        for name, state in self.in_others(_state).items():
            assert state == expected, name
        for name, violations in self.in_others(lambda database: database.store.check()).items():
            assert violations == [], name
        self.known = {snapshot.consumer.client_id: snapshot for snapshot in expected[1]}
        self.appended = expected[0][0] + len(self.batch.entries)

    @precondition(lambda self: hasattr(self.model, "opened"))
    @rule(
        after=st.integers(0, 20),
        wanted=st.lists(st.sampled_from(FILTERS), min_size=1, max_size=3),
        qos=st.integers(1, 2),
        entries_max=st.sampled_from([1, 3, 100]),
        bytes_max=st.sampled_from([1, 3000, 1 << 20]),
    )
    def read(
        self, after: int, wanted: list[bytes], qos: int, entries_max: int, bytes_max: int
    ) -> None:
        """Reading by topic and by scan gives what the model gives."""
        accept = matching(*wanted, qos=qos)
        limits: dict[str, Any] = {"entries_max": entries_max, "bytes_max": bytes_max}
        whole = self.run(self.model.read_all(after, accept, **limits))
        first = self.run(self.model.read(after, accept, **limits))
        for name, database in self.others.items():
            for filters in ([], wanted):
                entries = self.run(database.read_all(after, accept, filters=filters, **limits))
                assert entries == whole, name
                chunk = self.run(database.read(after, accept, filters=filters, **limits))
                assert (chunk.head, chunk.loss) == (first.head, first.loss), name
                taken = len(chunk.entries)  # a chunk may be shorter, or empty
                assert chunk.entries == first.entries[:taken], name
                assert all(entry.offset > chunk.through for entry in whole[taken:]), name
        topics = [*wanted, *TOPICS]
        newest = self.run(self.model.store.newest(topics))
        last = {entry.topic: entry.qos for entry in self.run(self.model.history())}
        for name, database in self.others.items():
            for topic, told, right in zip(
                topics, self.run(database.store.newest(topics)), newest, strict=True
            ):  # a later QoS 0 message may hide the offset
                assert told == right or (told == 0 and last[topic] == 0), name


async def _state(database: Database) -> tuple[tuple[int, ...], list[Snapshot], list[Entry], Any]:
    consumers, retained = await database.pages(100)
    ids = sorted(consumer.client_id for consumer in consumers)
    snapshots = [_without_generation(await database.snapshot(client_id)) for client_id in ids]
    history = await database.history()
    assert await database.store.fetch([entry.offset for entry in history]) == history
    queues = [await _queue(database, snapshot) for snapshot in snapshots]
    rest = history, queues, await database.store.backlog_owners(), await database.store.losses()
    return _ends(await database.store.log()), snapshots, sorted(retained), rest


async def _queue(database, snapshot):
    """Return each subscription's first read through the index, and the consumer's backlog."""
    found = [await _first_read(database, snapshot.consumer, sub) for sub in _needing(snapshot)]
    return found, await database.store.backlog(snapshot.consumer.client_id, NOW_MS)


async def _first_read(database, consumer, sub):
    """Skip the QoS 0 entries that the consumer does not need, because the index may lack them."""
    after = _start(sub, consumer.cursor)
    is_session = not consumer.client_id.startswith(b"\0")
    while True:
        chunk = await database.store.read(
            after,
            matching(sub.filter),
            filters=[sub.filter],
            entries_max=1,
            bytes_max=1,
            subscribed=True,
        )
        if chunk.loss or not chunk.entries:
            return chunk.entries, chunk.loss
        ((entry, _),) = chunk.entries
        if entry.qos or (is_session and entry.offset > consumer.qos0_after):
            return chunk.entries, None
        after = entry.offset


def _ends(log: LogState) -> tuple[int, int, int]:
    return log.head, log.floor, log.messages


def _without_generation(snapshot: Snapshot) -> Snapshot:
    """Return the snapshot without its generation, which is random."""
    return replace(in_order(snapshot), consumer=replace(snapshot.consumer, generation=""))


def _comparable(outcome: Outcome) -> object:
    """An outcome in a form that compares."""
    if isinstance(outcome, Acquired):
        snapshot = outcome.snapshot
        return (
            outcome.existed,
            snapshot and _without_generation(snapshot),
            _ends(outcome.log),
            sorted(outcome.dropped),
            outcome.dropped_id,
            outcome.lost,
        )
    if isinstance(outcome, tuple) and outcome and isinstance(outcome[0], Expired):
        return [(gone.client_id, sorted(gone.filters), gone.consumer_id) for gone in outcome]
    return outcome


@pytest.mark.timeout(7200)
@pytest.mark.parametrize(
    "limits",
    [pytest.param({}, marks=pytest.mark.nightly), SMALL],
    ids=["as shipped", "with small limits"],
)
def test_backends_do_what_the_model_does(
    monkeypatch: pytest.MonkeyPatch, limits: dict[str, int], *, long: bool
) -> None:
    for name, value in limits.items():
        monkeypatch.setattr(name, value)
    run_state_machine_as_test(
        Machine,
        settings=settings(
            max_examples=2000 if long else 20,
            stateful_step_count=80 if long else 40,
            deadline=None,
            derandomize=not long,
            database=None,
            print_blob=True,
            suppress_health_check=list(HealthCheck),
        ),
    )
