"""An in-memory model of the outbox, against which the real outbox is tested.

The model follows only the contract, and favours clarity over speed: every query scans one dict of
messages. It shares value types with the engine, but neither its tables nor its state transitions.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from storage.api.entry import Entry
from storage.api.errors import ClaimNotHeld, ReissueRefused
from storage.api.outbox import (
    CLAIM_BYTES_MAX,
    FAILED_ATTEMPTS_KEPT,
    FOREVER_MS,
    SAID_BYTES_MAX,
    SESSIONS,
    AuditRecord,
    Backlog,
    Claimed,
    ClaimNext,
    Credential,
    DeadLetter,
    Drop,
    Enqueue,
    Enqueued,
    ExpiredWaiting,
    ExpireWaiting,
    Extend,
    FailedAttempt,
    Failure,
    Message,
    Purge,
    PurgeOutcome,
    Readdress,
    Reap,
    Reaped,
    Reissue,
    ReissueOutcome,
    Release,
    RenameQueue,
    Settle,
    State,
    Trim,
    Trimmed,
    WaitingCounts,
)

type Put = Callable[[dict[Any, Any], Any, Any], None]
"""(table, key, value): sets or deletes (None), and remembers how to undo that."""


@dataclass(frozen=True, slots=True)
class Kept:
    """A message with its keys; b"" = none."""

    message: Message
    key: bytes
    supersede_key: bytes


@dataclass(slots=True)
class OutboxTables:
    """The model's tables. Values are never changed in place. ``last`` has each kind's last id."""

    messages: dict[int, Kept] = field(default_factory=dict)
    queues: dict[bytes, int] = field(default_factory=dict)
    audit: dict[int, AuditRecord] = field(default_factory=dict)
    last: dict[str, int] = field(default_factory=dict)


class OutboxModel:
    """Operations and reads; see storage.outbox. put: how a table is changed."""

    def __init__(self, tables: Callable[[], OutboxTables], put: Put) -> None:
        self._of = tables
        self._put = put

    # ------------------------------------------------------------------------------ helpers

    def _next(self, kind: str) -> int:
        number = self._of().last.get(kind, 0) + 1
        self._put(self._of().last, kind, number)
        return number

    def _messages(self, queue: bytes | None = None) -> Iterator[Message]:
        for kept in list(self._of().messages.values()):
            if queue is None or kept.message.queue == queue:
                yield kept.message

    def _change(self, old: Message, **changes: Any) -> None:
        """Store a changed message, and drop its body if the new state keeps no body."""
        kept = self._of().messages[old.id]
        after = old._replace(**changes)
        if after.state not in {State.WAITING, State.CLAIMED, State.DEAD}:
            after = after._replace(
                message=None,
                said=b"",
                failed_attempts=(),
                generation="",
                first_id=0,
                superseded_by=0,
            )
        key = b"" if after.state is State.REISSUED else kept.key
        self._put(self._of().messages, after.id, Kept(after, key, kept.supersede_key))

    def _end(self, old: Message, state: State, now_ms: int, **changes: Any) -> None:
        self._change(old, state=state, ended_ms=now_ms, until_ms=0, **changes)

    def _leased(self, credential: Credential, now_ms: int) -> Message:
        message_id, claim = credential
        kept = self._of().messages.get(message_id)
        if kept is None:
            raise ClaimNotHeld(0, claim, message_id, "gone")
        message = kept.message
        if message.state is not State.CLAIMED:
            raise ClaimNotHeld(0, claim, message_id, message.state.name.lower())
        if message.claim != claim:
            raise ClaimNotHeld(0, claim, message_id, "claimed")
        if now_ms >= message.until_ms:
            raise ClaimNotHeld(0, claim, message_id, "lapsed")
        return message

    def _fail(
        self, message: Message, now_ms: int, due_ms: int, failure: Failure, said: bytes = b""
    ) -> State:
        changes = _failed(message, now_ms, failure) | {
            "said": said[:SAID_BYTES_MAX] or message.said
        }
        is_final = failure in {Failure.REJECTED, Failure.UNREADABLE}
        if is_final or 0 < message.attempts_max <= changes["attempts"]:
            self._end(message, State.DEAD, now_ms, **changes)
            return State.DEAD
        self._change(message, state=State.WAITING, due_ms=due_ms, until_ms=0, **changes)
        return State.WAITING

    # --------------------------------------------------------------------------- operations

    def enqueue(self, op: Enqueue) -> Enqueued:
        """See storage.outbox.Enqueue."""
        self._name(op.queue)
        for kept in self._of().messages.values():
            if op.key and (kept.message.queue, kept.key) == (op.queue, op.key):
                return Enqueued(kept.message.id, is_new=False)
        superseded = 0
        for kept in list(self._of().messages.values()):
            is_live = kept.message.state in {State.WAITING, State.CLAIMED}
            is_same = (kept.message.queue, kept.supersede_key) == (op.queue, op.supersede_key)
            if op.supersede_key and is_same and is_live:
                superseded = kept.message.id
                self._end(kept.message, State.SUPERSEDED, op.now_ms)
        message = Message(
            id=self._next("message"),
            queue=op.queue,
            state=State.WAITING,
            message=op.message._replace(offset=0),
            offset=op.message.offset,
            destination=op.destination,
            attempts_max=op.attempts_max,
            created_ms=op.now_ms,
            due_ms=max(op.now_ms, op.not_before_ms),
        )
        self._put(self._of().messages, message.id, Kept(message, op.key, op.supersede_key))
        if op.failure is Failure.EXPIRED:
            self._end(message, State.EXPIRED, op.now_ms, failure=op.failure)
        elif op.failure:
            self._fail(message, op.now_ms, message.due_ms, op.failure, op.said)
        return Enqueued(message.id, is_new=True, superseded=superseded)

    def _name(self, queue: bytes) -> None:
        if queue not in self._of().queues:
            self._put(self._of().queues, queue, self._next("queue"))

    def bury(self, letter: DeadLetter, client_id: bytes) -> None:
        """A dead letter of a session (Advance.dead)."""
        self._name(SESSIONS)
        message = Message(
            id=self._next("message"),
            queue=SESSIONS,
            state=State.DEAD,
            message=None if letter.erase else letter.message._replace(offset=0),
            offset=letter.message.offset,
            destination=client_id,
            attempts=letter.attempts,
            created_ms=letter.at_ms,
            due_ms=letter.at_ms,
            ended_ms=letter.at_ms,
            failure=letter.failure,
            said=b"" if letter.erase else letter.said[:SAID_BYTES_MAX],
        )
        self._put(self._of().messages, message.id, Kept(message, b"", b""))

    def claim_next(self, op: ClaimNext) -> Claimed:
        """See storage.outbox.ClaimNext."""
        due = sorted(
            (message.due_ms, message.id, message)
            for message in self._messages(op.queue)
            if message.state is State.WAITING and (op.is_early or message.due_ms <= op.now_ms)
            if (message.due_ms, message.id) > op.after
        )[: op.limit]
        if not due:
            return Claimed(())
        claim = self._next("claim")
        taken: list[Message] = []
        expired: list[int] = []
        taken_bytes = 0
        is_full = is_alone = False
        for _, _, message in due:
            if is_alone:
                is_full = True
                break
            assert message.message is not None
            if _is_over(message, op.now_ms):
                self._end(message, State.EXPIRED, op.now_ms, failure=Failure.EXPIRED)
                expired.append(message.id)
                continue
            taken_bytes += len(message.message.payload)
            is_alone = message.failure is Failure.LAPSED
            if taken and (taken_bytes > op.bytes_max or is_alone):
                is_full = True
                break
            self._change(
                message,
                state=State.CLAIMED,
                claim=claim,
                until_ms=op.until_ms,
                generation=message.generation or op.generation,
            )
            taken.append(self._of().messages[message.id].message._replace(said=b""))
        more = is_full or len(due) == op.limit
        return Claimed(tuple(taken), tuple(expired), (), more)

    def extend(self, op: Extend) -> None:
        """See storage.outbox.Extend."""
        message = self._leased(op.credential, op.now_ms)
        if op.until_ms > message.until_ms:
            self._change(message, until_ms=op.until_ms)

    def release(self, op: Release) -> None:
        """See storage.outbox.Release."""
        self._change(self._leased(op.credential, op.now_ms), state=State.WAITING, until_ms=0)

    def settle(self, op: Settle) -> State:
        """See storage.outbox.Settle."""
        message = self._leased(op.credential, op.now_ms)
        attempts = message.attempts + 1
        if op.failure is Failure.NONE:
            self._end(message, State.DONE, op.now_ms, attempts=attempts)
            key = self._of().messages[message.id].supersede_key
            for dead in self._dead(message.queue) if key else ():
                is_same = self._of().messages[dead.id].supersede_key == key
                if is_same and _is_older(dead, message) and not dead.superseded_by:
                    self._change(dead, superseded_by=message.id)
            return State.DONE
        if op.failure is Failure.EXPIRED:
            self._end(message, State.EXPIRED, op.now_ms, failure=op.failure)
            return State.EXPIRED
        due_ms = max(op.now_ms, op.due_ms)
        if op.failure is Failure.REJECTED and not op.is_counted:
            said = op.said[:SAID_BYTES_MAX] or message.said
            self._end(message, State.DEAD, op.now_ms, failure=op.failure, said=said)
            return State.DEAD
        if op.is_counted or op.failure is Failure.UNREADABLE:
            return self._fail(message, op.now_ms, due_ms, op.failure, op.said)
        changes = _failed(message, op.now_ms, op.failure) | {"attempts": message.attempts}
        changes["said"] = op.said[:SAID_BYTES_MAX] or message.said
        self._change(message, state=State.WAITING, due_ms=due_ms, until_ms=0, **changes)
        return State.WAITING

    def reap(self, op: Reap) -> Reaped:
        """See storage.outbox.Reap."""
        lapsed = sorted(
            (message.until_ms, message.id, message)
            for message in self._messages()
            if message.state is State.CLAIMED
            if op.all_leases or message.until_ms <= op.now_ms
        )[: op.limit]
        ids: dict[State, list[int]] = {State.WAITING: [], State.DEAD: []}
        for _, _, message in lapsed:
            if op.spares is not None and message.queue.startswith(op.spares):
                state = State.WAITING
                changes = _failed(message, op.now_ms, Failure.LAPSED)
                del changes["attempts"]
                self._change(message, state=state, until_ms=0, **changes)
            else:
                state = self._fail(message, op.now_ms, message.due_ms, Failure.LAPSED)
            ids[state].append(message.id)
        return Reaped(tuple(ids[State.WAITING]), tuple(ids[State.DEAD]), len(lapsed) == op.limit)

    def _deadlines(self) -> list[tuple[int, Message]]:
        """The waiting messages that expire, the earliest first."""
        waiting = (m for m in self._messages() if m.state is State.WAITING)
        return sorted(
            (m.message.expires_ms, m) for m in waiting if m.message and m.message.expires_ms
        )

    def rename_queue(self, op: RenameQueue) -> None:
        """See storage.api.outbox.RenameQueue."""
        queues, messages = self._of().queues, self._of().messages
        if op.old not in queues or op.old == op.new:
            return
        for one in self._messages(op.old):
            kept = messages[one.id]
            keys = (b"", b"") if op.new in queues else (kept.key, kept.supersede_key)
            self._put(messages, one.id, Kept(one._replace(queue=op.new), *keys))
        self._put(queues, op.new, queues.get(op.new, queues[op.old]))
        self._put(queues, op.old, None)

    def readdress(self, op: Readdress) -> None:
        """See storage.api.outbox.Readdress."""
        for one in self._messages(SESSIONS):
            if one.destination == op.old:
                self._change(one, destination=op.new)

    def expire_waiting(self, op: ExpireWaiting) -> ExpiredWaiting:
        """See storage.api.outbox.ExpireWaiting."""
        over = [message for at_ms, message in self._deadlines() if at_ms <= op.now_ms][: op.limit]
        for message in over:
            self._end(message, State.EXPIRED, op.now_ms, failure=Failure.EXPIRED)
        return ExpiredWaiting(tuple(message.queue for message in over), len(over) == op.limit)

    def purge(self, op: Purge) -> PurgeOutcome:
        """See storage.outbox.Purge."""
        over: list[tuple[int, bool, int, int]] = []
        for message in self._messages():
            if message.ended_ms and (not op.queue or message.queue == op.queue):
                is_dead = message.state is State.DEAD
                if message.ended_ms < (op.dead_before_ms if is_dead else op.done_before_ms):
                    queue = self._of().queues[message.queue]
                    over.append((queue, is_dead, message.ended_ms, message.id))
        for _, _, _, message_id in sorted(over)[: op.limit]:
            self._put(self._of().messages, message_id, None)
        audit: list[int] = []
        for number, record in sorted(self._of().audit.items()):
            if len(audit) == op.limit or record.at_ms >= op.audit_before_ms:
                break
            audit.append(number)
        for number in audit:
            self._put(self._of().audit, number, None)
        deleted = min(len(over), op.limit)
        return PurgeOutcome(deleted, len(audit), op.limit in {deleted, len(audit)})

    def _dead(self, queue: bytes | None = None) -> list[Message]:
        """Dead letters, oldest first."""
        dead = [m for m in self._messages(queue) if m.state is State.DEAD]
        return sorted(dead, key=lambda m: (m.ended_ms, m.id))

    def trim(self, op: Trim) -> Trimmed:
        """See storage.outbox.Trim."""
        deleted: dict[bytes, int] = {}
        while True:
            beyond: list[Message] = []
            for queue in self._of().queues:
                dead = self._dead(queue)
                if len(dead) > op.queue_max or sum(map(_body_bytes, dead)) > op.queue_bytes_max:
                    beyond = beyond or dead
            dead = self._dead()
            if len(dead) > op.all_max or sum(map(_body_bytes, dead)) > op.all_bytes_max:
                beyond = beyond or dead
            if not beyond or sum(deleted.values()) == op.limit:
                return Trimmed(tuple(sorted(deleted.items())), more=bool(beyond))
            self._put(self._of().messages, beyond[0].id, None)
            deleted[beyond[0].queue] = deleted.get(beyond[0].queue, 0) + 1

    def drop(self, op: Drop) -> None:
        """See storage.outbox.Drop."""
        kept = self._of().messages.get(op.message_id)
        if kept is None:
            raise ReissueRefused(op.message_id, "gone")
        old = kept.message
        if old.state is not State.DEAD:
            raise ReissueRefused(op.message_id, old.state.name.lower())
        self._put(self._of().messages, old.id, None)
        number = self._next("audit")
        record = AuditRecord(number, op.now_ms, op.actor, old.queue, old.id, 0)
        self._put(self._of().audit, number, record)

    def reissue(self, op: Reissue) -> ReissueOutcome:
        """See storage.outbox.Reissue."""
        kept = self._of().messages.get(op.message_id)
        if kept is None:
            raise ReissueRefused(op.message_id, "gone")
        old = kept.message
        if old.state is not State.DEAD:
            raise ReissueRefused(op.message_id, old.state.name.lower())
        replaced = None
        for other in self._of().messages.values():
            is_live = other.message.state in {State.WAITING, State.CLAIMED}
            is_same = (other.message.queue, other.supersede_key) == (old.queue, kept.supersede_key)
            if kept.supersede_key and is_live and is_same:
                replaced = other.message
                if not (op.replaces_older and _is_older(replaced, old)):
                    raise ReissueRefused(op.message_id, "live", replaced.id)
        if old.message is None:
            raise ReissueRefused(op.message_id, "erased")
        if replaced is not None:
            self._end(replaced, State.SUPERSEDED, op.now_ms)
        body = old.message
        if _is_over(old, op.now_ms):
            body = body._replace(expires_ms=0)
        fresh = Message(
            id=self._next("message"),
            queue=old.queue,
            state=State.WAITING,
            message=body,
            offset=old.offset,
            destination=old.destination,
            attempts_max=old.attempts_max,
            created_ms=old.created_ms,
            due_ms=op.now_ms,
            reissue_of=old.id,
            generation=old.generation,
            first_id=old.first_id or old.id,
            superseded_by=old.superseded_by,
        )
        self._end(old, State.REISSUED, op.now_ms, reissued_as=fresh.id)
        self._put(self._of().messages, fresh.id, Kept(fresh, kept.key, kept.supersede_key))
        number = self._next("audit")
        record = AuditRecord(number, op.now_ms, op.actor, old.queue, old.id, fresh.id)
        self._put(self._of().audit, number, record)
        return ReissueOutcome(fresh.id, old.queue)

    # -------------------------------------------------------------------------------- reads

    def backlog(self) -> list[Backlog]:
        """Count the messages of each queue. Unlike the engine, the model keeps no counters."""
        found: list[Backlog] = []
        for queue in sorted(self._of().queues):
            messages = list(self._messages(queue))
            counts = (sum(m.state is state for m in messages) for state in State)
            due = (m.due_ms for m in messages if m.state is State.WAITING)
            dead_bytes = sum(map(_body_bytes, self._dead(queue)))
            found.append(Backlog._make((queue, *counts, min(due, default=0), dead_bytes)))
        return found

    def waiting(self, queue: bytes) -> WaitingCounts:
        """See storage.outbox.OutboxReads."""
        waiting = [one for one in self._messages(queue) if one.state is State.WAITING]
        new = [_body_bytes(one) for one in waiting if not one.failure]
        retries = [_body_bytes(one) for one in waiting if one.failure]
        return WaitingCounts(len(new), sum(new), len(retries), sum(retries))

    def waiting_messages(self, queue: bytes) -> list[Message]:
        """See storage.outbox.OutboxReads."""
        waiting = (one for one in self._messages(queue) if one.state is State.WAITING)
        return sorted(one._replace(message=None, said=b"") for one in waiting)

    def undelivered(self, queue: bytes) -> list[Entry]:
        """See storage.outbox.OutboxReads."""
        states = State.WAITING, State.CLAIMED, State.DEAD
        bodies = (one.message for one in self._messages(queue) if one.state in states)
        return [body._replace(payload=b"", properties=b"") for body in bodies if body]

    def first_expiry_ms(self) -> int:
        """See storage.outbox.OutboxReads."""
        return min((at_ms for at_ms, _ in self._deadlines()), default=FOREVER_MS)

    def dead_letters(self, queue: bytes, after: tuple[int, int], limit: int) -> list[Message]:
        """See storage.outbox.OutboxReads."""
        dead = sorted(
            (message.ended_ms, message.id, message)
            for message in self._messages(queue)
            if message.state is State.DEAD and (message.ended_ms, message.id) > after
        )
        return [message for _, _, message in dead[:limit]]

    def find(self, queue: bytes, offset: int) -> Message | None:
        """See storage.outbox.OutboxReads."""
        copies = [one for one in self._messages(queue) if one.offset == offset]
        newest = max(copies, key=lambda one: one.id, default=None)
        return None if newest is None else newest._replace(message=None, said=b"")

    def show(self, message_id: int) -> Message | None:
        """See storage.outbox.OutboxReads."""
        kept = self._of().messages.get(message_id)
        return None if kept is None else kept.message

    def show_many(self, ids: Sequence[int]) -> list[Message | None]:
        """See storage.outbox.OutboxReads."""
        found = [self.show(one) for one in ids]
        sizes = [len(one.message.payload) if one and one.message else 0 for one in found]
        return [one for place, one in enumerate(found) if sum(sizes[:place]) < CLAIM_BYTES_MAX]

    def audit(self, after: int, limit: int) -> list[AuditRecord]:
        """See storage.outbox.OutboxReads."""
        numbers = sorted(number for number in self._of().audit if number > after)
        return [self._of().audit[number] for number in numbers[:limit]]

    def wrong(self) -> Iterator[str]:
        """Yield a sentence for each violated invariant."""
        for message_id, kept in self._of().messages.items():
            message = kept.message
            is_live = message.state in {State.WAITING, State.CLAIMED}
            if message.id != message_id or message_id > self._of().last.get("message", 0):
                yield f"message {message_id} says it is {message.id}"
            if is_live and message.message is None:
                yield f"message {message_id} is to be sent and has no body"
            if is_live != (message.ended_ms == 0):
                yield f"message {message_id} ended at {message.ended_ms}"
            if (message.state is State.CLAIMED) != (message.until_ms > 0):
                yield f"message {message_id} is leased until {message.until_ms}"


def _failed(message: Message, now_ms: int, failure: Failure) -> dict[str, Any]:
    """What a failed attempt changes in a message."""
    failed = (*message.failed_attempts, FailedAttempt(now_ms, failure))[-FAILED_ATTEMPTS_KEPT:]
    return {"attempts": message.attempts + 1, "failure": failure, "failed_attempts": failed}


def _is_older(one: Message, other: Message) -> bool:
    return (one.first_id or one.id) < (other.first_id or other.id)


def _body_bytes(message: Message) -> int:
    return 0 if message.message is None else message.message.size


def _is_over(message: Message, now_ms: int) -> bool:
    assert message.message is not None
    return 0 < message.message.expires_ms <= now_ms
