"""The outbox, broken on purpose: one rule at a time is taken out, from outside.

Each ``Mutation`` patches the source of one function; the product has no switch for it. The test
that is named is then run over a database on disk and must fail.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any, Final

import pytest

from storage.api.errors import ClaimNotHeld
from storage.api.outbox import SETTLED_BY, Failure, MessageEvent
from storage.commit import queues
from storage.commit.queues import Worker
from storage.engine import batch as engine
from storage.engine import consumers
from storage.outbox import operations as writing
from storage.outbox import reads as reading
from storage.outbox import rows
from storage.outbox.tables import Tables
from tests.clock import ManualClock
from tests.exploration.mutations import Patch, source
from tests.storage.conformance import test_outbox, test_outbox_claims, test_queues
from tests.storage.engine import test_outbox_damage
from tests.storage.engine.raw import Files
from tests.storage.harness import NOW_MS, A, Database, OnDisk, scratch
from tests.storage.outbox import test_schedule
from tests.storage.outbox.harness import ACTS, Handles, Outbox


@dataclass(frozen=True, slots=True)
class Mutation:
    """rule: what the outbox promises. taken_out: how it is broken. test: fails then.

    given: arguments of the test that are not the usual ones.
    """

    rule: str
    taken_out: str
    patch: Patch
    test: Callable[..., Any]
    given: dict[str, Any] = field(default_factory=dict)


def operation(module: ModuleType, name: str, old: str, new: str) -> Patch:
    """Patch a function, also where it is an operation of the engine."""

    def patch(monkeypatch: pytest.MonkeyPatch) -> None:
        before = getattr(module, name)
        source(module, name, old, new)(monkeypatch)
        for table in (engine._OPERATIONS, engine._OUTBOX):
            for kind, function in table.items():
                if function is before:
                    monkeypatch.setitem(table, kind, getattr(module, name))

    return patch


def _becomes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SETTLED_BY, Failure.UNREADABLE, MessageEvent.RETRY)


DONE: Final = {"act": ACTS["done"]}


def _table() -> Iterator[Mutation]:
    yield Mutation(
        "a cursor moves and its range is enqueued together, or neither",
        "an Advance enqueues before it is checked",
        operation(
            consumers,
            "advance",
            "_advance_with_rows(txn, history, op)",
            "outbox.add(Tables(txn, history.ends), op.enqueue, (), b'');"
            " _advance_with_rows(txn, history, op)",
        ),
        test_outbox.test_an_advance_that_is_refused_leaves_nothing_in_the_outbox,
        {"incarnation": A, "settled": [7], "refusal": ClaimNotHeld(1, 7)},
    )
    yield Mutation(
        "enqueue is idempotent by key",
        "nobody looks for the key",
        operation(writing, "enqueue", ", key)) is not None:", ", key)) is not None and False:"),
        test_outbox.test_a_key_that_is_known_enqueues_nothing_whatever_became_of_it,
    )
    yield Mutation(
        "not before `not_before`",
        "it is due at once",
        operation(writing, "enqueue", "max(op.now_ms, op.not_before_ms)", "op.now_ms"),
        test_outbox.test_not_before_is_not_due_before,
    )
    yield Mutation(
        "what expired is not sent",
        "a claim does not look at deadlines",
        source(writing, "_body_to_send", "0 < row.expires_ms <= now_ms", "False"),
        test_outbox.test_what_expired_is_not_claimed,
    )
    yield Mutation(
        "a newer message supersedes an older one that waits",
        "nobody looks for the older one",
        operation(writing, "enqueue", "if older is not None:", "if False:"),
        test_outbox.test_a_newer_message_supersedes_those_that_wait,
    )
    yield Mutation(
        "... and one that is claimed: whoever commits first wins",
        "a claimed message is left alone",
        operation(
            writing,
            "enqueue",
            "if older is not None:",
            "if older is not None and older.state is State.WAITING:",
        ),
        test_outbox.test_a_claimed_message_is_superseded_unless_it_was_settled_before,
        {"is_settled_first": False},
    )
    yield Mutation(
        "claims are disjoint",
        "a claim is not written down",
        operation(writing, "claim_next", "tables.put(claimed, row)", "pass"),
        test_outbox.test_claims_are_disjoint,
    )
    yield Mutation(
        "ordered by due time, then id",
        "ordered by the time of the enqueue",
        source(
            rows,
            "indexes",
            "_DUE.pack(row.queue, row.due_ms, row.id)",
            "_DUE.pack(row.queue, row.created_ms, row.id)",
        ),
        test_outbox.test_claims_go_by_due_time_then_id,
    )
    yield Mutation(
        "a claim that lapsed is refused, even if nobody has taken the message since",
        "the time of the lease is not looked at",
        source(writing, "_leased", "row.until_ms <= now_ms", "False"),
        test_outbox_claims.test_a_claim_that_lapsed_is_refused_even_if_nobody_took_it,
        DONE,
    )
    yield Mutation(
        "a claim that was made anew refuses the older one",
        "the claim number is not compared",
        source(writing, "_leased", "row.claim != credential.claim", "False"),
        test_outbox_claims.test_a_claim_that_was_made_again_refuses_the_older_one,
        DONE,
    )
    yield Mutation(
        "a settlement re-states the state",
        "the state is not compared",
        source(writing, "_leased", "row.state is not State.CLAIMED", "False"),
        test_outbox_claims.test_what_has_ended_is_refused,
        {"act": ACTS["extend"], "failure": Failure.NONE},
    )
    yield Mutation(
        "a refused operation leaves the row as it is, to the byte",
        "a late settlement leaves a trace",
        source(
            writing,
            "_leased",
            "    raise ClaimNotHeld(0, credential.claim, credential.message_id, found)",
            "    if row: txn.put(Space.OUTBOX, U64.pack(row.id), row._replace(attempts=9).pack())\n"
            "    raise ClaimNotHeld(0, credential.claim, credential.message_id, found)",
        ),
        test_outbox_claims.test_a_claim_that_was_taken_by_another_worker_settles_nothing,
        DONE,
    )
    yield Mutation(
        "a late extension is refused, too",
        "an extension is not fenced",
        operation(
            writing,
            "extend",
            "_leased(tables.txn, op.credential, op.now_ms)",
            "row_of(tables.txn, op.credential.message_id)",
        ),
        test_outbox_claims.test_two_dispatchers_replay,
        {"late": "a late extend", "taken_by": "another node"},
    )
    yield Mutation(
        "a lease is never made shorter",
        "the last extension counts",
        operation(writing, "extend", "max(row.until_ms, op.until_ms)", "op.until_ms"),
        test_outbox.test_an_extension_moves_the_lease_on_and_never_back,
    )
    yield Mutation(
        "a release (shutdown) is no attempt",
        "a release is charged",
        operation(writing, "release", "until_ms=0", "until_ms=0, attempts=_attempts(row)"),
        test_outbox.test_a_release_is_no_attempt_and_keeps_the_place_in_line,
    )
    yield Mutation(
        "a lapsed lease is an attempt: poison that kills its worker ends",
        "a reap charges nothing",
        operation(
            writing,
            "reap",
            "after = _fail(row, op.now_ms, row.due_ms, Failure.LAPSED)",
            "after = _move(row, Event.RETRY, until_ms=0)",
        ),
        test_outbox_claims.test_poison_becomes_a_dead_letter_and_the_others_go_on,
        {"kills": True},
    )
    yield Mutation(
        "... and takes no others with it",
        "what lapsed is claimed together with others",
        operation(writing, "claim_next", "row.failure is Failure.LAPSED", "False"),
        test_outbox_claims.test_poison_becomes_a_dead_letter_and_the_others_go_on,
        {"kills": True},
    )
    yield Mutation(
        "a retry waits its delay",
        "a failed message is due at once",
        operation(writing, "settle", "max(op.due_ms, op.now_ms)", "op.now_ms"),
        test_outbox_claims.test_what_is_refused_again_and_again_is_tried_less_and_less_and_ends,
    )
    yield Mutation(
        "exhaustion is a dead letter",
        "there is no last attempt",
        source(writing, "_fail", "if row.attempts_max and", "if False and"),
        test_outbox.test_the_last_attempt_that_fails_makes_a_dead_letter,
    )
    yield Mutation(
        "delays are jittered",
        "they are not",
        lambda monkeypatch: monkeypatch.setattr(queues, "JITTER", 0),
        test_schedule.test_messages_that_failed_together_do_not_return_together,
    )
    yield Mutation(
        "each class of failure has its end",
        "what cannot be read is tried again",
        _becomes,
        test_schedule.test_each_class_of_failure_has_its_end,
        {"failure": Failure.UNREADABLE, "event": MessageEvent.DEAD},
    )
    yield Mutation(
        "what cannot be read is a dead letter at once, and holds up nobody",
        "its error goes through",
        source(writing, "_body_to_send", "except MessageDamaged:", "except ZeroDivisionError:"),
        test_outbox_damage.test_a_body_that_cannot_be_read_is_a_dead_letter_at_once,
    )
    yield Mutation(
        "a body is erased when its message is done",
        "it stays",
        source(writing, "_end", "has_body=0", "has_body=row.has_body"),
        test_outbox.test_done_keeps_the_tale_and_not_the_body,
    )
    yield Mutation(
        "a reissue is a fresh message",
        "it takes its attempts along",
        operation(writing, "reissue", "offset=old.offset,", "attempts=old.attempts,"),
        test_outbox.test_a_reissue_is_a_fresh_message_and_is_recorded,
    )
    yield Mutation(
        "every reissue is in the audit",
        "it is not written",
        operation(
            writing,
            "_audit",
            "tables.txn.put(Space.AUDIT, U64.pack(number), encode_audit(record))",
            "pass",
        ),
        test_outbox.test_a_reissue_is_a_fresh_message_and_is_recorded,
    )
    yield Mutation(
        "a reissue is refused while a newer one lives",
        "nobody looks for a newer one",
        operation(writing, "reissue", "if live is not None:", "if False:"),
        test_outbox.test_a_reissue_is_refused_while_a_newer_one_lives,
    )
    yield Mutation(
        "only a dead letter is reissued, and once",
        "its state is not looked at",
        source(writing, "_dead_letter", "row.state is not State.DEAD", "False"),
        test_outbox.test_only_a_dead_letter_with_a_body_is_reissued_and_once,
    )
    yield Mutation(
        "dead letters are kept as long as they are configured to be",
        "as long as what is done",
        operation(writing, "purge", "(1, op.dead_before_ms)", "(1, op.done_before_ms)"),
        test_outbox.test_purge_deletes_what_ended_long_enough_ago_in_steps,
    )
    yield Mutation(
        "a purge is in bounded steps",
        "it is in one",
        operation(writing, "purge", "op.limit - deleted", "None"),
        test_outbox.test_purge_deletes_what_ended_long_enough_ago_in_steps,
    )
    yield Mutation(
        "figures are those of the messages",
        "a state that is left is not counted down",
        source(Tables, "put", "self._count(before, -1)", "pass"),
        test_outbox.test_counts_say_when_to_come_back,
    )
    yield Mutation(
        "dead letters are told a page at a time",
        "all at once",
        source(reading, "dead_letters", "islice(rows, limit)", "rows"),
        test_outbox.test_dead_letters_are_told_in_pages_in_the_order_they_died,
    )
    yield Mutation(
        "a late report ends nothing but itself",
        "the worker is told by an exception",
        source(Worker, "_write", "return refusal", "raise"),
        test_outbox_claims.test_a_refused_ack_ends_nothing_but_itself,
    )
    yield Mutation(
        "what was claimed for a caller that was cancelled is given back",
        "it is left to its lease",
        source(Worker, "claim", "claiming.add_done_callback(self._release_all)", "pass"),
        test_queues.test_a_claim_whose_caller_is_cancelled_is_given_back,
        {"turns": 1},
    )


MUTATIONS: Final = tuple(_table())


def caught(mutation: Mutation, monkeypatch: pytest.MonkeyPatch, caplog: Any) -> str:
    """Break it and run the test; how that failed, "" = it did not."""
    mutation.patch(monkeypatch)
    # who imported a function by its name gets the broken one, too
    monkeypatch.setattr("storage.outbox.tables.indexes", rows.indexes)
    return outcome(mutation, caplog)


def outcome(mutation: Mutation, caplog: Any) -> str:
    """Run the test; how it failed, "" = it did not."""
    try:
        if inspect.iscoroutinefunction(mutation.test):
            asyncio.run(_run(mutation, caplog))
        else:
            mutation.test(**mutation.given)
    except (Exception, pytest.fail.Exception) as failure:  # noqa: BLE001 - that is the question
        told = str(failure).strip().splitlines()
        return f"{type(failure).__name__}: {told[0]}" if told else type(failure).__name__
    return ""


async def _run(mutation: Mutation, caplog: Any) -> None:
    wanted = inspect.signature(mutation.test).parameters
    given = {key: value for key, value in mutation.given.items() if key != "kind"}
    kind = mutation.given.get("kind", "lmdb")
    with scratch() as path:
        if "files" in wanted:
            await mutation.test(files=Files(kind, path / kind), **given)
            return
        db = Database(OnDisk(kind, path))
        await db.open()
        clock = ManualClock(NOW_MS)
        usual: dict[str, Callable[[], Any]] = {
            "db": lambda: db,
            "outbox": lambda: Outbox(db),
            "clock": lambda: clock,
            "handles": lambda: Handles(db.store, clock),
            "caplog": lambda: caplog,
        }
        for name in wanted:
            if name in usual and name not in given:
                given[name] = usual[name]()
        try:
            await mutation.test(**given)
            assert await db.store.check() == []
        finally:
            with suppress(Exception):
                await db.store.close()
