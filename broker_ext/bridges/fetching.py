"""What a connection does besides its messages: it fetches the remote retained messages, removes
outdated subscriptions, and tries refused ones again.

MQTT marks neither the end of a backlog, nor that of the retained messages, nor which of the two a
message belongs to. So the fetch begins when both backlogs have crossed, and ends when the
connection is *calm* again: few messages came in a second, and none during a ping.

No Local may hide the bridge's own values from a fetch [MQTT5-3.8.3-3]. If this store may lack some,
a second fetch is made without it. Meanwhile the sender holds what would come back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from broker_ext.bridges.notes import Todo
from storage.topics.filters import overlap

if TYPE_CHECKING:
    from broker_ext.bridges.link import BridgeLink

CALM_MESSAGES_MAX: Final = 20
"""A backlog comes faster than so many messages a second, or during every round trip."""
CALM_S_MIN: Final = 0.5
"""The remote broker may need a moment to read its backlog."""
CALM_S_MAX: Final = 60.0
"""How long to wait for calm. A busy connection never has it."""
WHOLE_MESSAGES_MAX: Final = 1000
"""By default Mosquitto queues no more for a client, and drops further retained ones in silence."""
STEP_S: Final = 3.0
"""How long a step of a fetch may bring nothing on a busy connection."""
RETRY_S: Final = (2.0, 300.0)
"""The first and the longest pause before a refused subscription is tried again."""


class Fetcher:
    """Runs beside one connection."""

    def __init__(self, link: BridgeLink) -> None:
        self._link = link
        self._connection = link.connection
        self._subscriptions = link.subscriptions
        self._values = link.parts.remote_values
        self._second = asyncio.Event()
        self._messages_before = 0

    def next_second(self) -> None:
        """Note that a second has passed."""
        self._second.set()

    def begin_fetch(self, filters: list[bytes], *, no_local: bool = True) -> None:
        """Subscribe, and ask for the retained messages."""
        self._messages_before = self._link.receiver.messages
        self._values.begin_fetch(filters, self._link.sender.retained_topics(), no_local=no_local)
        if self._link.receiver.is_stalled:
            self._values.message_is_left()
        self._subscriptions.subscribe(filters, fetches=True, no_local=no_local)

    async def run(self) -> None:
        """Do all of it, in order. The end of the connection has to cancel this."""
        link, values, subscriptions = self._link, self._values, self._subscriptions
        notes = link.parts.notes
        await self._offer_again()
        await link.is_ready.wait()
        if self._connection.ended:
            return
        if link.parts.backup_values.holds_backlog:
            await self._ask_for_newer_values()
        link.repair()
        await link.forget_removed()
        if Todo.DRAIN in notes:
            await self._drain()
        if subscriptions.wanted:
            await self._fetch()
        values.backlog_has_arrived()
        notes.done(Todo.DELIVER_FETCH)
        if not self._may_hide_own or await self._fetch_own():
            notes.done(Todo.FETCH_OWN)
            notes.done(Todo.CHECK_OWN)

    async def _ask_for_newer_values(self) -> None:
        """See ``backup_values``. An answer may wait behind the remote backlog."""
        backup = self._link.parts.backup_values
        await self._calm()
        while topics := backup.ask():
            filters = self._subscriptions.ask_for(topics)
            await self._calm(within_s=STEP_S)
            self._subscriptions.unsubscribe(filters)
            await self._answered()
            backup.answered()
        self._link.session.subscriber.send_more()

    async def _drain(self) -> None:
        """Send a backlog without notes first. A fetch before that cannot know what is older."""
        if self._values.fetch is not None:
            await self._calm()
            self._values.drop_fetch()
        await self._until(lambda: self._link.has_sent_backlog)
        self._link.parts.notes.done(Todo.DRAIN)

    async def _fetch(self) -> None:
        link, values, subscriptions = self._link, self._values, self._subscriptions
        if values.fetch is None:
            await self._calm(also=lambda: link.has_sent_backlog)
            await self._halt_if_stalled()
            await self._announce_fetch()
            self.begin_fetch(list(subscriptions.wanted))
        is_whole = await self._has_fetched(may_queue=True) and self._may_be_whole
        await self._halt_if_stalled()
        values.backlog_has_arrived()
        if self._may_hide_own and not subscriptions.refused:
            values.drop_fetch()
        else:
            await values.end_fetch(is_whole=is_whole)
        link.repair()
        await self._unsubscribe()
        await self._retry_refused()

    async def _halt_if_stalled(self) -> None:
        """Leave the rest to the next connection if this one ignores messages for lack of space."""
        receiver = self._link.receiver
        if receiver.is_stalled and self._values.fetch is not None:
            self._values.drop_fetch()
        await self._until(lambda: not receiver.is_stalled)

    async def _announce_fetch(self) -> None:
        """Store that a fetch begins, so that its messages are known after a crash."""
        self._link.parts.notes.add(Todo.END_FETCH)
        await self._link.parts.notes.saved()

    async def _offer_again(self) -> None:
        """Have what the remote broker may have lost sent again."""
        notes, filters = self._link.parts.notes, self._link.options.local_filters()
        retained = self._link.parts.retained
        if Todo.RESEND_ALL in notes:
            retained.offer_deletions()
            await retained.offer(filters)
            notes.done(Todo.RESEND_ALL)
        if Todo.RESEND in notes:
            await retained.offer(filters, mirrored=False)
            notes.done(Todo.RESEND)

    async def _unsubscribe(self) -> None:
        """Only after a fetch: a broker may delete what it has queued for a removed filter."""
        subscriptions = self._subscriptions
        subscriptions.unsubscribe(self._link.outdated + subscriptions.covered)
        await self._answered()
        await self._link.forget_removed()

    @property
    def _may_hide_own(self) -> bool:
        """Whether a fetch without No Local is due. Only MQTT 5 has that for a subscription."""
        options = self._link.options
        is_mirror = any(
            overlap(one.local_filter, other.local_filter)
            for one in options.inbound
            for other in options.outbound
        )
        return is_mirror and options.version == 5 and Todo.FETCH_OWN in self._link.parts.notes

    async def _fetch_own(self) -> bool:
        """Fetch without No Local. Returns False if that is left to the next connection."""
        sender, subscriptions = self._link.sender, self._subscriptions
        sender.holds_mirrored = True
        end_s = self._connection.now_s + STEP_S
        await self._until(
            lambda: not sender.has_mirrored_in_flight or self._connection.now_s >= end_s
        )
        is_possible = not (sender.has_mirrored_in_flight or self._link.receiver.is_stalled)
        if is_possible:
            await self._announce_fetch()
            await self._ping()  # behind the messages with QoS 0
            self.begin_fetch(list(subscriptions.wanted), no_local=False)
            is_whole = await self._has_fetched(may_queue=False) and self._may_be_whole
            is_possible = not self._link.receiver.is_stalled
            if is_possible:
                await self._values.end_fetch(is_whole=is_whole)
            else:
                self._values.drop_fetch()
            if self._values.adopted:
                self.begin_fetch(list(subscriptions.wanted))
            else:
                subscriptions.subscribe(list(subscriptions.wanted), fetches=False)
            await self._answered()
        sender.holds_mirrored = False
        sender.write_due()
        if self._values.fetch is not None:
            await self._has_fetched(may_queue=False)
            self._values.drop_fetch()
        await self._retry_refused()
        return is_possible

    async def _has_fetched(self, *, may_queue: bool) -> bool:
        """Wait for calm, but only while further topics come. Returns whether it is calm.

        may_queue: the values may wait behind a backlog, until one is seen to be a copy.
        """
        fetch, end_s = self._values.fetch, self._connection.now_s + CALM_S_MAX
        assert fetch is not None
        while self._connection.now_s < end_s:
            topics, messages = len(fetch.seen), self._link.receiver.messages
            if await self._calm(within_s=STEP_S):
                return True
            is_only_busy = len(fetch.seen) == topics and self._link.receiver.messages > messages
            if is_only_busy and (fetch.has_agreed or not may_queue):
                break
        return False

    @property
    def _may_be_whole(self) -> bool:
        receiver = self._link.receiver
        is_short = receiver.messages - self._messages_before < WHOLE_MESSAGES_MAX
        return is_short and self._subscriptions.are_granted and not receiver.is_stalled

    async def _retry_refused(self) -> None:
        pause_s, pause_s_max = RETRY_S
        while self._subscriptions.refused:
            await self._pause(pause_s)
            await self._halt_if_stalled()
            pause_s = min(2 * pause_s, pause_s_max)
            self.begin_fetch(list(self._subscriptions.refused))
            await self._calm()
            self._values.drop_fetch()
            if not self._subscriptions.refused:
                await self._unsubscribe()

    async def _answered(self) -> None:
        await self._until(lambda: self._subscriptions.oldest is None)

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._second.clear()
            await self._second.wait()

    async def _ping(self) -> None:
        answered = asyncio.Event()
        self._connection.ping(answered.set)
        await answered.wait()

    async def _pause(self, seconds: float) -> None:
        end_s = self._connection.now_s + seconds
        await self._until(lambda: self._connection.now_s >= end_s)

    async def _calm(
        self, also: Callable[[], bool] = lambda: True, within_s: float = CALM_S_MAX
    ) -> bool:
        """Wait for the answers to all requests, and for calm. Returns False if it does not come.

        also: has to be true as well.
        """
        connection, receiver = self._connection, self._link.receiver
        await self._answered()
        end_s = connection.now_s + within_s
        while connection.now_s < end_s:
            before = receiver.messages
            await self._pause(CALM_S_MIN)
            is_owing = bool(connection.channel.uncommitted) or connection.waits_for_store
            if receiver.messages - before < CALM_MESSAGES_MAX and not is_owing and also():
                before = receiver.messages
                await self._ping()
                if receiver.messages == before:
                    return True
        return False
