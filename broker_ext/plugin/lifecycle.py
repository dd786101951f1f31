"""Start, shutdown and restart of an amqtt broker that is a cluster node.

From amqtt's point of view, a standby is still starting: other plugins get ``on_broker_post_start``
only when the standby becomes the owner. An embedding program cannot wait that long. So ``start()``
returns as soon as the node has joined the cluster, and amqtt's own start continues in a task.

An owner becomes a standby only by restarting, so that no outdated state survives. `serve` and
`amqtt -c` replace their process. An embedded broker is shut down and started again.
"""

import asyncio
import logging
from typing import Any

from broker_ext.plugin.process import owns_process, report_standby, restart_process
from storage.system.tasks import abandon, spawn

log = logging.getLogger("amqtt_durable.cluster")


class Lifecycle:
    """Replaces ``start`` and ``shutdown`` of one broker.

    waiting: the plugin's task, for as long as the node waits to take over.
    has_joined: is set when the node has found an owner.
    """

    def __init__(self, amqtt_broker: Any) -> None:
        self.waiting: asyncio.Task[Any] | None = None
        self.has_joined = asyncio.Event()
        self._amqtt_broker = amqtt_broker
        self._amqtt_start, self._amqtt_shutdown = amqtt_broker.start, amqtt_broker.shutdown
        self._starting: asyncio.Task[None] | None = None
        self._restarting: asyncio.Task[None] | None = None
        self._is_wanted = False
        amqtt_broker.start, amqtt_broker.shutdown = self._start, self._shutdown

    async def _start(self) -> None:
        if self._is_wanted:
            await self._amqtt_start()  # amqtt raises its usual error for a second start
        self._is_wanted = True
        self.has_joined.clear()
        starting = self._begin()
        joined = asyncio.ensure_future(self._until_joined())
        awaited: list[asyncio.Task[Any]] = [starting] if owns_process() else [starting, joined]
        try:
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            await self._shutdown()
            raise
        finally:
            abandon(joined)
        if starting.done():
            starting.result()

    async def _until_joined(self) -> None:
        await self.has_joined.wait()
        report_standby()

    def _begin(self) -> asyncio.Task[None]:
        starting: asyncio.Task[None] = asyncio.ensure_future(self._amqtt_start())
        self._starting = starting
        # retrieve the exception: it is already logged, and the task may never be awaited
        starting.add_done_callback(lambda task: task.cancelled() or task.exception())
        return starting

    async def _shutdown(self) -> None:
        self._is_wanted = False
        if self._restarting is not None:
            await asyncio.wait([self._restarting])
        await self._stop()

    async def _stop(self) -> None:
        starting, self._starting = self._starting, None
        if starting is None:
            return
        while not starting.done():  # a takeover that has begun is finished first
            if self.waiting is not None and self.waiting.cancel():
                starting.cancel()
                await asyncio.wait([self.waiting])
            await asyncio.wait([starting], timeout=0.05)
        self._amqtt_broker.transitions.set_state("started")  # amqtt shuts down from no other state
        await self._amqtt_shutdown()

    def restart(self, *, gracefully: bool) -> None:
        """Restart the node as a standby.

        gracefully: the node can still write, so it ends its sessions first.
        """
        if not self._is_wanted:
            return
        if owns_process() and not gracefully:
            restart_process()
        if self._restarting is None or self._restarting.done():
            self._restarting = spawn(self._restart())

    async def _restart(self) -> None:
        try:
            await self._stop()
        except Exception:
            log.critical("the node has failed to shut down for its restart", exc_info=True)
            if not owns_process():
                return  # the old state may survive, so a second start in this process is unsafe
        if not self._is_wanted:
            return
        if owns_process():
            restart_process()
        self._begin()
