"""Durable queues for plugins: a ``Producer`` adds messages to the outbox, and a ``Worker`` sends
them.

Both write through the committer of the broker, so their operations share commits with all others.
``storage.api.outbox`` says what the operations do.
"""

import asyncio
import logging
from typing import Final

from storage.api import Entry, Outcome
from storage.api.errors import ClaimNotHeld
from storage.api.outbox import (
    ATTEMPTS_MAX,
    CLAIM_BYTES_MAX,
    CLAIM_MESSAGES_MAX,
    RETRY_DELAYS_MS,
    Claimed,
    ClaimNext,
    Enqueue,
    Enqueued,
    Extend,
    Failure,
    Message,
    Release,
    Settle,
    State,
)
from storage.commit.committer import Committer
from storage.outbox.schedule import JITTER, Schedule

LEASE_MS: Final = 60_000
"""How long a message is leased to a worker, unless the worker extends the lease."""

log = logging.getLogger("amqtt_durable.outbox")


def next_attempt_ms(message: Message, now_ms: int, delays_ms: tuple[int, ...]) -> int:
    """Return when a message whose attempt failed is due again, with the default jitter."""
    return Schedule(delays_ms, JITTER).due_ms(message.attempts, now_ms)


class Producer:
    """Adds messages to a durable queue. Get a producer from ``plugin.producer(queue)``."""

    def __init__(self, committer: Committer, queue: bytes) -> None:
        self._committer = committer
        self.queue = queue

    async def enqueue(
        self,
        message: Entry,
        *,
        not_before_ms: int = 0,
        key: bytes = b"",
        supersede_key: bytes = b"",
        destination: bytes = b"",
        attempts_max: int = ATTEMPTS_MAX,
    ) -> Enqueued:
        """Add a message to the queue, and wait until the message is stored.

        message: the topic and payload. The message is not sent after its ``expires_ms``.
        not_before_ms: the earliest time of delivery, in Unix milliseconds. 0 means now.
        key: an idempotency key. If the queue has a message with this key, nothing is added.
        supersede_key: the new message replaces a waiting or claimed message with this key.
        destination: the receiver, if the queue has several receivers.
        attempts_max: the message becomes a dead letter after this many attempts. 0 means no limit.

        Raises StoreUnavailable if the message could not be stored.
        """
        op = Enqueue(
            self.queue,
            message,
            self._committer.clock.now_ms(),
            not_before_ms and self._committer.timeline.time_of(not_before_ms),
            key,
            supersede_key,
            destination,
            attempts_max,
        )
        return await self._committer.apply(op)


class Worker:
    """Processes the messages of a durable queue. Get a worker from ``plugin.worker(queue)``.

    Call ``claim`` to lease messages, then ``done``, ``failed`` or ``release`` for each message.
    After the lease has ended, these calls are logged, change nothing, and return False or None.
    They wait while the store cannot write, and raise StoreUnavailable once the broker has stopped.

    lease_ms: how long the worker may hold a claimed message.
    retry_delays_ms: the delays after the first, second and later failed attempts.
    schedule: replaces ``retry_delays_ms``, if you also want to choose the jitter.
    refused: the number of calls that came after the end of their lease.
    """

    def __init__(
        self,
        committer: Committer,
        queue: bytes,
        *,
        lease_ms: int = LEASE_MS,
        retry_delays_ms: tuple[int, ...] = RETRY_DELAYS_MS,
        schedule: Schedule | None = None,
    ) -> None:
        self.schedule = schedule or Schedule(retry_delays_ms, JITTER)
        self._committer = committer
        self._clock = committer.clock
        self.queue = queue
        self.lease_ms = lease_ms
        self.retry_delays_ms = self.schedule.delays_ms
        self.refused = 0

    async def claim(
        self, *, limit: int = CLAIM_MESSAGES_MAX, bytes_max: int = CLAIM_BYTES_MAX
    ) -> Claimed:
        """Lease the messages that are due, limited by number and by total size.

        If the call is cancelled, the messages are released. Raises StoreUnavailable, and claims
        nothing, if the store cannot write.
        """
        now_ms = self._clock.now_ms()
        op = ClaimNext(self.queue, now_ms, now_ms + self.lease_ms, limit, bytes_max)
        claiming = self._committer.begin(op)
        try:
            return await asyncio.shield(claiming)
        except asyncio.CancelledError:
            claiming.add_done_callback(self._release_all)
            raise

    def _release_all(self, claiming: asyncio.Future[Claimed]) -> None:
        if claiming.cancelled() or claiming.exception() is not None:
            return
        for message in claiming.result().messages:
            op = Release(message.credential, self._clock.now_ms())
            self._committer.submit(op, lambda _: None)

    async def extend(self, message: Message) -> bool:
        """Restart the lease. Return False if the lease has ended already."""
        now_ms = self._clock.now_ms()
        return await self._report(Extend(message.credential, now_ms, now_ms + self.lease_ms))

    async def done(self, message: Message) -> bool:
        """Mark a message as delivered. Return False if the lease has ended."""
        return await self._report(Settle(message.credential, self._clock.now_ms()))

    async def release(self, message: Message) -> bool:
        """Put an unsent message back into the queue. Return False if the lease has ended."""
        return await self._report(Release(message.credential, self._clock.now_ms()))

    async def failed(
        self,
        message: Message,
        failure: Failure,
        *,
        retry_at_ms: int | None = 0,
        erase: bool = False,
    ) -> State | None:
        """Report a failed attempt, and return the new state of the message.

        retry_at_ms: when to try again, in Unix milliseconds. With 0 or None, the worker's retry
            delays decide.
        erase: delete the topic and payload if the message becomes a dead letter.

        Returns None if the lease has already ended.
        """
        now_ms = self._clock.now_ms()
        retry_at_ms = retry_at_ms and self._committer.timeline.time_of(retry_at_ms)
        due_ms = self.schedule.due_ms(message.attempts, now_ms, retry_at_ms=retry_at_ms)
        outcome = await self._write(
            Settle(message.credential, now_ms, failure, due_ms, erase=erase)
        )
        return outcome if isinstance(outcome, State) else None

    async def _report(self, op: Extend | Settle | Release) -> bool:
        return not isinstance(await self._write(op), ClaimNotHeld)

    async def _write(self, op: Extend | Settle | Release) -> Outcome:
        """Retry an operation until it is stored, because an unsettled message would be sent
        again."""
        try:
            return await self._committer.retry_until_closed(op)
        except ClaimNotHeld as refusal:
            self.refused += 1
            log.warning("queue %r: a report came too late: %s", self.queue, refusal)
            return refusal
