"""The interface of the outbox: durable queues whose messages are leased to one worker at a time.

The broker *enqueues* a message. A worker *claims* it, sends it and *settles* it. A message that
cannot be delivered becomes a *dead letter*, which an operator can *reissue*. Each of these is an
operation of a Batch, so it can share its transaction with others; ``Store.outbox`` reads.

A slow worker must not change a message that another worker has taken over. So each ClaimNext gets a
new claim number, which Extend, Settle and Release must present. They are refused with ClaimNotHeld
if the message was claimed again, superseded, settled or purged, or if its lease has ended. Of two
conflicting operations, the first to commit wins.

A lease ends at ``until_ms``, even before Reap returns the message to its queue. No operation reads
a clock or draws a random number: the caller provides ``now_ms``.

An attempt counts when a message is settled or reaped, not when it is claimed or released. If
attempt number ``attempts_max`` fails, the message becomes a dead letter, which keeps its body for a
reissue. In any other final state, the body is deleted.

For example, a sink moves its cursor and enqueues what it passed in one operation, and then::

    Advance(consumer_id, incarnation, cursor=offset, enqueue=[Enqueue(b"hook", entry, now_ms)])
    ClaimNext(b"hook", now_ms, until_ms=now_ms + 60_000)       # the outcome has the messages
    Settle(message.credential, now_ms)                         # it was delivered, or
    Settle(message.credential, now_ms, Failure.THROTTLED, due_ms=now_ms + 5_000)
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, IntEnum, unique
from typing import Final, NamedTuple, Protocol

from storage.api.entry import Entry
from storage.api.outcome import Operation

QUEUE_BYTES_MAX: Final = 255
"""Longest name of a queue. Names that begin with $ are the broker's own."""

SESSIONS: Final = b"$sessions"
"""The queue of messages that sessions could not deliver. Message.destination is the client id."""

SAID_BYTES_MAX: Final = 1000
"""How much of a receiver's answer a message keeps."""

RETRY_DELAYS_MS: Final = (5_000, 30_000, 120_000, 600_000, 1_800_000)
"""Time from a failed attempt to the next one: about 43 minutes until a message is a dead letter."""

ATTEMPTS_MAX: Final = len(RETRY_DELAYS_MS) + 1
"""The first attempt, and one after each delay."""

DAY_OF_RETRIES_MS: Final[tuple[int, ...]] = RETRY_DELAYS_MS + (3_600_000,) * 23
"""Delays that outlast an outage: about a day until a message is a dead letter. No delay exceeds an
hour, so that a message is delivered soon after the outage ends."""

FAILED_ATTEMPTS_KEPT: Final = 10
"""A message remembers this many of its latest failed attempts."""

FOREVER_MS: Final = (1 << 63) - 1
"""The end time of a lease that lasts until the broker restarts (``Reap.all_leases``)."""

CLAIM_MESSAGES_MAX: Final = 256
CLAIM_BYTES_MAX: Final = 4 << 20
"""The limits of one ClaimNext. A larger message is claimed alone."""


# ---------------------------------------------------------------------------- legal moves


@unique
class State(IntEnum):
    """The state of a message in an outbox queue. The numbers are stored, and never change."""

    WAITING = 0
    """The message is due at ``due_ms``, and is leased to no worker."""
    CLAIMED = 1
    """The message is leased to a worker until ``until_ms``."""
    DONE = 2
    """The message was delivered."""
    DEAD = 3
    """The message is a dead letter, and is sent again only if an operator reissues it."""
    SUPERSEDED = 4
    """A newer message with the same ``supersede_key`` replaced the message."""
    EXPIRED = 5
    """The message expired before it was sent."""
    REISSUED = 6
    """A dead letter that a new message replaces."""


LIVE: Final = frozenset({State.WAITING, State.CLAIMED})
"""States of messages that may still be sent."""


