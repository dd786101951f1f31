"""SUBSCRIBE and UNSUBSCRIBE of one session.

Changes apply one at a time, in order, and are saved before they are answered (P8). A SUBSCRIBE that
changes nothing is answered without a write: most devices send one at every connect.

A subscription that is made again with QoS 0 keeps its backlog [MQTT-3.8.4-3]. It is *downgraded*:
it goes on as before, in the store and in the router, and only its later messages are sent with QoS
0 (AT_MOST_ONCE). When all that it was owed is sent, a plain subscription with QoS 0 replaces it.

A change of No Local brings none of the client's own messages that were published before it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from typing import Final

from broker_ext.history.reader import Reader
from broker_ext.history.record import Record
from broker_ext.metrics.counters import DropReason
from broker_ext.sessions.client import ENDED, ONLINE
from broker_ext.sessions.denials import Denials
from broker_ext.sessions.follower import (
    FOLLOWER_SUBSCRIPTIONS_MAX,
    OTHER_SHARD,
    STORED_SESSION,
    FollowerSubscription,
    StartPosition,
    open_follower,
)
from broker_ext.sessions.peer import REFUSED, Grant, refused
from broker_ext.sessions.subscriber import Subscriber
from broker_ext.wire import NO_REASON_STRING, Reason, ReasonString
from storage.api import (
    NO_LOCAL,
    RetainedDue,
    Subscribe,
    Subscription,
    Unsubscribe,
)
from storage.api.errors import Fenced, StoreError
from storage.topics.filters import Filters, is_shared

log = logging.getLogger("amqtt_durable.session")

FILTERS_AT_ONCE: Final = 256
"""Filters of one SUBSCRIBE or UNSUBSCRIBE that are handled without a pause."""


def _filters(names: Iterable[bytes]) -> Filters[bytes]:
    filters: Filters[bytes] = Filters()
    for name in names:
        filters[name] = name
    return filters


def _joins_group(grant: Grant) -> bool:
    return grant.qos > 0 and not grant.code and is_shared(grant.filter)


def _only_first_has_no_local(first: Subscription, second: Subscription) -> bool:
    return bool(first.options & ~second.options & NO_LOCAL)


def downgraded(wanted: Subscription, had: Subscription, last: int) -> Subscription:
    """Return a subscription with QoS 0 that keeps the backlog of the one that it replaces.

    last: the newest entry of the history.
    """
    at = last if had.downgraded_at is None else had.downgraded_at
    return wanted._replace(qos=had.qos, downgraded_at=at)


class Subscriptions:
    """Changes the subscriptions of one session, in the store and in the router."""

    __slots__ = ("_changing", "_client", "_counted", "_followers", "_subscriber", "denials")

    def __init__(self, subscriber: Subscriber) -> None:
        self._subscriber = subscriber
        self._client = subscriber.client
        self._followers: list[FollowerSubscription] = []
        self._counted = {s.filter for s in subscriber.subscriptions.values() if s.qos}
        """The filters that the router counts as durable for this session."""
        self._changing = asyncio.Lock()
        self.denials = Denials(subscriber, self._changing)
        subscriber.followers = self._followers

    # -------------------------------------------------------------------------- SUBSCRIBE

    async def subscribe(self, grants: list[Grant]) -> list[int]:
        """Make subscriptions. Returns the SUBACK reason codes."""
        if self.can_subscribe_now(grants):
            return self.subscribe_now(grants)
        codes: list[int] = []
        async with self._changing:
            await self._read_shared_log()
            self.denials.allow([grant.filter for grant in grants if not grant.code])
            for begin in range(0, len(grants), FILTERS_AT_ONCE):
                some = grants[begin : begin + FILTERS_AT_ONCE]
                if begin:
                    await asyncio.sleep(0)  # others have a turn, also if nothing is saved
                if self._client.record is None:
                    codes += self.subscribe_now(some)
                else:
                    codes += await self._subscribe(some, self._client.record)
            await self._announce(grant.filter for grant in grants)
        self.finish_downgrades()
        return codes

    async def _read_shared_log(self) -> None:
        """With shards, route what was published before a change."""
        if (shard := self._client.parts.shard) is not None:
            await shard.barrier(self._client.id)

    async def _announce(self, filters: Iterable[bytes]) -> None:
        """With shards, wait until changed shared subscriptions are in force on all of them."""
        other_shards = self._client.parts.groups.other_shards
        if other_shards is not None:
            await other_shards.announce(filter(is_shared, filters))

    def can_subscribe_now(self, grants: list[Grant]) -> bool:
        """Whether a SUBSCRIBE is small, has nothing to save, and waits for no other change."""
        if len(grants) > FILTERS_AT_ONCE or self._changing.locked() or self.denials.filters:
            return False
        if self._client.record is None:
            return self._client.parts.shard is None
        return all(map(self._changes_nothing, grants))

    def _changes_nothing(self, grant: Grant) -> bool:
        name, qos, code, options, identifier, gives = grant
        if code:
            return True
        had = self._subscriber.subscriptions.get(name)
        asked = qos, options, identifier
        if had is None or (had.granted_qos, had.options, had.identifier) != asked:
            return False
        return not (gives and self._client.router.retained.may_have(name))

    def subscribe_now(
        self, grants: list[Grant], follower: FollowerSubscription | None = None
    ) -> list[int]:
        """Make subscriptions that ``can_subscribe_now``. Returns the SUBACK reason codes.

        follower: reads the history for these subscriptions, if they have a position.
        """
        if self._client.state is ENDED:
            return refused(grants)
        if self._client.record is not None:
            return [grant.code or grant.qos for grant in grants]
        if follower is not None or self._followers:
            self._forget([grant.filter for grant in grants if not grant.code])
        due = self._retained_now
        return self._grant(self._asked(grants, due), grants, due, follower)

    @property
    def _retained_now(self) -> RetainedDue:
        """The retained messages that belong to a SUBSCRIBE of now."""
        return RetainedDue(self._client.committer.last, self._client.router.retained.newest)

    def _asked(self, grants: list[Grant], due: RetainedDue) -> dict[bytes, Subscription]:
        """Return the subscriptions that may be granted, as they are stored."""
        asked: dict[bytes, Subscription] = {}
        for name, qos, code, options, identifier, gives in grants:
            if not code:
                left = self._subscriber.retained.due(name)  # of an earlier SUBSCRIBE
                if gives:
                    left = due if self._client.router.retained.may_have(name) else None
                subscription = Subscription(name, qos, due.behind, options, identifier, left)
                had = self._subscriber.subscriptions.get(name)
                if had is not None and had.qos:  # messages that it missed are still to be sent
                    subscription = subscription._replace(
                        from_offset=had.from_offset,
                        subscribed_at=had.subscribed_at,
                        own_after=due.behind
                        if _only_first_has_no_local(had, subscription)
                        else had.own_after,
                    )
                    if not (qos or is_shared(name)) and self._client.record is not None:
                        subscription = downgraded(subscription, had, due.behind)
                elif had is not None and not qos and self._client.record is not None:
                    # a paused subscription must not repeat what this subscription has received
                    subscription = subscription._replace(
                        from_offset=had.from_offset, subscribed_at=had.subscribed_at
                    )
                asked[name] = subscription
        return asked

    async def _subscribe(self, grants: list[Grant], record: Record) -> list[int]:
        """Make the groups of some subscriptions durable, and then the subscriptions."""
        joined = self._count(grant.filter for grant in grants if _joins_group(grant))
        try:
            await self._client.parts.groups.prepare(joined)
        except StoreError as error:
            self._not_saved("SUBSCRIBE", error)
        else:
            if await self._put_in_force(grants, record, joined):
                return [grant.code or grant.qos for grant in grants]
        self._uncount(joined)
        return refused(grants)

    async def _put_in_force(self, grants: list[Grant], record: Record, joined: list[bytes]) -> bool:
        """Save subscriptions, and grant them. Returns whether that succeeded.

        The router logs for a filter from the turn of the loop in which its write is submitted. So
        the store owes the session each of these messages, whenever the connection ends.

        joined: the shared subscriptions that newly have QoS >= 1.
        """
        subscriber = self._subscriber
        due = self._retained_now
        asked = self._asked(grants, due)
        if not asked:
            return False
        if (
            subscriber.window.has_unsent
            and self._client.state is not ENDED
            and any(
                _only_first_has_no_local(one, subscriber.subscriptions.get(name, one))
                for name, one in asked.items()
            )
        ):
            subscriber.give_back()  # so the store drops all own messages that were not sent
        has_qos0 = len(self._counted) - len(joined) < len(subscriber.subscriptions)
        own = self._count(name for name, one in asked.items() if one.qos)
        with subscriber.paused([*own, *joined]):
            record.collect()  # what was claimed of retained messages that are replaced
            subscriber.saving = _filters(own) if has_qos0 else None
            try:
                op = Subscribe(record.consumer_id, record.incarnation, tuple(asked.values()))
                if not await self._save(op):
                    self._uncount(own)
                    self._logged_in_vain(own, due.behind)
                    return False
                self._uncount([f for f, s in asked.items() if not s.qos])
                self._grant(asked, grants, due)
                self._note_downgrades(asked)
                return True
            finally:
                subscriber.saving = None

    def _logged_in_vain(self, filters: list[bytes], after: int) -> None:
        """See to the receipts of what was logged for filters that could not be saved."""
        router, receipts = self._client.router, self._client.outcomes.receipts
        if receipts is None:
            return
        logged = self._client.committer.since(after, _filters(filters).match, filters)
        for entry in [one for one in logged or () if self._client.outcomes.has_receipt(one)]:
            if (audience := router.audience(entry.topic, entry.origin)) is not None:
                receipts.rerouted(entry, audience)

    def _note_downgrades(self, changed: Iterable[bytes]) -> None:
        """Bring ``Subscriber.downgraded`` up to date for these filters."""
        subscriber = self._subscriber
        found = map(subscriber.subscriptions.get, dict.fromkeys((*subscriber.downgraded, *changed)))
        subscriber.downgraded = tuple(s.filter for s in found if s and s.downgraded_at is not None)

    def finish_downgrades(self) -> None:
        """Store QoS 0 for the downgraded subscriptions whose queued messages are all sent."""
        subscriber, record = self._subscriber, self._client.record
        is_busy = self._client.state is not ONLINE or self._changing.locked()
        if not subscriber.downgraded or record is None or is_busy:
            return
        finished = {
            name: subscription._replace(
                qos=0, downgraded_at=None, retained=subscriber.retained.due(name)
            )
            for name in subscriber.downgraded
            if not (subscription := subscriber.subscriptions[name]).denied_ms
            and not self._has_backlog(name)
        }
        if not finished:
            return
        with subscriber.paused():
            record.collect()
            owner = record.consumer_id, record.incarnation
            record.submit(Subscribe(*owner, tuple(finished.values()), exact=True))
            for name, subscription in finished.items():
                subscriber.subscriptions[name] = subscription
                subscriber.attach(subscription)
            self._uncount(finished)
            self._note_downgrades(())

    async def _save(self, op: Subscribe | Unsubscribe) -> bool:
        """Store a change. Returns whether that succeeded."""
        if self._client.state is ENDED:
            return False
        try:
            await self._client.committer.apply(op)
        except Fenced as error:
            self._client.metrics.fenced += 1
            self._client.fenced(error)
            return False
        except StoreError as error:
            self._not_saved(type(op).__name__.upper(), error)
            return False
        return True

    def _not_saved(self, what: str, error: StoreError) -> None:
        client = self._client
        log.log(client.committer.log_level, "session %r: %s not saved: %s", client.id, what, error)

    def _grant(
        self,
        asked: dict[bytes, Subscription],
        grants: list[Grant],
        due: RetainedDue,
        follower: FollowerSubscription | None = None,
    ) -> list[int]:
        """Put subscriptions into force, with their retained messages. Returns the reason codes."""
        router = self._client.router
        keeps_qos0 = self._subscriber.durable and router.queues_qos0
        gives = {grant.filter for grant in grants if grant.gives}
        for name, subscription in asked.items():
            if name not in gives:
                self._subscriber.retained.change(subscription)
            elif subscription.retained or self._client.router.retained.may_have(name):
                is_new = name not in self._subscriber.subscriptions
                reads_qos0 = keeps_qos0 and router.last_logged([name]) > due.behind
                self._subscriber.retained.add(
                    subscription, due, is_new=is_new, reads_qos0=reads_qos0
                )
            self._subscriber.subscriptions[name] = subscription
            if self._client.state is ENDED:
                continue
            if follower is None:
                self._subscriber.attach(subscription)
            else:
                self._client.router.attach(follower, subscription)
        return [grant.code or grant.qos for grant in grants]

    def _count(self, filters: Iterable[bytes]) -> list[bytes]:
        """Count filters that get QoS >= 1, so that what matches is logged. Returns the new ones."""
        new = [name for name in dict.fromkeys(filters) if name not in self._counted]
        for topic_filter in new:
            self._counted.add(topic_filter)
            self._client.router.count(topic_filter, 1)
        return new

    def _uncount(self, filters: Iterable[bytes]) -> None:
        """Count filters that the record does not have any more with QoS >= 1."""
        for topic_filter in filters:
            if topic_filter in self._counted:
                self._counted.discard(topic_filter)
                self._client.router.count(topic_filter, -1)

    def suback_sent(self) -> None:
        """Begin to send what follows a SUBACK: retained messages [MQTT-3.3.1-6], and followers."""
        if self._subscriber.retained:
            self._subscriber.cursor.live = False
            self._subscriber.cursor.pump()
            if self._subscriber.retained.gates:
                self._subscriber.sender.send()
        for follower in self._followers:
            follower.start()

    # ------------------------------------------------------------------------ UNSUBSCRIBE

    async def unsubscribe(self, filters: list[bytes]) -> list[int]:
        """Remove subscriptions. Returns the UNSUBACK reason codes.

        0x11 = there was no such subscription. 0x80 = the change could not be saved, so nothing has
        changed.
        """
        codes: list[int] = []
        async with self._changing:
            await self._read_shared_log()
            for begin in range(0, len(filters), FILTERS_AT_ONCE):
                if begin:
                    await asyncio.sleep(0)  # others have a turn, also if nothing is saved
                codes += await self._unsubscribe(filters[begin : begin + FILTERS_AT_ONCE])
            await self._announce(filters)
        return codes

    async def _unsubscribe(self, filters: list[bytes]) -> list[int]:
        codes: list[int] = []
        subscribed = {f for f in filters if f in self._subscriber.subscriptions}
        for topic_filter in filters:  # a filter that is named twice is there once
            codes.append(0 if topic_filter in subscribed else Reason.NO_SUBSCRIPTION_EXISTED)
            subscribed.discard(topic_filter)
        record = self._client.record
        if record is None:
            self._forget(filters)
            return codes
        counted = self._counted.intersection(filters)
        unread = [name for name in sorted(counted) if await self._has_unread_message(name)]
        if counted and self._client.state is not ENDED and self._subscriber.window.has_unsent:
            self._subscriber.give_back()  # so the store drops all that was not sent, in one step
        backlogs = sum(map(self._has_backlog, unread))
        with self._subscriber.paused():
            record.collect()  # what was sent is not part of the backlog that is dropped
            op = Unsubscribe(record.consumer_id, record.incarnation, tuple(filters))
            if not await self._save(op):
                return [REFUSED] * len(filters)
            self._forget(filters)
            self._uncount(filters)
        # one for each: to know their sizes, the UNSUBACK would have to wait for a scan
        self._client.metrics.drop(DropReason.SESSION_ENDED, backlogs)
        if counted and self._client.outcomes.receipts is not None:
            await asyncio.sleep(0)  # the dropped backlog gets its end before the next PUBLISH
        return codes

    def _has_backlog(self, topic_filter: bytes) -> bool:
        """Whether messages may be queued for a subscription that are not sent yet."""
        return self._client.router.last_logged([topic_filter]) > self._sent_through(topic_filter)

    def _sent_through(self, topic_filter: bytes) -> int:
        subscription = self._subscriber.subscriptions[topic_filter]
        at = 0 if subscription.denied_ms else self._subscriber.cursor.at
        if (unsent_after := self._subscriber.window.unsent_after) is not None:
            at = min(at, unsent_after)
        return max(at, subscription.from_offset)

    async def _has_unread_message(self, topic_filter: bytes) -> bool:
        """Whether one read finds a backlog. The router cannot tell what an earlier run has logged,
        nor what No Local leaves out."""
        if not self._has_backlog(topic_filter):
            return False
        subscription = self._subscriber.subscriptions[topic_filter]._replace(denied_ms=0)
        reader = Reader(self._client.committer, [subscription], client_id=self._client.id)
        after = self._sent_through(topic_filter)
        try:
            found = reader.near(after) or await reader.next(after, is_first=True)
        except StoreError:
            return True
        return any(reader.granted(entry) >= 0 for entry in found.entries)

    def _forget(self, filters: Sequence[bytes]) -> None:
        """Remove subscriptions that are saved as removed."""
        for topic_filter in filters:
            self._subscriber.detach(topic_filter)
            self._subscriber.subscriptions.drop(topic_filter)
            self._followers[:] = [
                follower for follower in self._followers if follower.drop(topic_filter)
            ]
        self._note_downgrades(())
        self._subscriber.retained.forget(filters)
        self.denials.forget(filters)

    # --------------------------------------------------- positions that clients keep

    async def read_history(
        self, grants: list[Grant], start_position: StartPosition
    ) -> tuple[list[int], ReasonString]:
        """Make subscriptions that read from the client's own position (``sessions.follower``).

        Returns the SUBACK's reason codes and reason string.
        """
        if self._client.record is not None:
            return refused(grants, Reason.IMPLEMENTATION_SPECIFIC_ERROR), STORED_SESSION
        if len(self._followers) >= FOLLOWER_SUBSCRIPTIONS_MAX:
            return refused(grants, Reason.QUOTA_EXCEEDED), NO_REASON_STRING
        shard = self._client.parts.shard
        if shard is not None and not shard.has_history_for(self._client.id):
            return refused(grants, Reason.IMPLEMENTATION_SPECIFIC_ERROR), OTHER_SHARD
        await self._read_shared_log()
        follower, codes, reason_string = await open_follower(
            self._subscriber, grants, start_position
        )
        if follower is not None:
            codes = self.subscribe_now(grants, follower)
            self._followers.append(follower)
        return codes, reason_string

    # -------------------------------------------------------------------------------- end

    def end(self) -> None:
        """Stop routing to the session."""
        self.denials.end()
        for topic_filter in self._subscriber.subscriptions:
            self._subscriber.detach(topic_filter)
        while self._followers:
            self._followers.pop().close()

    def deleted(self) -> None:
        """Stop logging for the session: the deletion of its record is committed."""
        self._uncount(list(self._counted))
