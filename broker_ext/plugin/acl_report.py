"""Tells operators which sessions have lost a subscribed topic through a recent edit of the ACL.

Each such session has the problem ``acl_changed``, also while it is offline. The problem
``acl_backlog``, of which ``health`` warns, lasts only while one of them has queued messages that a
correction would save. Both end with the correction, or after ``denial_grace``.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from heapq import nlargest
from typing import Final, NamedTuple

from broker_ext.admin.reload import EXAMPLES_MAX
from broker_ext.broker import Broker
from broker_ext.history.followers import records_of, sound_snapshot
from broker_ext.metrics.problem_kinds import ProblemKind
from broker_ext.metrics.problem_texts import quoted
from broker_ext.metrics.problems import TOPIC_BYTES_MAX
from broker_ext.plugin.acl_comparison import AclComparison, Subject
from broker_ext.routing.topics import plain_filter
from broker_ext.sessions.groups.member import MemberIdentity
from broker_ext.wire.home import INLINE
from storage.api import Subscription, is_client_or_handler
from storage.api.errors import EntryDamaged
from storage.engine.owed import began, needs, start_of
from storage.topics.filters import matches

ADVICE: Final = "If that is a mistake, correct the ACL and reload."


class _TakenTopic(NamedTuple):
    """A topic or filter that a session has lost, and the time of that edit."""

    since_ms: int
    topic: bytes


class AclReport:
    """The sessions that have lost a topic. Its coroutines raise StoreError.

    lost: one topic of each session, by client id.
    """

    def __init__(self, broker: Broker, rules: AclComparison) -> None:
        self._broker = broker
        self._rules = rules
        self._problems = broker.events.problems
        self.lost: dict[bytes, _TakenTopic] = {}
        self._may_have_backlog: list[bytes] = []
        """Sorted by the time of the edit. No message joins such a backlog, so the list shrinks."""

    async def search(self) -> None:
        """Examine all sessions, after a reload or a start."""
        outdated = set(self.lost)
        async for client_id, client, subscriptions in self._concerned():
            if (lost := await self._lost_by(client, subscriptions)) is None:
                continue
            outdated.discard(client_id)
            if self.lost.get(client_id) != lost:
                self.lost[client_id] = lost
                text = f"Since an edit of the ACL, the client may not read {quoted(lost.topic)}."
                kind, text = ProblemKind.ACL_CHANGED, f"{text} {ADVICE}"
                self._problems.note(kind, client_id, text, lost.since_ms, is_new=False)
        self._forget(outdated)
        self._may_have_backlog = sorted(self.lost, key=self.lost.__getitem__)

    async def _concerned(self) -> AsyncIterator[tuple[bytes, Subject, list[Subscription]]]:
        """Yield the sessions that an edit may concern, and let the event loop continue."""
        if not self._rules.has_edits:
            return
        seen = set()
        for client_id, session in list(self._broker.registry.owners.items()):
            if (view := self._rules.online(client_id)) is not None:
                seen.add(client_id)
                if self._rules.may_concern(view):
                    yield client_id, view, list(session.subscriber.subscriptions.values())
            await asyncio.sleep(0)
        async for record in records_of(self._broker.store, b""):
            client = MemberIdentity(record.client_id, record.user, record.login)
            name = record.client_id
            is_device = is_client_or_handler(name) and not name.startswith(INLINE)
            if is_device and name not in seen and self._rules.may_concern(client):
                if (snapshot := await sound_snapshot(self._broker.store, name)) is not None:
                    yield name, client, list(snapshot.subscriptions)
            else:
                await asyncio.sleep(0)

    async def _lost_by(
        self, client: Subject, subscriptions: Iterable[Subscription]
    ) -> _TakenTopic | None:
        found = []
        for one in subscriptions:
            if lost := self._rules.lost(client, plain_filter(one.filter), began(one)):
                found.append(_TakenTopic(lost.edit.at_ms, lost.part[:TOPIC_BYTES_MAX]))
            await asyncio.sleep(0)
        return max(found, default=None)

    def _forget(self, client_ids: Iterable[bytes]) -> None:
        for client_id in client_ids:
            del self.lost[client_id]
            self._problems.clear(ProblemKind.ACL_CHANGED, client_id)

    async def update(self) -> None:
        """End the problems whose grace period is over, and look for a backlog that is at risk."""
        self._forget(
            [name for name, one in self.lost.items() if not self._rules.lasts(one.since_ms)]
        )
        waiting = self._may_have_backlog
        while waiting and not (waiting[-1] in self.lost and await self._has_backlog(waiting[-1])):
            waiting.pop()
        if not waiting:
            self._problems.clear(ProblemKind.ACL_BACKLOG, b"")
            return
        since_ms, topic = self.lost[waiting[-1]]
        text = (
            f"Since an edit of the ACL, queued messages are denied, such as those of "
            f"{quoted(waiting[-1])} for {quoted(topic)}. {ADVICE} A wholly denied subscription "
            "keeps them for denial_grace, and a partly denied one until its client reads them."
        )
        self._problems.note(ProblemKind.ACL_BACKLOG, b"", text, since_ms, is_new=False)

    async def _has_backlog(self, client_id: bytes) -> bool:
        """Whether a session has a queued message that an edit has denied."""
        await self._broker.committer.barrier()
        if (snapshot := await sound_snapshot(self._broker.store, client_id)) is None:
            return False
        consumer, session = snapshot.consumer, self._broker.registry.owners.get(client_id)
        client = self._rules.online(client_id) or MemberIdentity(
            client_id, consumer.user, consumer.login
        )
        stored = {one.filter: one for one in snapshot.subscriptions}
        if any(one.pauses(stored) for one in self._broker.losses.kept.paused(client_id)):
            return True
        for one in filter(needs, snapshot.subscriptions):
            after = start_of(one, consumer.cursor)
            if session is not None and one.filter in session.subscriber.subscriptions:
                after = session.subscriptions.sent_through(one.filter)
            if await self._is_denied_after(client, one, after):
                return True
        return False

    async def _is_denied_after(self, client: Subject, one: Subscription, after: int) -> bool:
        if self._broker.router.last_logged([one.filter]) <= after:
            return False
        if (lost := self._rules.lost(client, one.filter, began(one))) is None:
            return False

        def is_denied(topic: bytes) -> bool:
            is_allowed = lost.present.may_receive(topic)
            return matches(one.filter, topic) and lost.former.may_receive(topic) and not is_allowed

        with suppress(EntryDamaged):  # the session reports the damage when it reads the message
            found = await self._broker.store.read(
                after, is_denied, filters=[one.filter], entries_max=1, bytes_max=1, subscribed=True
            )
            return any(entry.offset <= lost.edit.through for entry, _ in found.entries)
        return False

    def lines(self, *, is_complete: bool) -> list[str]:
        """Return the report for the command ``reload``, with the newest edits first."""
        newest = nlargest(EXAMPLES_MAX, self.lost.items(), key=lambda item: item[1].since_ms)
        lines = [f"{quoted(name)} may no longer read {quoted(one.topic)}" for name, one in newest]
        if not is_complete:
            lines.append("the broker is still searching for sessions that have lost a topic")
        elif self.lost:
            lines.append(f"{len(self.lost):,} session(s) have recently lost a topic to an ACL edit")
            if self._may_have_backlog:
                lines.append("some have queued messages: if that is a mistake, correct the ACL now")
        return lines