@unique
class Failure(IntEnum):
    """Why an attempt to deliver a message failed. The numbers are stored, and never change."""

    NONE = 0
    REJECTED = 1
    """The receiver rejected the message permanently."""
    THROTTLED = 2
    """The receiver asked for fewer messages."""
    UNAVAILABLE = 3
    """The receiver could not be reached."""
    INDETERMINATE = 4
    """The receiver failed or did not answer, so the message may have arrived."""
    EXPIRED = 5
    UNREADABLE = 6
    """The stored message is damaged, or its encryption key is missing."""
    UNEXPECTED = 7
    """The sender failed with an unexpected error."""
    LAPSED = 8
    """The lease ended because the worker stopped or was too slow."""
    TOO_LARGE = 9
    """The message exceeds the client's Maximum Packet Size."""
    UNDELIVERABLE = 10
    """The client did not acknowledge the message within ``max_delivery_attempts``."""


@unique
class MessageEvent(Enum):
    """An event in the life of a message."""

    CLAIM = "a worker claimed it"
    EXTEND = "the worker extended its lease"
    RELEASE = "the worker gave it back unsent"
    DONE = "it was delivered"
    RETRY = "an attempt failed, or the lease ended"
    EXHAUST = "the last attempt failed"
    DEAD = "it cannot be delivered"
    EXPIRE = "its deadline passed"
    SUPERSEDE = "a newer message has its supersede key"
    REISSUE = "an operator reissued it"


MOVES: Final[dict[State, dict[MessageEvent, State]]] = {
    State.WAITING: {
        MessageEvent.CLAIM: State.CLAIMED,
        MessageEvent.EXPIRE: State.EXPIRED,
        MessageEvent.SUPERSEDE: State.SUPERSEDED,
        MessageEvent.DEAD: State.DEAD,
    },
    State.CLAIMED: {
        MessageEvent.EXTEND: State.CLAIMED,
        MessageEvent.RELEASE: State.WAITING,
        MessageEvent.DONE: State.DONE,
        MessageEvent.RETRY: State.WAITING,
        MessageEvent.EXHAUST: State.DEAD,
        MessageEvent.DEAD: State.DEAD,
        MessageEvent.EXPIRE: State.EXPIRED,
        MessageEvent.SUPERSEDE: State.SUPERSEDED,
    },
    State.DONE: {},
    State.DEAD: {MessageEvent.REISSUE: State.REISSUED},
    State.SUPERSEDED: {},
    State.EXPIRED: {},
    State.REISSUED: {},
}
"""The state machine, as state -> event -> next state. A missing key is an illegal transition. Only
Purge, Trim and Drop delete messages."""

SETTLED_BY: Final[dict[Failure, MessageEvent]] = {
    Failure.NONE: MessageEvent.DONE,
    Failure.REJECTED: MessageEvent.DEAD,
    Failure.THROTTLED: MessageEvent.RETRY,
    Failure.UNAVAILABLE: MessageEvent.RETRY,
    Failure.INDETERMINATE: MessageEvent.RETRY,
    Failure.EXPIRED: MessageEvent.EXPIRE,
    Failure.UNREADABLE: MessageEvent.DEAD,
    Failure.UNEXPECTED: MessageEvent.RETRY,
}
"""The event that follows from each result that a worker can report."""


# ---------------------------------------------------------------------------------- values


class Credential(NamedTuple):
    """States under which claim a message is leased to a worker.

    claim: 1, 2, 3, ... in each database: one number for each ClaimNext, never used again.
    """

    message_id: int
    claim: int


class FailedAttempt(NamedTuple):
    """When and why one attempt to deliver a message failed."""

    at_ms: int
    failure: Failure


