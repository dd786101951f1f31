"""Delivers the dead letters of sessions and groups again, after an operator has reissued them.

A reissued letter waits in the outbox queue ``$sessions`` until its client is online. The session
then stores a copy of the message, as for a retained message. A second commit marks the letter as
done, so a crash between the two commits delivers the message twice. A group's letter goes to a
persistent member that has send quota.

If the session is gone, or no longer subscribes to the topic, the message becomes a dead letter
again.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from broker_ext.routing.options import Options, options_of
from broker_ext.sessions.client import ENDED
from broker_ext.sessions.groups import Groups
from broker_ext.sessions.session import Session
from broker_ext.sessions.subscriber import Subscriber
from storage.api import GROUP, Entry
from storage.api.outbox import SESSIONS, Failure, Message
from storage.commit.committer import Committer
from storage.commit.queues import Worker
from storage.topics.filters import matches, unshared

AGAIN_MS: Final = (5_000, 15_000, 60_000)
"""Pauses between attempts while the client is offline."""
LOOK_MAX: Final = 64
"""How many letters one call of ``look`` delivers."""


class ReissuedDeadLetters:
    """Delivers reissued dead letters."""

    def __init__(
        self, committer: Committer, groups: Groups, online: Callable[[bytes], Session | None]
    ) -> None:
        self.committer = committer
        self.groups = groups
        self.online = online
        self._worker = Worker(committer, SESSIONS, retry_delays_ms=AGAIN_MS)

    async def look(self) -> None:
        """Deliver the letters that are due (periodic)."""
        if self.committer.failing_since is not None:
            return
        now_ms = self.committer.clock.now_ms()
        due = (
            b.oldest_due_ms
            for b in await self.committer.store.outbox.backlog()
            if b.queue == SESSIONS
        )
        if not 0 < next(due, 0) <= now_ms:
            return
        claimed = await self._worker.claim(limit=LOOK_MAX)
        for message in claimed.messages:
            failure = await self._deliver(message)
            if failure is None:
                await self._worker.done(message)
            else:
                await self._worker.failed(message, failure)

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
