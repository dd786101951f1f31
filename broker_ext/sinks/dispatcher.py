"""Sends the outbox messages of one sink: claims them, passes them to the sender, and settles them.

*Claiming* reserves (*leases*) a message for the *sender*, which talks to the destination.
*Settling* stores the result, and counts an attempt. *Releasing* returns a message to its queue
without counting an attempt. A message is released if the destination certainly did not accept it:
the destination is unreachable or refuses the sink as a whole, or a pause or shutdown begins before
the message's turn. A message that may have arrived is released only while a failing webhook is
probed with other messages (``sinks.search``). A send that fails while the sink is paused postpones
its message, so that the next pause ends with another message. Whether that send also counts as an
attempt depends on ``SinkSettings.counts_probes``.

To save commits, a claim shares the commit that enqueues the message. A settlement shares the commit
of the sink's next message, or is submitted after SETTLE_S.

A sink's leases last until the broker stops. The next start ends all leases, so any message whose
settlement was not committed is sent again.
"""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, Protocol

from broker_ext.bridges.sending import REJECTIONS_MAX
from broker_ext.config.sinks import SinkSettings
from broker_ext.connections.connection_set import ConnectionSet
from broker_ext.metrics.counters import DropReason, SinkFigures
from broker_ext.sinks.failing import FailingMessages
from broker_ext.sinks.quota import OutboxQuota
from broker_ext.sinks.search import QueueSearch, SearchStep
from storage.api import Entry, Outcome
from storage.api.outbox import (
    CLAIM_MESSAGES_MAX,
    FOREVER_MS,
    LIVE,
    Claimed,
    ClaimNext,
    Failure,
    Message,
    Release,
    Settle,
    State,
)
from storage.commit.committer import Committer
from storage.commit.pending import Done
from storage.commit.policy import Wait
from storage.commit.queues import next_attempt_ms
from storage.system.tasks import Tasks

log = logging.getLogger("amqtt_durable.sinks")

SETTLE_S: Final = 0.1
"""How long a settlement waits for the next message, to save a commit."""
PAUSE_MS: Final = (1_000, 60_000)
"""The first and the longest pause of a destination that fails."""
ERRORS_BEFORE_PAUSE: Final = 5
"""How many server errors in a row make the sink pause."""


class Outgoing(NamedTuple):
    """A message as a sender gets it.

    id: the message's id in the outbox. A reissued dead letter gets a new id.
    event_id: the same for every attempt and reissue, so that a receiver recognises duplicates.
    attempt: the number of this attempt, starting at 1.
    created_ms: when the message was enqueued, by the wall clock.
    """

    id: int
    event_id: str
    attempt: int
    created_ms: int
    message: Entry

    def __repr__(self) -> str:
        """Without the payload (P13)."""
        return f"Outgoing({self.id}, attempt {self.attempt})"


class SendResult(NamedTuple):
    """The result of a send.

    failure: NONE if the receiver has the message, and UNAVAILABLE if the receiver certainly
        accepted nothing.
    detail: the sender's own text for the log, such as "HTTP 503".
    retry_at_ms: when the receiver wants the next attempt, or 0 if the receiver did not say.
    said: the first line of the receiver's answer, for the dead letter only.
    """

    failure: Failure = Failure.NONE
    detail: str = ""
    retry_at_ms: int = 0
    said: bytes = b""

    @property
    def is_unclear(self) -> bool:
        """Whether the send failed in a way that either the message or the destination may cause."""
        return self.failure is Failure.INDETERMINATE and not self.retry_at_ms

    def __repr__(self) -> str:
        """Without the receiver's answer (P13)."""
        return f"SendResult({self.failure.name}, {self.detail!r})"


class Destination(Protocol):
    """Sends to one kind of destination."""

    window: int
    """How many sends may be in flight. The number may change."""
    ordered: bool
    """Whether messages are sent in the order of the history."""
    is_ready: bool
    """Whether messages can be sent now."""
    problem: str
    """What is wrong with the connection, or "" if it works. The text has no secret."""

    async def open(
        self, on_change: Callable[[], None], db_id: str, connection_set: ConnectionSet
    ) -> None:
        """Prepare to send, without waiting for a connection. Call ``read_files`` first.

        on_change: called when ``is_ready`` becomes true or ``problem`` changes.
        db_id: the identity of the store.
        connection_set: what the broker's MQTT connections share.
        """
        ...

    def read_files(self) -> None:
        """Load secrets and certificates. May be called again while messages are being sent.

        Raises ValueError, which names the unusable file, and then changes nothing.
        """
        ...

    async def send(self, outgoing: Outgoing) -> SendResult:
        """Send one message and wait for the answer.

        An ordered sender must write before its first await. If the call is cancelled, the message
        may have been sent.
        """
        ...

    async def close(self) -> None:
        """Close connections. May be called twice."""
        ...


