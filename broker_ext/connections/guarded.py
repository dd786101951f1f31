"""A connection that asks topic plugins about each message, right before it is sent.

Every message for a client goes through ``publish`` of its connection: new ones, those from the
history, deliveries from before a crash, retained messages and those of groups. So this is the one
place to ask.

Rule 1. The plugins are asked about one message after the other, so the messages keep their order.
Rule 2. A refused delivery is settled, as if the client had acknowledged it. A delivery of a group
        goes to another member.
Rule 3. If the connection ends before a plugin has answered, the message counts as not sent.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from typing import Any, Final, NamedTuple

from broker_ext.connections.connection import Connection
from broker_ext.connections.guard import Guard
from broker_ext.connections.reception import Reception
from broker_ext.connections.transport import Transport
from broker_ext.delivery.ledger import SETTLED, Flight
from broker_ext.figures import Drop
from broker_ext.sessions.peer import End
from broker_ext.sessions.session import Session
from broker_ext.wire import Reason
from storage.api import RECEIVED, Entry

log = logging.getLogger("amqtt_durable.connection")

REFUSED_LOGGED_MAX: Final = 10
"""Refused topics that are logged for one connection, once each."""
FAILED: Final = End("topic plugin failed", reason=Reason.UNSPECIFIED_ERROR)


def connection_of(
    reception: Reception, transport: Transport, guard: Guard, *, peername: str
) -> Connection:
    """Make a connection that asks topic plugins, if there are any."""
    asks = reception.registry.router.guarded and hasattr(Session, "forbid")
    kind = GuardedConnection if asks else Connection
    return kind(reception, transport, guard, peername=peername)


class _Message(NamedTuple):
    """The arguments of one ``publish``."""

    entry: Entry
    qos: int
    packet_id: int
    how: dict[str, Any]
    flight: Flight | None


class GuardedConnection(Connection):
    """Asks topic plugins about each message. Messages that wait for them have the limits of a
    transient session's queue; beyond these the connection counts as congested."""

    __slots__ = (
        "_asking",
        "_bytes",
        "_is_full",
        "_is_socket_full",
        "_next",
        "_refused",
        "_unasked",
    )

    def __init__(
        self, reception: Reception, transport: Transport, guard: Guard, *, peername: str
    ) -> None:
        super().__init__(reception, transport, guard, peername=peername)
        self._unasked: OrderedDict[int, _Message] = OrderedDict()
        """Messages that wait for the plugins, by packet id; those of QoS 0 by numbers below 0."""
        self._bytes = 0
        self._next = 0
        self._is_full = False
        self._is_socket_full = False
        self._refused: set[bytes] = set()
        self._asking: asyncio.Task[None] | None = None

    # ------------------------------------------------------------------- messages that wait

    def publish(
        self, entry: Entry, qos: int, packet_id: int, *, flight: Flight | None = None, **how: Any
    ) -> None:
        """Send a PUBLISH, if the plugins permit it."""
        self._next -= 1
        self._unasked[packet_id or self._next] = _Message(entry, qos, packet_id, how, flight)
        self._bytes += len(entry.payload)
        settings = self.registry.settings
        if (
            len(self._unasked) >= settings.max_queued_messages
            or self._bytes >= settings.max_queued_bytes
        ):
            self._is_full = self.congested = True
        if self._asking is None:
            self._asking = asyncio.ensure_future(self._ask())

    def _take(self, key: int) -> None:
        message = self._unasked.pop(key, None)
        if message is not None:
            self._bytes -= len(message.entry.payload)

    def unsent(self) -> list[int]:
        """Return the packet ids of the messages that wait, and drop them."""
        left = [key for key in self._unasked if key > 0]
        self._unasked.clear()
        self._bytes = 0
        self.congested = self._is_socket_full
        if self._asking is not None:
            self._asking.cancel()
        return left

    def pause_writing(self) -> None:
        self._is_socket_full = True
        super().pause_writing()

    def resume_writing(self) -> None:
        self._is_socket_full = False
        if self._is_full:
            self.channel.relieved()
        else:
            super().resume_writing()

    # ---------------------------------------------------------------------- asking

    async def _ask(self) -> None:
        """Ask about one message after the other, until none is left."""
        try:
            while self._unasked and self.ended is None:
                key, message = next(iter(self._unasked.items()))
                is_permitted = await self._permits(message)
                if self.ended is None and self._unasked.get(key) is message:
                    self._take(key)
                    self._decide(message, is_permitted=is_permitted)
                if not self._unasked:
                    self._go_on()
        except Exception:
            # no answer is no permission; the client comes back, and the plugin is asked again
            log.exception("a topic plugin failed for client %s", self.peername)
            self.finish(FAILED)
        finally:
            self._asking = None

    async def _permits(self, message: _Message) -> bool:
        topic = message.entry.topic
        session = self.session
        if session is None or (message.qos and session.is_revoked(topic, message.flight)):
            return False
        return await self.guard.may_receive(topic)

    def _decide(self, message: _Message, *, is_permitted: bool) -> None:
        entry, qos, packet_id, how, flight = message
        session = self.session
        if session is None or (flight is not None and qos and flight.state & SETTLED):
            return  # its group has given it to another member
        own = session.out.flights.get(packet_id)
        if qos and (own is None or own.state & RECEIVED):
            return  # the client has acknowledged what an earlier connection sent
        if is_permitted:
            super().publish(entry, qos, packet_id, **how)
            return
        figures = self.registry.figures
        figures.delivered -= 1
        figures.drop(Drop.FORBIDDEN)
        if entry.topic not in self._refused and len(self._refused) < REFUSED_LOGGED_MAX:
            self._refused.add(entry.topic)
            log.info("%r is not allowed to receive %r", session.client_id, entry.topic)
        session.forbid(entry, packet_id, flight)

    def _go_on(self) -> None:
        """Let the session send more: no message waits any more."""
        was_full, self._is_full = self._is_full, False
        if was_full and not self._is_socket_full:
            super().resume_writing()
        elif self.session is not None and not self.session.sealed:
            self.session.send_more()
