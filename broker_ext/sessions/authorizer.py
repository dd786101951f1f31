"""The ACL check of each delivery, right before it is sent.

It covers all of them: live messages, the backlog, redeliveries, retained messages and those of
groups. One question is open at a time, so messages keep their order. A delivery that waits for its
answer is still first in its queue, so it counts as unsent if the connection ends.

A "no" may be an outage of the server behind a plugin. So before a stored message is dropped, the
authorizer asks about the subscriptions that it matches. If one is denied, that subscription is
paused (``sessions.denials``). If all are allowed, and the topic is denied again and again, the
message is skipped and counted, or goes to another member of its group. A topic that the plugins
leave undecided (None) pauses its subscriptions, too, for ``denial_grace`` at most.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Coroutine
from typing import Final, NamedTuple

from broker_ext.delivery.ledger import PAST, InFlightMessage
from broker_ext.sessions.backoff import UndecidedTopics
from broker_ext.sessions.client import ENDED
from broker_ext.sessions.denials import Denials, denied_of
from broker_ext.sessions.peer import CloseKind, CloseReason
from broker_ext.sessions.subscriber import Subscriber
from broker_ext.wire import Reason
from storage.api import Entry
from storage.system.tasks import spawn

log = logging.getLogger("amqtt_durable.session")

PLUGIN_FAILED: Final = CloseReason(CloseKind.TOPIC_PLUGIN_FAILED, reason=Reason.UNSPECIFIED_ERROR)
FOLLOWER_DENIED: Final = CloseReason(CloseKind.ACCESS_REVOKED, reason=Reason.NOT_AUTHORIZED)
TOPICS_LOGGED_MAX: Final = 10
"""Denied topics that are logged for one connection, once each."""
REPEATS: Final = 2
REPEATS_IN_DOUBT: Final = 16
"""Questions in a row that confirm a "no": two reach both backends of a round robin. There are more
after the plugins have contradicted themselves, until a "no" is confirmed."""
UNDECIDED_MAX: Final = 100
"""Undecided topics whose time one connection remembers."""


class _PendingCheck(NamedTuple):
    """A delivery that was not permitted at once.

    queue: the send queue in which the delivery is first.
    entry: the delivery's message.
    answer: what ``may_receive`` has returned.
    """

    queue: deque[InFlightMessage]
    inflight: InFlightMessage
    entry: Entry
    answer: bool | Awaitable[bool | None]

    @property
    def is_open(self) -> bool:
        """Whether the delivery still waits: it may have been acknowledged or given back."""
        return (
            bool(self.queue) and self.queue[0] is self.inflight and not self.inflight.state & PAST
        )


async def _resolved(answer: bool | Awaitable[bool | None]) -> bool | None:
    return answer if isinstance(answer, bool) else await answer


async def _raising(error: Exception) -> bool:
    raise error


class Authorizer:
    """The authorizer of one session."""

    __slots__ = (
        "_denials",
        "_logged",
        "_peer",
        "_permitted",
        "_question",
        "_repeats",
        "_subscriber",
        "_task",
        "_undecided",
    )

    def __init__(self, subscriber: Subscriber, denials: Denials) -> None:
        self._subscriber = subscriber
        self._peer = subscriber.client.peer
        self._denials = denials
        self._question: _PendingCheck | None = None
        self._permitted: InFlightMessage | None = None
        self._task: asyncio.Task[None] | None = None
        self._logged: tuple[bytes, ...] = ()
        self._repeats = REPEATS
        self._undecided = UndecidedTopics(UNDECIDED_MAX)

    @property
    def is_asking(self) -> bool:
        return self._question is not None

    def permits(self, queue: deque[InFlightMessage], entry: Entry) -> bool:
        """Whether the first delivery of a queue may be sent now.

        If not, either the authorizer ``is_asking`` and will call ``send_more``, or it has taken the
        delivery out of the queue.
        """
        inflight = queue[0]
        if inflight is self._permitted:
            self._permitted = None
            return True
        if self._question is not None:
            return False
        if self._denials.filters and self._denials.covers(inflight, entry):
            self._denials.set_aside(queue.popleft())
            return False
        try:
            answer = self._peer.may_receive(entry.topic)
        except Exception as error:  # noqa: BLE001 - not raised to the publisher, who is the caller
            answer = _raising(error)
        if answer is True:
            return True
        if answer is False and not self._is_stored(inflight):
            self._skip(queue.popleft(), entry)
            return False
        self._question = _PendingCheck(queue, inflight, entry, answer)
        if self._task is None:
            self._task = spawn(self._ask())
        return False

    def _is_stored(self, inflight: InFlightMessage) -> bool:
        """Whether the client could get a delivery later."""
        return inflight.owner is not None or bool(self._subscriber.followers)

    async def _ask(self) -> None:
        """Decide one question after the other, until sending raises no new one."""
        client = self._subscriber.client
        try:
            while self._question is not None and client.state is not ENDED:
                await self._decide(self._question)
                self._question = None
                self._subscriber.sender.answered()
                self._subscriber.send_more()
        except Exception:
            # no answer is no permission; the client reconnects, and the plugin is asked again
            log.exception("a topic plugin failed for client %r", client.id)
            self._task = None
            client.close(PLUGIN_FAILED)
        finally:
            self._task = None

    async def _decide(self, question: _PendingCheck) -> None:
        queue, inflight, entry, answer = question
        is_permitted = await _resolved(answer)
        if not is_permitted and self._is_stored(inflight):
            matching = self._denials.subscriptions_of(inflight, entry)
            flowing = [s.filter for s in matching if not s.denied_ms]
            timeout_s = self._subscriber.client.parts.settings.takeover_timeout_s / 2
            denied = await denied_of(self._peer, flowing, timeout_s=timeout_s)
            is_repeated = entry.topic in self._undecided
            if not denied:
                is_permitted = await self._ask_again(entry.topic)
                if is_permitted is None and self._may_wait(entry.topic):
                    denied = {s.filter for s in matching}
            if denied and inflight.owner is None:  # of a follower: the client keeps the position
                self._subscriber.client.close(FOLLOWER_DENIED)
                return
            if denied:
                await self._denials.deny(denied, is_repeated=is_repeated)
                return
        if is_permitted is not None:
            self._undecided.decided(entry.topic)
        if not question.is_open:
            return
        if is_permitted:
            self._permitted = inflight
        else:
            self._skip(queue.popleft(), entry)

    async def _ask_again(self, topic: bytes) -> bool | None:
        """Repeat a question that got no "yes". None = every answer was undecided."""
        verdict = None
        for _ in range(self._repeats):
            answer = await _resolved(self._peer.may_receive(topic))
            if answer:
                self._repeats = REPEATS_IN_DOUBT
                return True
            if answer is not None:
                verdict = False
        self._repeats = REPEATS
        return verdict

    def _may_wait(self, topic: bytes) -> bool:
        client = self._subscriber.client
        now_ms, grace_s = client.committer.clock.now_ms(), client.parts.settings.denial_grace_s
        return self._undecided.may_wait(topic, now_ms, grace_s)

    def _skip(self, inflight: InFlightMessage, entry: Entry) -> None:
        client = self._subscriber.client
        problems = client.parts.losses.events.problems
        problems.denied(client.id, "receive", entry.topic, client.committer.clock.now_ms())
        if len(self._logged) < TOPICS_LOGGED_MAX and entry.topic not in self._logged:
            self._logged += (entry.topic,)
            log.info("%r is not allowed to receive %r", self._subscriber.client_id, entry.topic)
        self._denials.forbid(inflight, entry)

    def end(self) -> None:
        """Cancel the open question."""
        if self._task is not None:
            self._task.cancel()
            self._task.add_done_callback(self._abandon)

    def _abandon(self, _: object) -> None:
        """Release an answer that the task may never have begun to await."""
        answer = self._question.answer if self._question is not None else None
        self._question = self._task = None
        if isinstance(answer, Coroutine):
            answer.close()
        elif isinstance(answer, asyncio.Future):
            answer.cancel()