class CircuitBreaker:
    """Pauses sending to a failing destination. Times are ``now_ms`` of the clock.

    A pause begins if the destination cannot be reached, asks for fewer messages, or answers
    ERRORS_BEFORE_PAUSE errors in a row. It lasts 1 s, 2 s, 4 s, ... 60 s, or longer if the
    destination asks for that. After a pause, a single message is sent as a probe, and the others
    follow if the probe is accepted or rejected.

    After REJECTIONS_MAX rejections in a row, each rejection begins the shortest pause: a backlog
    does not turn into dead letters before anybody can react, and a run of bad messages still ends.
    """

    def __init__(self) -> None:
        self.until_ms = 0
        self.why = ""
        """The cause of the last pause."""
        self.is_unclear = False
        """Whether the pause may be the fault of some messages, and not of the destination."""
        self._count = 0
        self._errors = 0
        self._rejections = 0

    @property
    def is_failing(self) -> bool:
        """Whether the destination has accepted nothing since the last pause began."""
        return self._count > 0

    def limit(self, window: int, now_ms: int) -> int:
        """How many sends may be in flight."""
        if now_ms < self.until_ms:
            return 0
        return min(window, 1) if self.is_failing else window

    def note(self, sent: SendResult, now_ms: int) -> bool:
        """Record the result of a send, and return whether a pause begins."""
        is_paused = now_ms < self.until_ms  # the send was in flight when the pause began
        if sent.failure in {Failure.NONE, Failure.REJECTED}:
            self._errors = 0
            self._rejections = self._rejections + 1 if sent.failure else 0
            if not is_paused:
                self.end()
                if self._rejections >= REJECTIONS_MAX:
                    self._begin(f"every message is rejected ({sent.detail})", now_ms, 0)
            return self.is_failing and not is_paused
        if sent.failure not in {Failure.THROTTLED, Failure.UNAVAILABLE, Failure.INDETERMINATE}:
            return False  # it says nothing about the destination
        if is_paused:
            self.until_ms = max(self.until_ms, sent.retry_at_ms)
            self.is_unclear &= sent.is_unclear
            return False
        self._errors += 1
        if sent.is_unclear and not self.is_failing and self._errors < ERRORS_BEFORE_PAUSE:
            return False
        self._begin(sent.detail or sent.failure.name.lower(), now_ms, sent.retry_at_ms)
        self.is_unclear = sent.is_unclear
        return True

    def end(self) -> None:
        """End the pause, because the destination works."""
        self.until_ms = self._count = 0
        self.is_unclear = False

    def _begin(self, why: str, now_ms: int, not_before_ms: int) -> None:
        self.why = why
        self._errors = 0
        self._count += 1
        shortest_ms, longest_ms = PAUSE_MS
        pause_ms = min(shortest_ms << min(self._count - 1, 16), longest_ms)
        self.until_ms = max(now_ms + pause_ms, not_before_ms)