class Message(NamedTuple):
    """A message in an outbox queue, with its delivery state. Times are in milliseconds.

    id: a number that is unique in this database, and never reused.
    queue: the name of the queue.
    state: the delivery state.
    message: the topic and payload as an ``Entry`` with offset 0, or None if they were erased. The
        entry's ``expires_ms`` is the deadline for delivery.
    offset: the offset of the original message in the history, or 0.
    destination: the receiver, such as a client id, if the queue has several receivers.
    attempts: the number of attempts so far.
    attempts_max: the maximum number of attempts, or 0 for no limit.
    created_ms: when the message was enqueued. A reissue keeps this time.
    due_ms: when the next attempt is due, or when the last attempt was due.
    until_ms: when the lease ends, or 0.
    ended_ms: when the message reached its final state, or 0.
    failure: why the last attempt failed.
    claim: the number of the latest claim, or 0 if the message was never claimed.
    reissue_of: the id of the dead letter that this message replaces.
    reissued_as: the id of the message that replaces this dead letter.
    said: the receiver's latest answer to a failed attempt. A claim does not return the answer.
    failed_attempts: the latest failed attempts as ``(at_ms, failure)``, oldest first.
    generation: the name of the epoch in which a sink first claimed the message, or "". A message
        from a store without epochs has the generation instead.
    first_id: the id that the message had before any reissue, or 0 if it is no reissue.
    superseded_by: the id of a newer, delivered message with the same supersede key, or 0.

    The last four fields are cleared when the message ends, unless it is a dead letter.
    """

    id: int
    queue: bytes
    state: State
    message: Entry | None
    offset: int = 0
    destination: bytes = b""
    attempts: int = 0
    attempts_max: int = 0
    created_ms: int = 0
    due_ms: int = 0
    until_ms: int = 0
    ended_ms: int = 0
    failure: Failure = Failure.NONE
    claim: int = 0
    reissue_of: int = 0
    reissued_as: int = 0
    said: bytes = b""
    failed_attempts: tuple[FailedAttempt, ...] = ()
    generation: str = ""
    first_id: int = 0
    superseded_by: int = 0

    def __repr__(self) -> str:
        """Without payload, topic and names (P13)."""
        return f"Message({self.id}, {self.state.name}, {self.failure.name})"

    @property
    def credential(self) -> Credential:
        """Identifies the message and its claim, so that the store can refuse a late report."""
        return Credential(self.id, self.claim)


class Backlog(NamedTuple):
    """The counts of one queue: how many messages it has in each state, until they are purged.

    oldest_due_ms: when the first waiting message is due, or 0 if no message waits.
    dead_bytes: the size of the dead letters that have a body (``Entry.size``).
    """

    queue: bytes
    waiting: int = 0
    claimed: int = 0
    done: int = 0
    dead: int = 0
    superseded: int = 0
    expired: int = 0
    reissued: int = 0
    oldest_due_ms: int = 0
    dead_bytes: int = 0


class WaitingCounts(NamedTuple):
    """The number and size (``Entry.size``) of the waiting messages of one queue.

    new: the messages that have never failed.
    retries: the messages that await a retry.
    """

    new: int = 0
    new_bytes: int = 0
    retries: int = 0
    retry_bytes: int = 0


class AuditRecord(NamedTuple):
    """One dead letter that somebody reissued or dropped.

    number: 1, 2, 3, ... in each database.
    actor: the name of the user who asked.
    new_id: the message that replaces the dead letter; 0 means that it was dropped.
    """

    number: int
    at_ms: int
    actor: bytes
    queue: bytes
    message_id: int
    new_id: int


class DeadLetter(NamedTuple):
    """A delivery that a session gives up (Advance.dead): it enters SESSIONS as a dead letter.

    message: the message, which keeps its offset.
    erase: keep no body.
    said: the receiver's reason, which is kept with the body.
    """

    message: Entry
    failure: Failure
    at_ms: int
    attempts: int = 0
    erase: bool = False
    said: bytes = b""


# ------------------------------------------------------------------------------ operations


