"""The handlers and inline subscriptions of one broker: their start, periodic work and stop."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from broker_ext.config.settings import Settings
from broker_ext.connections.close_reasons import SHUTDOWN
from broker_ext.delivery.window import PACKET_IDS
from broker_ext.inline.client import InlineClient
from broker_ext.inline.failures import Failures
from broker_ext.inline.handlers import Handler
from broker_ext.inline.mistakes import Feedback, warn_of_idle_filters, warn_of_idle_rejects
from broker_ext.inline.runner import HandlerRunner
from broker_ext.inline.status import HandlerState
from broker_ext.inline.subscription import InlineSubscription
from broker_ext.inline.unopened import UnopenedSubscriptions
from broker_ext.routing.private_copies import PRIVATE
from broker_ext.sessions.connect import Registry
from broker_ext.sessions.plugin_subscriptions import could_subscribe
from broker_ext.wire.home import INLINE
from storage.api.outbox import Backlog
from storage.system.tasks import Tasks
from storage.topics.filters import is_shared

IDLE_LOOK_S: Final = 0.005
"""How often ``handlers_idle`` checks the handlers."""
IDLE_OUTAGE_S: Final = 30.0
"""How long ``handlers_idle`` waits during an outage, which may never end in a test."""


def checked_filters(
    settings: Settings, name: str | None, filters: str | Iterable[str]
) -> list[bytes]:
    """Return the filters of a subscription as bytes. Raises ValueError for a bad name or filter."""
    limit = settings.max_client_id_bytes - len(INLINE)
    if name is not None and not (name.isprintable() and 0 < len(name.encode()) <= limit):
        raise ValueError(f"{name!r} is not a valid name: use 1 to {limit} printable bytes")
    encoded = [one.encode() for one in ([filters] if isinstance(filters, str) else filters)]
    if not 0 < len(encoded) <= settings.max_subscriptions:
        raise ValueError(f"a subscription needs 1 to {settings.max_subscriptions} filters")
    for one in encoded:
        if is_shared(one):
            raise ValueError(f"{one.decode()!r} is a shared subscription: use an MQTT client")
        if one.startswith(PRIVATE) or not could_subscribe(settings, INLINE, one, 1):
            raise ValueError(f"{one.decode()!r} is not a valid topic filter for this broker")
    return encoded


class InlineSessions:
    """The handlers and inline subscriptions of one broker.

    open: the clients of the open subscriptions, including those of handlers, by client id.
    handlers: the handlers, by client id.
    tasks: the tasks that keep the sessions open.
    suspects: see ``CrashMarks``.
    """

    def __init__(self, registry: Registry) -> None:
        self.registry = registry
        self.open: dict[bytes, InlineClient] = {}
        self.handlers: dict[bytes, HandlerRunner] = {}
        self.tasks = Tasks()
        self.failures = Failures(registry.parts.problems, registry.committer.clock)
        self.feedback = Feedback()
        self.suspects = asyncio.Lock()
        self.unopened = UnopenedSubscriptions(registry)
        self._runs_handlers = False

    def subscribe(
        self, name: str | None, filters: str | Iterable[str], *, max_inflight: int | None = None
    ) -> InlineSubscription:
        """Check the arguments of ``plugin.subscribe``, and return the unopened subscription."""
        settings = self.registry.settings
        encoded = checked_filters(settings, name, filters)
        if max_inflight is None:
            max_inflight = settings.max_inflight
        elif not (isinstance(max_inflight, int) and 1 <= max_inflight <= PACKET_IDS):
            raise ValueError(f"max_inflight must be 1 to {PACKET_IDS}, not {max_inflight!r}")
        if not self.registry.is_home(INLINE):
            raise RuntimeError("with shards, subscribe on shard 0, which receives all messages")
        return InlineSubscription(InlineClient(self, name, encoded, max_inflight))

    # ---------------------------------------------------------------------------- handlers

    def add_handler(self, handler: Handler) -> None:
        """Begin to subscribe a handler. With shards, only shard 0 runs handlers.

        Raises ValueError, and RuntimeError if the name is in use.
        """
        settings = self.registry.settings
        filters = checked_filters(settings, handler.name, handler.filters)
        if not self.registry.is_home(INLINE):
            return
        warn_of_idle_filters(handler, settings)
        warn_of_idle_rejects(handler)
        max_inflight = max(settings.max_inflight, 2 * handler.concurrency)
        client = InlineClient(self, handler.name, filters, max_inflight, handler)
        client.begin(insists=self._runs_handlers)
        runner = self.handlers[client.client_id] = HandlerRunner(handler, client)
        if self._runs_handlers:
            runner.start()

    async def handlers_subscribed(self) -> None:
        """Wait until the broker queues messages for all handlers. Raises StoreError."""
        for runner in list(self.handlers.values()):
            await runner.client.opened()

    def start_handlers(self) -> None:
        """Begin to call the handlers' functions."""
        self._runs_handlers = True
        for runner in self.handlers.values():
            runner.start()

    async def handlers_idle(self) -> None:
        """Wait until no handler has a running call or a due message, and the results are stored.

        Raises StoreError, and TimeoutError if a handler keeps raising an exception of ``wait_on``.
        """
        committer = self.registry.committer
        no_outage_s = committer.clock.monotonic()
        while True:
            await committer.barrier()
            await self.look()
            if all(runner.is_idle for runner in self.handlers.values()):
                await committer.barrier()
                return
            statuses = (runner.status() for runner in self.handlers.values())
            waiting = [one.name for one in statuses if one.state is HandlerState.WAITING]
            if not waiting:
                no_outage_s = committer.clock.monotonic()
            elif committer.clock.monotonic() - no_outage_s >= IDLE_OUTAGE_S:
                raise TimeoutError(
                    f"handler {waiting[0]!r} still raises an exception of wait_on after "
                    f"{IDLE_OUTAGE_S:g} s; the log has the exception"
                )
            await asyncio.sleep(IDLE_LOOK_S)

    async def stop_handlers(self) -> None:
        """Let the running calls finish. Call this first, so that the calls can still publish."""
        self._runs_handlers = False
        await asyncio.gather(*(runner.stop() for runner in self.handlers.values()))
        self.handlers.clear()

    # ------------------------------------------------------------------- all subscriptions

    async def look(self) -> None:
        """Find due retries, and handlers that fail or hang. Called each second."""
        if not self.open:
            return
        queues = {one.queue: one for one in await self.registry.committer.store.outbox.backlog()}
        for client in self.open.values():
            if (retries := client.retries) is not None:
                retries.look(queues.get(retries.queue) or Backlog(retries.queue))
        for runner in self.handlers.values():
            runner.look()

    def close(self) -> None:
        """End all subscriptions, because the broker stops."""
        for client in list(self.open.values()):
            client.close(SHUTDOWN)