class Dispatcher:
    """Sends the messages of one sink.

    generation: the store's generation. Event ids include it, because offsets may be reused after a
        restore. A message keeps the generation of its first claim.
    outbox: the counts of the sink's messages in the outbox.
    join: arranges a call of ``collect`` when the open batch is closed.
    on_freed: called when the outbox may have capacity for more messages.
    on_trouble: called with the reason why messages cannot be delivered, or "" if all can be.
    drop: counts messages that are given up.
    """

    def __init__(
        self,
        settings: SinkSettings,
        sender: Destination,
        committer: Committer,
        metrics: SinkFigures,
        *,
        generation: str,
        outbox: OutboxQuota,
        join: Callable[[], None],
        on_freed: Callable[[], None],
        on_trouble: Callable[[str], None],
        drop: Callable[[DropReason, int], None],
    ) -> None:
        self.name = settings.name
        self.pauses = CircuitBreaker()
        self.is_due = True
        """Whether the outbox may have messages to claim."""
        self._sender = sender
        self._committer = committer
        self._clock = committer.clock
        self._metrics = metrics
        self._generation = generation
        self._retry_delays_ms = tuple(int(s * 1000) for s in settings.retry)
        # A node of 0.6.0 would refuse ``Settle.is_counted``. Only a new store format keeps an
        # upgraded node from becoming the owner of such nodes, and 0.7.0 has the format of 0.6.0.
        self._counts_probes = settings.counts_probes or committer.is_replicated
        self._outbox = outbox
        self._join = join
        self._on_freed = on_freed
        self._on_trouble = on_trouble
        self._drop = drop
        self._waiting: deque[Message] = deque()
        self._tasks = Tasks()
        self._sends: set[int] = set()
        """Ids of the messages that are being sent."""
        self._settlements: list[tuple[Settle, Done]] = []
        self._suspect = 0
        """The id of a claimed message whose previous lease lapsed, or 0.

        That message may have crashed the broker. It is sent while no other message is claimed, so
        that another crash costs no other message an attempt.
        """
        self._search = QueueSearch(keeps_topic_order=sender.window == 1)
        self._failing = FailingMessages()
        self._is_claiming = False
        self._is_stopping = False

    @property
    def leased(self) -> int:
        """How many messages are claimed."""
        return len(self._waiting) + len(self._sends)

    # ------------------------------------------------------------------------ life cycle

    def note_enqueued(self) -> None:
        """Note that the outbox has new messages, or gets them with the open batch."""
        self.is_due = self._search.has_new_messages = True

    def wake(self) -> None:
        """Look for messages that are due."""
        self.note_enqueued()
        self._dispatch()

    def retry_now(self) -> None:
        """End a pause: the credentials may have changed."""
        self.pauses.until_ms = 0
        self.wake()

    def look(self, oldest_due_ms: int) -> None:
        """Called each second. Continue if a pause has ended, or the first queued message is due.

        oldest_due_ms: when the first queued message is due, or 0 if the queue is empty.
        """
        if 0 < oldest_due_ms <= self._clock.now_ms():
            self.is_due = True
            if self.pauses.is_unclear and not self._sender.ordered:
                self._search.begin(self._clock.now_ms())
        self._dispatch()

    async def stop(self, grace_s: float) -> None:
        """Release the unsent messages, and wait up to ``grace_s`` for the sends in flight."""
        self._is_stopping = True
        self._release_waiting()
        await self._tasks.wait(grace_s)
        await self.abandon()
        self._submit_settlements()

    async def abandon(self) -> None:
        """Cancel what is in flight, and settle nothing."""
        self._is_stopping = True
        await self._tasks.cancel()

    # -------------------------------------------------------------------------- claiming

    def collect(self) -> None:
        """Add pending settlements and a claim to the open batch.

        The claim also covers the messages that the same batch enqueues.
        """
        self._submit_settlements()
        quota = self._quota()
        if self.is_due and quota > 0:
            self.is_due = False
            self._claim(min(quota, CLAIM_MESSAGES_MAX), SearchStep.NONE)

    def _claim(self, limit: int, step: SearchStep) -> None:
        self._is_claiming = True
        queue, now_ms = self.name.encode(), self._clock.now_ms()
        after = self._search.tried_through if step is SearchStep.UNTRIED else (0, 0)
        op = ClaimNext(queue, now_ms, FOREVER_MS, limit, after=after, generation=self._generation)
        self._committer.submit(op, partial(self._claimed, step), retry=False)

    def _claimed(self, step: SearchStep, claimed: Outcome) -> None:
        self._is_claiming = False
        if not isinstance(claimed, Claimed):  # the committer logs it
            self.is_due = True
            return
        if claimed.messages and claimed.messages[0].failure is Failure.LAPSED:
            self._suspect = claimed.messages[0].id
        if step is SearchStep.NONE or self._is_stopping:
            self._waiting += claimed.messages
        elif claimed.messages and self._search.must_skip(claimed.messages[0], step):
            self._search.move_past(claimed.messages[0], step)
            self._release(claimed.messages[0])
        elif claimed.messages:
            self._start_send(claimed.messages[0], step)
        elif not claimed.more:
            self._search.finish()
        for number in claimed.unreadable:
            log.error(
                "security: sink %r: message %d cannot be read (damaged, or encrypted with "
                "another key); it is a dead letter",
                self.name,
                number,
            )
        self._metrics.dead += len(claimed.unreadable)
        self._drop(DropReason.DAMAGED, len(claimed.unreadable))
        self._count_removed(len(claimed.unreadable))
        self._failing.note_ended(claimed.unreadable)
        self.count_expired(len(claimed.expired))
        self.is_due |= claimed.more
        self._dispatch()

    def count_expired(self, count: int) -> None:
        """Count messages that expired while they waited in the outbox."""
        self._metrics.expired += count
        self._drop(DropReason.EXPIRED, count)
        if count:
            self._failing.note_expired(self._clock.now_ms())
        self._count_removed(count)

    def _count_removed(self, count: int) -> None:
        if count:
            self._outbox.note_removed(count)
            self._on_freed()

    def _dispatch(self) -> None:
        """Send what waits, and claim more, if that is worth a commit."""
        self._on_trouble(self._sender.problem or self._trouble)
        if self._is_stopping or self.pauses.until_ms > self._clock.now_ms():
            self._release_waiting()
            if self._search.step is not SearchStep.NONE and self._may_claim and not self._sends:
                self._claim(1, self._search.step)
            return
        limit = self.pauses.limit(self._sender.window, self._clock.now_ms())
        while self._waiting and len(self._sends) < limit:
            if self._sends and self._waiting[0].id == self._suspect:
                return
            self._start_send(self._waiting.popleft(), SearchStep.NONE)
        if self.is_due and self._quota() >= max(self._window // 4, 1):
            self._join()

    @property
    def _trouble(self) -> str:
        if self.pauses.is_failing:
            return self.pauses.why
        return "too many messages await a retry" if self._is_clogged else self._failing.trouble

    @property
    def _is_clogged(self) -> bool:
        """Whether a webhook's retries take the place of new messages in the outbox."""
        return self._outbox.has_too_many_retries and not self._sender.ordered

    @property
    def _window(self) -> int:
        """How many messages may be claimed at a time.

        If order does not matter, this is twice the number of concurrent sends, so that the next
        send can start without waiting for a commit.
        """
        limit = self.pauses.limit(self._sender.window, self._clock.now_ms())
        return limit if self._sender.ordered or self.pauses.is_failing else 2 * limit

    @property
    def _may_claim(self) -> bool:
        is_blocked = self._is_claiming or self._is_stopping or self._suspect
        return self._sender.is_ready and not is_blocked

    def _quota(self) -> int:
        """How many messages may be claimed now."""
        return self._window - self.leased if self._may_claim else 0

    # --------------------------------------------------------------------------- sending

    def _start_send(self, message: Message, step: SearchStep) -> None:
        self._sends.add(message.id)
        self._tasks.spawn(self._deliver(message, step))

    async def _deliver(self, message: Message, step: SearchStep) -> None:
        try:
            sent = await self._send(message)
        finally:
            self._sends.remove(message.id)
        now_ms = self._clock.now_ms()
        if sent.failure:
            self._metrics.last_failure = f"{sent.failure.name.lower()}: {sent.detail}"
        is_excused = self.pauses.is_failing and sent.failure is not Failure.UNEXPECTED
        is_counted = self._counts_probes or not is_excused
        self._note_result(message, step, sent, now_ms)
        if sent.failure is Failure.UNAVAILABLE or (sent.is_unclear and step is not SearchStep.NONE):
            self._release(message)
        else:
            self._settle(message, sent, now_ms, is_counted=is_counted)
        self._dispatch()

    def _note_result(
        self, message: Message, step: SearchStep, sent: SendResult, now_ms: int
    ) -> None:
        """Begin or end a pause, and move the search on."""
        is_search = step is not SearchStep.NONE
        if not sent.is_unclear:
            self._search.reset()
            if sent.failure in {Failure.NONE, Failure.REJECTED}:
                self._search.note_answer(message, step, now_ms)
                if is_search:
                    self.pauses.end()
        elif self._is_clogged:  # no new message could end a pause
            self._search.reset()
            self.pauses.end()
            return
        elif not self._sender.ordered:
            self._search.note_error(message, step)
            # Without this exception, the same bad messages would pause the sink again and again.
            is_bad_message = self._search.blames(message, now_ms) and not self.pauses.is_failing
            if is_search or is_bad_message:
                return
        if self.pauses.note(sent, now_ms):
            pause_s = (self.pauses.until_ms - now_ms) / 1000
            why = sent.failure.name.lower(), sent.detail
            log.debug("sink %r: %s (%s); the next attempt is in %.0f s", self.name, *why, pause_s)

    async def _send(self, message: Message) -> SendResult:
        body = message.message
        assert body is not None, "a claimed message has a body"
        if 0 < body.expires_ms <= self._clock.now_ms():
            return SendResult(Failure.EXPIRED, "its deadline has passed")
        number = message.offset or f"m{message.first_id or message.id}"
        event_id = f"{message.generation}-{number}"
        created_ms = self._committer.timeline.date_of(message.created_ms)
        outgoing = Outgoing(message.id, event_id, message.attempts + 1, created_ms, body)
        try:
            return await self._sender.send(outgoing)
        except Exception as error:  # noqa: BLE001 - a bug in a sender counts as a failed attempt
            # The exception's text is not logged, because it may contain a payload.
            log.error("sink %r: message %d: %s", self.name, message.id, _where(error))  # noqa: TRY400
            return SendResult(Failure.UNEXPECTED, type(error).__name__)

    def _settle(self, message: Message, sent: SendResult, now_ms: int, *, is_counted: bool) -> None:
        self._forget(message)
        op = Settle(message.credential, now_ms)
        if sent.failure:
            due_ms = max(sent.retry_at_ms, next_attempt_ms(message, now_ms, self._retry_delays_ms))
            said = b": ".join(filter(None, (sent.detail.encode(), sent.said)))
            op = Settle(
                message.credential, now_ms, sent.failure, due_ms, said, is_counted=is_counted
            )
        if not self._settlements:
            asyncio.get_running_loop().call_later(SETTLE_S, self._submit_settlements)
        self._settlements.append((op, partial(self._settled, message, sent)))

    def _submit_settlements(self) -> None:
        settlements, self._settlements = self._settlements, []
        for op, done in settlements:
            self._committer.submit(op, done, wait=Wait.BRIEFLY)

    def _settled(self, message: Message, sent: SendResult, state: Outcome) -> None:
        metrics, body = self._metrics, message.message
        assert body is not None, "a claimed message has a body"
        if not isinstance(state, State):
            log.warning(
                "sink %r: the outcome of message %d was not stored: %s",
                self.name,
                message.id,
                state,
            )
            metrics.lost += 1
            return
        if state is State.DONE:
            metrics.done += 1
            metrics.bytes += len(body.payload)
            metrics.last_done_ms = self._clock.now_ms()
        elif state is State.DEAD:
            metrics.dead += 1
            self._drop(DropReason.SINK_FAILED, 1)
            log.warning(
                "sink %r: message %d is a dead letter after attempt %d: %s (%s)",
                self.name,
                message.id,
                message.attempts + 1,
                sent.failure.name.lower(),
                sent.detail,
            )
        elif state is State.EXPIRED:
            metrics.expired += 1
            self._drop(DropReason.EXPIRED, 1)
        else:
            metrics.retried += 1
        if state not in LIVE:
            self._failing.note_ended([message.id])
        elif not (self._sender.ordered or self.pauses.is_failing):  # a pause is reported already
            self._failing.note_failure(message, sent.detail, self._clock.now_ms())
        self._outbox.note_settled(message, awaits_retry=state in LIVE)
        self._on_freed()

    def _release_waiting(self) -> None:
        while self._waiting:
            self._release(self._waiting.popleft())

    def _release(self, message: Message) -> None:
        self._forget(message)
        op = Release(message.credential, self._clock.now_ms())
        self._committer.submit(op, self._released, wait=Wait.BRIEFLY)

    def _released(self, _: Outcome) -> None:
        self._metrics.released += 1

    def _forget(self, message: Message) -> None:
        if message.id == self._suspect:
            self._suspect = 0


def _where(error: BaseException) -> str:
    """Return the class of an exception, and where it was raised."""
    frames = traceback.extract_tb(error.__traceback__)
    last = f" at {frames[-1].filename}:{frames[-1].lineno}" if frames else ""
    return f"unexpected {type(error).__name__}{last}"