@dataclass(frozen=True, slots=True)
class Enqueue(Operation["Enqueued"]):
    """Add a message to a queue. The queue is made if it is new.

    message: the body, which is not sent after its ``expires_ms``.
    not_before_ms: when the message is due, or 0 for immediately.
    key: an idempotency key. If the queue has a message with this key, in any state, nothing is
        added.
    supersede_key: a waiting or leased message of the queue with this key is superseded. Both keys
        are optional, and are stored as hashes.
    attempts_max: after how many failed attempts the message becomes a dead letter, or 0 for no
        limit.
    failure: the result of a first attempt that the caller has already made, or NONE. The message
        then awaits its second attempt at ``not_before_ms``, or is a dead letter.
    said: the receiver's answer to that attempt.
    Outcome: Enqueued.
    """

    queue: bytes
    message: Entry
    now_ms: int
    not_before_ms: int = 0
    key: bytes = b""
    supersede_key: bytes = b""
    destination: bytes = b""
    attempts_max: int = ATTEMPTS_MAX
    failure: Failure = Failure.NONE
    said: bytes = field(default=b"", repr=False)


class Enqueued(NamedTuple):
    """The result of adding a message to a queue, as ``Producer.enqueue`` does.

    id: the id of the message.
    is_new: False if nothing was added, because message ``id`` has the same idempotency key.
    superseded: the id of the message that the new message replaces, or 0.
    """

    id: int
    is_new: bool
    superseded: int = 0


@dataclass(frozen=True, slots=True)
class ClaimNext(Operation["Claimed"]):
    """Claim the due messages of a queue, in the order of their due times and then their ids.

    A message whose deadline has passed expires instead, and an unreadable message becomes a dead
    letter. A message whose last lease lapsed is claimed alone, so that it cannot make other
    messages fail if it crashes the worker.

    until_ms: the end of the lease.
    limit: the most messages to claim, from 1 to CLAIM_MESSAGES_MAX.
    bytes_max: the most payload bytes to claim. One message is claimed in any case.
    after: claim only messages that sort after this (due_ms, id).
    generation: becomes ``Message.generation`` of the claimed messages that have none.
    is_early: also claim messages that are not due yet.

    Outcome: Claimed.
    """

    queue: bytes
    now_ms: int
    until_ms: int
    limit: int = CLAIM_MESSAGES_MAX
    bytes_max: int = CLAIM_BYTES_MAX
    after: tuple[int, int] = (0, 0)
    generation: str = ""
    is_early: bool = False


class Claimed(NamedTuple):
    """The result of claiming messages from a queue, as ``Worker.claim`` does.

    messages: the messages that are now leased to the worker.
    expired: the ids of messages that were not claimed because they had expired.
    unreadable: the ids of messages that could not be read, and became dead letters.
    more: whether further messages may be due.
    """

    messages: tuple[Message, ...]
    expired: tuple[int, ...] = ()
    unreadable: tuple[int, ...] = ()
    more: bool = False


@dataclass(frozen=True, slots=True)
class Extend(Operation[None]):
    """Move the end of a lease to ``until_ms``, never back. Outcome: None or ClaimNotHeld."""

    credential: Credential
    now_ms: int
    until_ms: int


@dataclass(frozen=True, slots=True)
class Settle(Operation[State]):
    """Report the result of an attempt. SETTLED_BY determines what happens to the message.

    failure: why the attempt failed, or NONE if the message was delivered.
    due_ms: when to try again, if the failure allows that; not before ``now_ms``.
    said: the receiver's answer. The message keeps it with its body, unless that is too large.
    erase: if the message becomes a dead letter, keep neither its body nor the answer.
    is_counted: if False, a failure that allows a retry is recorded, but uses up no attempt. A
        rejection is then not among the failed attempts: the worker has not sent the message.
    Outcome: the State of the message now, or ClaimNotHeld. Raises ValueError for a failure that
    workers do not report.
    """

    credential: Credential
    now_ms: int
    failure: Failure = Failure.NONE
    due_ms: int = 0
    said: bytes = field(default=b"", repr=False)
    erase: bool = False
    is_counted: bool = True

    def __post_init__(self) -> None:
        if self.failure not in SETTLED_BY:
            raise ValueError(f"a worker does not report {self.failure.name}")


