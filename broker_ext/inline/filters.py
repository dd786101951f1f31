"""Brings the stored subscriptions of a session in line with the filters that the program names.

An UNSUBSCRIBE drops the backlog of its filter, and a new filter gets only later messages. So
replacing ``sensors/+/temperature`` with ``sensors/#`` in one step would lose readings that both
filters want. A removed filter that overlaps a wanted filter therefore stays until its backlog has
been sent. Meanwhile ``inline.peer`` drops the messages that match no wanted filter.

A filter may also be removed by a typing mistake. So for a handler, every removed filter stays until
its backlog has been sent, and the unwanted messages become dead letters, which can be reissued.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from broker_ext.sessions.peer import REFUSED, Grant
from broker_ext.sessions.session import Session
from storage.api.errors import StoreUnavailable
from storage.topics.filters import matches, overlap

log = logging.getLogger("amqtt_durable.session")

LOOK_AGAIN_S: Final = 0.25
"""How often ``complete`` checks whether the backlog has been sent."""


class FilterChange:
    """Changes the filters of an open session. Call ``begin``, and then ``complete``.

    keeps_unwanted: the messages that match only removed filters become dead letters.
    has_removed: the session had filters that the program no longer names.
    """

    def __init__(self, session: Session, wanted: list[bytes], *, keeps_unwanted: bool) -> None:
        self.keeps_unwanted = keeps_unwanted
        self._backlog_through = session.client.committer.last
        self._session = session
        self._wanted = dict.fromkeys(wanted)
        self._stored = session.subscriber.subscriptions
        self.has_removed = bool(self._removed())

    def wants(self, topic: bytes) -> bool:
        """Return whether a topic matches one of the program's filters."""
        return any(matches(topic_filter, topic) for topic_filter in self._wanted)

    async def begin(self) -> None:
        """Store the new filters, and remove the old filters that are unneeded already.

        Raises StoreUnavailable.
        """
        session = self._session
        grants = [Grant(name, 1, gives=True) for name in self._wanted if name not in self._stored]
        if REFUSED in await session.subscriptions.subscribe(grants) and not session.has_ended:
            raise StoreUnavailable("the filters cannot be stored")
        session.subscriptions.suback_sent()
        if self.has_removed:
            log.warning(
                "session %r no longer has the filters %s: queued messages that match only these "
                "filters %s",
                session.client_id.decode(),
                [name.decode() for name in self._removed()],
                "become dead letters" if self.keeps_unwanted else "are dropped",
            )
            await self._unsubscribe()

    async def complete(self) -> None:
        """Remove the other filters when their backlog has been sent, unless the session ends."""
        while self._removed() and not self._session.has_ended:
            await asyncio.sleep(LOOK_AGAIN_S)
            await self._unsubscribe()

    def _removed(self) -> list[bytes]:
        return [name for name in self._stored if name not in self._wanted]

    async def _unsubscribe(self) -> None:
        if self._session.has_ended:
            return
        subscriber = self._session.subscriber
        unsent_after = subscriber.window.unsent_after
        sent_through = subscriber.cursor.at if unsent_after is None else unsent_after
        if self.keeps_unwanted and sent_through < self._backlog_through:
            return
        not_begun = [name for name in self._wanted if self._stored[name].from_offset > sent_through]
        unneeded = [
            name for name in self._removed() if not any(overlap(name, new) for new in not_begun)
        ]
        if unneeded:
            await self._session.subscriptions.unsubscribe(unneeded)
