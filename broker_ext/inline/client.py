"""Reads the messages of one subscription, for a handler or for ``plugin.subscribe``.

A named subscription is an ordinary persistent session with the client id ``$inline/NAME``. Like a
client library, the client opens its session again if the broker ends the session, for example for a
reset. The notice on the session's record then says what was lost (``history.resume``).

While the session has a backlog, a handler's due retries get a share of the time (``inline.share``).
``subscribe`` gets reissued messages only while there is no backlog.
"""

from __future__ import annotations

import asyncio
import os
from typing import TYPE_CHECKING, Final

from broker_ext.inline.errors import MessagesLost
from broker_ext.inline.handlers import Handler
from broker_ext.inline.message import InlineMessage
from broker_ext.inline.peer import InlinePeer
from broker_ext.inline.retries import Retries
from broker_ext.inline.share import RetryShare
from broker_ext.sessions.peer import DISCONNECTED, STORE, CloseReason
from broker_ext.wire.home import INLINE
from storage.api.errors import StoreUnavailable
from storage.api.outbox import DAY_OF_RETRIES_MS

if TYPE_CHECKING:
    from broker_ext.inline.sessions import InlineSessions

RETRY_S: Final = 1.0
"""The pause before a session is opened again after a failure of the store."""
TURN_S: Final = 0.005
"""A program that handles messages without awaiting gives the broker a turn after this time."""


class InlineClient:
    """One use of a subscription. Call ``begin``, ``opened``, ``next`` repeatedly, and ``close``.

    name: the name of the subscription, or None for a temporary subscription.
    handler: the handler that reads the subscription, or None for ``plugin.subscribe``.
    retries: the subscription's outbox queue, or None for a temporary subscription.
    peer: the current opening of the session.
    """

    def __init__(
        self,
        sessions: InlineSessions,
        name: str | None,
        filters: list[bytes],
        max_inflight: int,
        handler: Handler | None = None,
    ) -> None:
        self.name = name
        self.client_id = (
            INLINE + (f"temporary-{os.urandom(6).hex()}" if name is None else name).encode()
        )
        self.sessions = sessions
        self.is_closed = False
        self._filters = filters
        self._is_handler = handler is not None
        self._max_inflight = max_inflight
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self.retries: Retries | None = None
        if name is not None:
            parts = sessions.registry.parts
            delays_ms = DAY_OF_RETRIES_MS if handler is None else handler.retry_delays_ms
            sweeps = handler is not None and bool(handler.reject_on)
            self.retries = Retries(parts, self.client_id, delays_ms, self._changed, sweeps=sweeps)
        self.retry_share = RetryShare(1 if handler is None else handler.concurrency)
        self.peer = self._new_peer()
        self._error: Exception | None = None
        self._turn_ends_s = 0.0

    def _new_peer(self) -> InlinePeer:
        return InlinePeer(
            self.sessions.registry,
            self._changed,
            self.retries,
            self._max_inflight,
            is_handler=self._is_handler,
        )

    def begin(self, *, insists: bool = False) -> None:
        """Begin to open the session. Raises RuntimeError if that is not possible now.

        insists: if the store cannot write, try again, because no caller would get the error.
        """
        sessions = self.sessions
        if self.client_id in sessions.open:
            raise RuntimeError(f"the subscription {self.name!r} is already open")
        if sessions.registry.stopping:
            raise RuntimeError("the broker is not running")
        sessions.open[self.client_id] = self
        if self.name is not None:
            sessions.unopened.opened(self.client_id)
        # in a task, because a cancellation must not interrupt a CONNECT or SUBSCRIBE halfway
        sessions.tasks.spawn(self._keep_open(insists=insists))

    async def opened(self) -> bool:
        """Wait until the session is open. Returns False if the client was closed.

        Raises StoreError if the first opening has failed.
        """
        while not (self.peer.is_open or self.is_closed):
            await self._next_change()
        if self._error is not None:
            raise self._error
        return not self.is_closed

    async def _next_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def next(self, *, continues_batch: bool = False) -> InlineMessage | None:
        """Wait for a message. Returns None if the client was closed.

        A cancellation loses no message. Raises MessagesLost, after which the caller may continue,
        and StoreError. Raises RuntimeError for a forgotten ``ack``.

        continues_batch: the caller has messages that the program has not seen. Also return None if
            the program has to handle those messages first.
        """
        retries = self.retries
        while True:
            if self._loop.time() > self._turn_ends_s:
                await asyncio.sleep(0)
                self._turn_ends_s = self._loop.time() + TURN_S
            if continues_batch and self._ends_batch():
                return None
            if not (self.peer.is_open or await self.opened()):
                return None
            if self.peer.is_notice_due():
                self.report_loss()
            if retries is not None and not retries.is_empty:
                is_full = retries.is_full
                has_turn = is_full or self.retry_share.has_turn or not self.peer.has_backlog
                if has_turn and (message := retries.take()):
                    return message
                if is_full:
                    await self._next_change()
                    continue
            if (message := self.peer.take()) is not None:
                return message
            await self.peer.wait()

    def _ends_batch(self) -> bool:
        peer = self.peer
        return not peer.is_open or peer.is_notice_due() or peer.is_window_full

    def report_loss(self) -> None:
        """Raise MessagesLost if the program has not been told of a 409 or 410."""
        notice = self.peer.take_notice()
        if notice.code:
            lost = MessagesLost(self.name or "", notice.code, notice.reason)
            self.sessions.failures.lost(self.client_id, lost)
            raise lost

    @property
    def is_drained(self) -> bool:
        """Whether ``next`` has nothing to return or to report, until the next message is due."""
        peer, retries = self.peer, self.retries
        if not peer.is_open:
            return self.is_closed
        if peer.is_notice_due() or (retries is not None and retries.has_due):
            return False
        return peer.is_drained or (retries is not None and retries.is_full)

    async def _keep_open(self, *, insists: bool) -> None:
        """Open the session, and open it again whenever the broker has ended it."""
        registry = self.sessions.registry
        while not (self.is_closed or registry.stopping):
            peer = self.peer = self._new_peer()
            try:
                await peer.open(self.client_id, self._filters)
                insists = True
                self._changed.set()
                await peer.run()
            except Exception as error:  # noqa: BLE001 - it is raised in the program's task
                peer.finish(STORE)
                may_retry = insists and isinstance(error, StoreUnavailable)
                if not (may_retry or self.is_closed or registry.stopping):
                    self._error = error
                    self.close(STORE)
            if peer.ended is STORE and not self.is_closed:
                await asyncio.sleep(RETRY_S)

    def close(self, close_reason: CloseReason = DISCONNECTED) -> None:
        """End the session. Unacknowledged messages are delivered again at the next opening."""
        if self.is_closed:
            return
        self.is_closed = True
        del self.sessions.open[self.client_id]
        if self.retries is not None:
            self.retries.close()
        self.peer.finish(close_reason)
        self._changed.set()