@dataclass(frozen=True, slots=True)
class Release(Operation[None]):
    """Give a claimed message back: it keeps its place in the queue, and no attempt counts.

    Outcome: None or ClaimNotHeld.
    """

    credential: Credential
    now_ms: int


@dataclass(frozen=True, slots=True)
class Reap(Operation["Reaped"]):
    """Return up to ``limit`` messages whose lease has ended to their places in their queues. An
    attempt counts, so a message may become a dead letter.

    all_leases: end the running leases too. This is for a start, when all earlier workers are gone.
    spares: in the queues whose names begin with this, the lapse is recorded but uses up no attempt.
    Outcome: Reaped.
    """

    now_ms: int
    limit: int
    all_leases: bool = False
    spares: bytes | None = None


class Reaped(NamedTuple):
    """The outcome of Reap: the ids of the messages, by their new state.

    more: another Reap would find more.
    """

    waiting: tuple[int, ...]
    dead: tuple[int, ...]
    more: bool


@dataclass(frozen=True, slots=True)
class ExpireWaiting(Operation["ExpiredWaiting"]):
    """Expire up to ``limit`` waiting messages whose deadline has passed, even if they are not due.

    Outcome: ExpiredWaiting.
    """

    now_ms: int
    limit: int


class ExpiredWaiting(NamedTuple):
    """The outcome of ExpireWaiting.

    queues: the queue of each message that has expired.
    more: another ExpireWaiting may find more.
    """

    queues: tuple[bytes, ...]
    more: bool


@dataclass(frozen=True, slots=True)
class Reissue(Operation["ReissueOutcome"]):
    """Replace a dead letter by a new message with its body, due at once. The new message takes over
    the keys, and the deadline if that has not passed. The audit records it.

    replaces_older: if the live message with the same supersede key is the reissue of an older
        message, supersede that message instead of refusing.

    Outcome: ReissueOutcome. The outcome is ReissueRefused if the message is not a dead letter, has
    no body, or shares its supersede key with a live message.
    """

    message_id: int
    now_ms: int
    actor: bytes
    replaces_older: bool = False


class ReissueOutcome(NamedTuple):
    """Outcome of Reissue."""

    id: int
    queue: bytes


@dataclass(frozen=True, slots=True)
class Drop(Operation[None]):
    """Delete a dead letter, and add an audit record.

    Outcome: None, or ReissueRefused if the message is not a dead letter.
    """

    message_id: int
    now_ms: int
    actor: bytes


@dataclass(frozen=True, slots=True)
class Purge(Operation["PurgeOutcome"]):
    """Delete up to ``limit`` ended messages, oldest first, and as many audit records.

    done_before_ms: delete messages, except dead letters, that ended before this time.
    dead_before_ms: delete dead letters that ended before this time.
    queue: the queue; b"" means all queues.
    audit_before_ms: delete audit records from before this time.

    A time of 0 deletes nothing. Outcome: PurgeOutcome.
    """

    done_before_ms: int
    dead_before_ms: int
    limit: int
    queue: bytes = b""
    audit_before_ms: int = 0


class PurgeOutcome(NamedTuple):
    """The outcome of Purge.

    more: another Purge would delete more.
    """

    messages: int
    audit: int
    more: bool


