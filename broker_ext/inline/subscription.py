"""A named durable subscription inside the broker's process.

The subscription is an ordinary persistent session with the client id ``$inline/NAME``. Like a
client library, the subscription opens its session again if the broker ends the session, for example
for a reset. The notice on the session's record then says what was lost (``history.resume``).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Final, Self

from broker_ext.connections.close_reasons import SHUTDOWN
from broker_ext.inline.errors import MessagesLost
from broker_ext.inline.message import InlineMessage
from broker_ext.inline.peer import InlinePeer
from broker_ext.routing.private_copies import PRIVATE
from broker_ext.sessions.connect import Registry
from broker_ext.sessions.peer import DISCONNECTED, STORE, CloseReason
from broker_ext.sessions.plugin_subscriptions import could_subscribe
from broker_ext.wire.home import INLINE
from storage.api.errors import StoreUnavailable
from storage.system.tasks import Tasks
from storage.topics.filters import is_shared

log = logging.getLogger("amqtt_durable.session")

RETRY_S: Final = 1.0
"""The pause before a session is opened again after a failure of the store."""
TURN_S: Final = 0.005
"""A program that handles messages without awaiting gives the broker a turn after this time."""


class InlineSessions:
    """The inline subscriptions of one broker.

    open: the open subscriptions by name.
    """

    def __init__(self, registry: Registry) -> None:
        self.registry = registry
        self.open: dict[str, InlineSubscription] = {}
        self.tasks = Tasks()

    def subscribe(self, name: str, filters: str | Iterable[str]) -> InlineSubscription:
        """Check the arguments of ``plugin.subscribe``, and return the unopened subscription."""
        settings = self.registry.settings
        client_id = INLINE + name.encode()
        if not (name and name.isprintable()) or len(client_id) > settings.max_client_id_bytes:
            limit = settings.max_client_id_bytes - len(INLINE)
            raise ValueError(f"{name!r} is not a valid name: use 1 to {limit} printable bytes")
        encoded = [one.encode() for one in ([filters] if isinstance(filters, str) else filters)]
        if not 0 < len(encoded) <= settings.max_subscriptions:
            raise ValueError(f"a subscription needs 1 to {settings.max_subscriptions} filters")
        for one in encoded:
            if is_shared(one):
                raise ValueError(f"{one.decode()!r} is a shared subscription: use an MQTT client")
            if one.startswith(PRIVATE) or not could_subscribe(settings, client_id, one, 1):
                raise ValueError(f"{one.decode()!r} is not a valid topic filter for this broker")
        if not self.registry.is_home(client_id):
            raise RuntimeError("with shards, subscribe on shard 0, which receives all messages")
        return InlineSubscription(self, name, encoded)

    def close(self) -> None:
        """End all subscriptions, because the broker stops."""
        for subscription in list(self.open.values()):
            subscription._close(SHUTDOWN)  # noqa: SLF001 - not for users


class InlineSubscription:
    """An asynchronous iterator of ``InlineMessage``, from ``plugin.subscribe``.

    Use the subscription in an ``async with`` block. After the block, the broker goes on queueing
    messages under the subscription's name. The iteration ends when the broker shuts down. Several
    tasks may iterate, and a cancelled wait loses no message.

    Entering the block and iterating raise MessagesLost after a 409 or 410, and StoreUnavailable if
    the store fails. Entering raises RuntimeError if the name is in use. Iterating raises
    RuntimeError after waiting for 30 seconds with ``max_inflight`` messages unacknowledged, if the
    program has discarded any of these messages.

    name: the name of the subscription.
    session_present: whether the store had the subscription when the block was entered.
    """

    def __init__(self, sessions: InlineSessions, name: str, filters: list[bytes]) -> None:
        self.name = name
        self.session_present = False
        self._sessions = sessions
        self._filters = filters
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._peer = InlinePeer(sessions.registry, self._changed)
        self._was_entered = False
        self._is_closed = False
        self._error: Exception | None = None
        self._turn_ends_s = 0.0

    async def __aenter__(self) -> Self:
        sessions = self._sessions
        if self._was_entered:
            raise RuntimeError("a subscription can be entered only once: call subscribe() again")
        if self.name in sessions.open:
            raise RuntimeError(f"the subscription {self.name!r} is already open")
        if sessions.registry.stopping:
            raise RuntimeError("the broker is not running")
        self._was_entered = True
        sessions.open[self.name] = self
        # in a task, because a cancellation must not interrupt a CONNECT or SUBSCRIBE halfway
        sessions.tasks.spawn(self._keep_open())
        try:
            if await self._until_open():
                self.session_present = self._peer.session_present
                self._report_loss()
        except BaseException:
            self._close(DISCONNECTED)
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self._close(DISCONNECTED)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> InlineMessage:
        if not self._was_entered:
            raise RuntimeError("use the subscription in an `async with` block")
        while True:
            if self._loop.time() > self._turn_ends_s:
                await asyncio.sleep(0)
                self._turn_ends_s = self._loop.time() + TURN_S
            if not (self._peer.is_open or await self._until_open()):
                raise StopAsyncIteration
            self._report_loss()
            if (message := await self._peer.next_message()) is not None:
                return message

    async def _until_open(self) -> bool:
        """Wait until the session is open. Returns False if the subscription was closed."""
        while not (self._peer.is_open or self._is_closed):
            self._changed.clear()
            await self._changed.wait()
        if self._error is not None:
            raise self._error
        return not self._is_closed

    def _report_loss(self) -> None:
        notice = self._peer.take_notice()
        if notice.code:
            lost = MessagesLost(self.name, notice.code, notice.reason)
            log.error("%s", lost)  # asyncio is silent about a failed task that is still referenced
            raise lost

    async def _keep_open(self) -> None:
        """Open the session, and open it again whenever the broker has ended it."""
        registry = self._sessions.registry
        was_open = False
        while not (self._is_closed or registry.stopping):
            peer = self._peer = InlinePeer(registry, self._changed)
            try:
                await peer.open(INLINE + self.name.encode(), self._filters)
                was_open = True
                self._changed.set()
                await peer.run()
            except Exception as error:  # noqa: BLE001 - it is raised in the program's task
                peer.finish(STORE)
                may_retry = was_open and isinstance(error, StoreUnavailable)
                if not (may_retry or self._is_closed or registry.stopping):
                    self._error = error
                    self._close(STORE)
            if peer.ended is STORE and not self._is_closed:
                await asyncio.sleep(RETRY_S)

    def _close(self, close_reason: CloseReason) -> None:
        if not self._is_closed:
            self._is_closed = True
            del self._sessions.open[self.name]
            self._peer.finish(close_reason)
            self._changed.set()
