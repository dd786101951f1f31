"""Selects the sessions for one page of the operation ``sessions``.

The list has three parts: urgent sessions, which need an operator's attention; the other stored
sessions; and the online sessions that are not listed yet, with the ids that have only commands.
A page token is the letter of a part, followed by a position: an index in the first part, and the
last client id in the other parts.
"""

import heapq
from contextlib import aclosing
from dataclasses import dataclass
from itertools import chain
from typing import Final, Literal

from broker_ext.admin.arguments import name_of, number_of
from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.session_scan import SNAPSHOT_COST, SessionScan, is_session
from broker_ext.broker import Broker
from broker_ext.metrics.events import text_of
from storage.api import UNCLAIMED, Consumer
from storage.api.errors import RecordDamaged

URGENT: Final = "u"
STORED: Final = "s"
ONLINE: Final = "t"


@dataclass(frozen=True, slots=True)
class SessionQuery:
    """The search criteria of a session list.

    text: A part of the client id, case-folded.
    user: The user, or None for any.
    user_text: A part of the user's name, case-folded.
    state: The state, or None for both.
    """

    text: str = ""
    user: bytes | None = None
    user_text: str = ""
    state: Literal["online", "offline"] | None = None

    def matches(self, client_id: bytes, user: bytes, *, is_online: bool) -> bool:
        """Return whether a session meets all criteria."""
        user = b"" if user == UNCLAIMED else user
        return (
            self.user in {None, user}
            and self.user_text in text_of(user).casefold()
            and self.matches_client(client_id, is_online=is_online)
        )

    def matches_client(self, client_id: bytes, *, is_online: bool) -> bool:
        """Return whether a session meets the criteria that do not concern its user."""
        state = "online" if is_online else "offline"
        return self.state in {None, state} and self.text in text_of(client_id).casefold()


async def list_page(
    broker: Broker, query: SessionQuery, urgent: list[bytes], token: str, limit: int
) -> tuple[dict[bytes, str], str]:
    """Return the client ids of one page, and the token of the next page ("" after the last page).

    Each client id maps to the token that continues the list after that client.

    urgent: The client ids that come first. Some of them may have no session.
    token: Where the page begins; "" is the beginning of the list.

    Raises OperationRefused for an invalid token.
    """
    page = _Page(broker, query, urgent, limit)
    token = token or URGENT
    if token[0] not in {URGENT, STORED, ONLINE}:
        raise OperationRefused(400, "'after' must be the 'next' of the previous page")
    if token[0] == URGENT:
        token = await page.add_urgent(number_of(token[1:] or "0"))
    if token[0] == STORED and page.missing:
        token = await page.add_stored(name_of(token[1:]) or None)
    if token[0] == ONLINE and page.missing:
        token = await page.add_online(name_of(token[1:]))
    return page.listed, token


class _Page:
    """A page that is being filled. Each ``add_`` method returns the token to continue with."""

    def __init__(
        self, broker: Broker, query: SessionQuery, urgent: list[bytes], limit: int
    ) -> None:
        self.listed: dict[bytes, str] = {}
        self._broker = broker
        self._online = broker.registry.owners
        self._query = query
        self._urgent = dict.fromkeys(urgent)
        self._limit = limit
        self._scan = SessionScan(broker)

    @property
    def missing(self) -> int:
        """How many more sessions fit on the page."""
        return self._limit - len(self.listed)

    async def add_urgent(self, begin: int) -> str:
        for position, client_id in enumerate(list(self._urgent)[begin:], begin):
            if not self.missing or self._scan.budget <= 0:
                return f"{URGENT}{position}"
            if await self._is_listed(client_id):
                self.listed[client_id] = f"{URGENT}{position + 1}"
        return ONLINE if self._query.state == "online" else STORED

    async def _is_listed(self, client_id: bytes) -> bool:
        query = self._query
        if (session := self._online.get(client_id)) is not None:
            return query.matches(client_id, session.user, is_online=True)
        if not query.matches_client(client_id, is_online=False):
            return False  # no need to read the session's user from the store
        try:
            user = await self._broker.store.owner(client_id)
        except RecordDamaged:
            return False  # the scan also skips damaged records; `check` reports them
        if user is None and self._is_commanded(client_id):
            return True
        if user is not None and query.matches(client_id, user, is_online=False):
            return True
        self._scan.budget -= SNAPSHOT_COST
        return False

    def _is_commanded(self, client_id: bytes) -> bool:
        """Return whether commands wait for an offline client id that meets the query."""
        queue = self._broker.commands.devices.queues.get(client_id)
        if queue is None or queue.commands[0].due_ms > self._broker.clock.now_ms():
            return False
        last = self._broker.events.last_connection(text_of(client_id))
        user = name_of(last.user) if last else b""
        return client_id not in self._online and self._query.matches(
            client_id, user, is_online=False
        )

    async def _is_stored(self, client_id: bytes) -> bool:
        try:
            snapshot = await self._broker.store.snapshot(client_id)
        except RecordDamaged:
            return True
        return snapshot is not None and await is_session(self._broker, snapshot.consumer)

    async def add_stored(self, after: bytes | None) -> str:
        def is_wanted(record: Consumer) -> bool:
            client_id = record.client_id
            return client_id not in self._urgent and self._query.matches(
                client_id, record.user, is_online=client_id in self._online
            )

        scan = self._scan
        scan.after = after
        async with aclosing(scan.sessions(is_wanted, self.missing + 1)) as records:
            async for record in records:
                self.listed[record.client_id] = STORED + text_of(record.client_id)
                if not self.missing:
                    break
        return ONLINE if scan.is_complete else STORED + (scan.after or b"").decode()

    async def add_online(self, after: bytes) -> str:
        """Add the online sessions that the scan of the store has not listed.

        Normally these are the clean sessions. A query for online sessions skips that scan, so its
        persistent sessions are added here too. So are the offline client ids that have commands,
        but no session.
        """
        takes_all = self._query.state == "online"
        client_ids = (
            client_id
            for client_id, session in self._online.items()
            if client_id > after
            and (takes_all or not session.durable)
            and client_id not in self._urgent
            and self._query.matches(client_id, session.user, is_online=True)
        )
        commanded = (
            client_id
            for client_id in self._broker.commands.devices.queues
            if client_id > after and client_id not in self._urgent and self._is_commanded(client_id)
        )
        missing = self.missing
        found = heapq.nsmallest(missing + 1, chain(client_ids, commanded))
        offline = [one for one in found[:missing] if one not in self._online]
        stored = {one for one in offline if await self._is_stored(one)}
        self.listed |= {one: ONLINE + text_of(one) for one in found[:missing] if one not in stored}
        return ONLINE + found[missing - 1].decode() if len(found) > missing else ""