@dataclass(frozen=True, slots=True)
class Trim(Operation["Trimmed"]):
    """Delete up to ``limit`` dead letters, oldest first, while there are too many.

    queue_max: the most dead letters of one queue.
    queue_bytes_max: the most bytes of these.
    all_max: the most dead letters of all queues together.
    all_bytes_max: the most bytes of these.

    Outcome: Trimmed.
    """

    queue_max: int
    queue_bytes_max: int
    all_max: int
    all_bytes_max: int
    limit: int

    def beyond(self, queues: Sequence[Backlog]) -> Sequence[Backlog]:
        """Return the queues among which the oldest dead letter must be deleted.

        The result is one queue that exceeds its limit, all queues if the total exceeds a limit, or
        an empty list.
        """
        for queue in queues:
            if queue.dead > self.queue_max or queue.dead_bytes > self.queue_bytes_max:
                return [queue]
        is_full = sum(queue.dead for queue in queues) > self.all_max
        is_large = sum(queue.dead_bytes for queue in queues) > self.all_bytes_max
        return queues if is_full or is_large else []


class Trimmed(NamedTuple):
    """The outcome of Trim.

    deleted: (queue, count), in the order of the names.
    more: another Trim would delete more.
    """

    deleted: tuple[tuple[bytes, int], ...]
    more: bool


@dataclass(frozen=True, slots=True)
class RenameQueue(Operation[None]):
    """Give a queue another name. Its messages keep their ids and states. Outcome: None.

    If a queue has the new name already, the messages join that queue, and lose their keys. Only
    then does each message cost a write.
    """

    old: bytes
    new: bytes


@dataclass(frozen=True, slots=True)
class Readdress(Operation[None]):
    """Give the messages in SESSIONS for one client id to another client id. Outcome: None."""

    old: bytes
    new: bytes


OutboxOp = (
    Enqueue
    | ClaimNext
    | Extend
    | Settle
    | Release
    | Reap
    | ExpireWaiting
    | Reissue
    | Drop
    | Purge
    | Trim
    | RenameQueue
    | Readdress
)


# ----------------------------------------------------------------------------------- reads


class OutboxReads(Protocol):
    """Reads of committed batches (Store.outbox)."""

    async def backlog(self) -> list[Backlog]:
        """Return the counts of every queue, in the order of the names. A queue costs two reads."""
        ...

    async def waiting(self, queue: bytes) -> WaitingCounts:
        """Count the waiting messages of a queue. Each message costs a read."""
        ...

    async def waiting_messages(self, queue: bytes) -> list[Message]:
        """Return a queue's waiting messages by id, without bodies. Each message costs a read."""
        ...

    async def undelivered(self, queue: bytes) -> list[Entry]:
        """Return the waiting, claimed and dead messages of a queue, without payload and properties.

        Each message costs two reads. A message whose state changes meanwhile may be listed twice,
        or be missing. Damaged and erased messages are left out.
        """
        ...

    async def first_expiry_ms(self) -> int:
        """Return the earliest deadline of all waiting messages, or FOREVER_MS."""
        ...

    async def dead_letters(
        self, queue: bytes, after: tuple[int, int] = (0, 0), limit: int = 100
    ) -> list[Message]:
        """Return dead letters in the order of their ``ended_ms``. A damaged body is returned as
        None.

        after: (ended_ms, id) of the last dead letter of the page before.
        """
        ...

    async def newest_dead_letters(
        self, queue: bytes, before: tuple[int, int] = (FOREVER_MS, 0), limit: int = 100
    ) -> list[Message]:
        """Like ``dead_letters``, in the reverse order."""
        ...

    async def find(self, queue: bytes, offset: int) -> Message | None:
        """Return a queue's copy of a message of the history, without its body and ``said``.

        After a reissue, the newest copy is returned. Each message of the queue may cost a read. Of
        the finished messages that are not dead letters, only the newest 20,000 are searched.
        """
        ...

    async def show(self, message_id: int) -> Message | None:
        """Return a message, or None if it does not exist. Raises MessageDamaged."""
        ...

    async def show_many(self, ids: Sequence[int]) -> list[Message | None]:
        """Return messages in one read, with None for each that is missing or damaged.

        The list ends early, with the message at which the payloads reach CLAIM_BYTES_MAX.
        """
        ...

    async def audit(self, after: int = 0, limit: int = 100) -> list[AuditRecord]:
        """Return the audit records with numbers above ``after``, in order."""
        ...
