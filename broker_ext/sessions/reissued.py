"""Delivers the dead letters of sessions and groups again, after an operator has reissued them.

A reissued letter waits in the outbox queue ``$sessions`` until its client is online, however
briefly. The session then stores a copy of the message, as for a retained message. A second commit
marks the letter as done, so a crash between the two commits delivers the message twice. A group's
letter goes to a persistent member that has send quota.

If the session is gone, or no longer subscribes to the topic, the message becomes a dead letter
again.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from broker_ext.routing.options import Options, options_of
from broker_ext.sessions.client import ENDED
from broker_ext.sessions.groups import Groups
from broker_ext.sessions.session import Session
from broker_ext.sessions.subscriber import Subscriber
from storage.api import GROUP, Entry
from storage.api.errors import StoreError
from storage.api.outbox import SESSIONS, ClaimNext, Failure, Message
from storage.commit.committer import Committer
from storage.commit.queues import Worker
from storage.topics.filters import is_shared, matches, unshared

AGAIN_MS: Final = (60_000,)
"""The pause between two checks whether the session of an offline client still exists."""
LOOK_MAX: Final = 64
"""How many letters one call of ``look`` checks."""


class ReissuedDeadLetters:
    """Delivers reissued dead letters."""

    def __init__(
        self, committer: Committer, groups: Groups, online: Callable[[bytes], Session | None]
    ) -> None:
        self.committer = committer
        self.groups = groups
        self.online = online
        self._worker = Worker(committer, SESSIONS, retry_delays_ms=AGAIN_MS)
        self._awaited: set[bytes] = set()
        """The client ids of the sessions and groups for which letters wait."""
        self._counts = (0, 0)
        """The queue's numbers of waiting and reissued letters at the last ``look``."""
        self._has_returned = asyncio.Event()
        self._lock = asyncio.Lock()

    def connected(self, session: Session) -> None:
        """Wake ``serve_returning`` if a letter may wait for a client that has just connected."""
        if self._awaited and (
            session.client_id in self._awaited
            or any(map(is_shared, session.subscriber.subscriptions))
        ):
            self._has_returned.set()

    async def serve_returning(self) -> None:
        """Deliver letters as soon as their clients connect, which may leave before a ``look``."""
        while await self._has_returned.wait():
            self._has_returned.clear()
            async with self._lock:
                with suppress(StoreError):  # the next ``look`` tries again
                    if self._reachable():
                        await self._deliver_to_reachable()

    async def look(self) -> None:
        """Find new letters, deliver those that can be delivered, and check the rest (periodic)."""
        if self.committer.failing_since is not None:
            return
        async with self._lock:
            queues = await self.committer.store.outbox.backlog()
            queue = next((one for one in queues if one.queue == SESSIONS and one.waiting), None)
            if queue is None:
                self._awaited, self._counts = set(), (0, 0)
                return
            if (queue.waiting, queue.reissued) != self._counts or self._reachable():
                await self._deliver_to_reachable()
                self._counts = queue.waiting, queue.reissued
            if queue.oldest_due_ms <= self.committer.clock.now_ms():
                for message in (await self._worker.claim(limit=LOOK_MAX)).messages:
                    await self._attempt(message)

    def _reachable(self) -> set[bytes]:
        """Return the awaited sessions that are online, and groups with such a member."""
        sessions = filter(None, map(self.online, self._awaited))
        found = {session.client_id for session in sessions if session.subscriber.durable}
        for group in self.groups.groups.values():
            client_id = group.record.client_id
            if client_id in self._awaited and any(one.consumer_id for one in group.members):
                found.add(client_id)
        return found

    async def _deliver_to_reachable(self) -> None:
        """Deliver the letters of online receivers in the order of their reissue, due or not."""
        waiting = await self.committer.store.outbox.waiting_messages(SESSIONS)
        self._awaited = {letter.destination for letter in waiting}
        reachable = self._reachable()
        for letter in waiting:
            if letter.destination in reachable:
                now_ms, before = self.committer.clock.now_ms(), (letter.due_ms, letter.id - 1)
                until_ms = now_ms + self._worker.lease_ms
                op = ClaimNext(SESSIONS, now_ms, until_ms, 1, after=before, is_early=True)
                for message in (await self.committer.apply(op)).messages:
                    if await self._attempt(message) is Failure.UNAVAILABLE:
                        reachable.discard(message.destination)
        self._awaited -= reachable

    async def _attempt(self, message: Message) -> Failure | None:
        """Deliver a claimed letter, and store the result."""
        failure = await self._deliver(message)
        if failure is None:
            await self._worker.done(message)
        else:
            await self._worker.failed(message, failure)
        return failure

    async def _deliver(self, message: Message) -> Failure | None:
        """Pass a message to its session. Return the reason for a failure, or None."""
        body = message.message
        assert body is not None, "a live message has its body"
        if message.destination.startswith(GROUP):
            session, granted = self.groups.recipient(message.destination, body)
        else:
            owner = self.online(message.destination)
            session = owner.subscriber if owner is not None else None
            granted = _granted(session, body.topic) if session is not None else 0
        if session is None or not session.durable:
            is_known = await self.committer.store.snapshot(message.destination) is not None
            return Failure.UNAVAILABLE if is_known else Failure.REJECTED
        if not min(body.qos, granted):
            return Failure.REJECTED
        session.deliver(body, min(body.qos, granted), Options(retain=_keeps_retain(session, body)))
        committed = asyncio.Event()
        self.committer.after(committed.set)
        await committed.wait()
        return Failure.UNAVAILABLE if session.client.state is ENDED else None


def _keeps_retain(session: Subscriber, message: Entry) -> bool:
    """Return whether Retain As Published applies to a reissued message.

    It applies only to the topic's current value, so that an old value cannot replace a newer value.
    """
    value = session.client.router.retained.get(message.topic)
    is_present = message.payload == (b"" if value is None else value.payload)
    matching = (s for s in session.subscriptions.values() if matches(s.filter, message.topic))
    return is_present and any(options_of(s).retain for s in matching)


def _granted(session: Subscriber, topic: bytes) -> int:
    """Return the highest QoS of the subscriptions that match."""
    subscriptions = session.subscriptions.values()
    return max((s.qos for s in subscriptions if matches(unshared(s.filter), topic)), default=0)
