"""Runs all sinks of a broker, and maintains the outbox: ends leases, and deletes old messages.

A *lease* reserves an outbox message for one worker. When the lease ends, the message returns to its
queue. A sink's *sender* is the ``Destination`` that talks to the webhook or remote broker.

If a sink is removed from the configuration, the broker keeps its position and its backlog for a
week, in case the removal was a mistake. The sink's outbox messages stay until they are purged.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from broker_ext.config.settings import Settings
from broker_ext.connections.connection_set import ConnectionSet
from broker_ext.history.followers import expire_unconfigured
from broker_ext.history.losses import Losses
from broker_ext.metrics.counters import DropReason
from broker_ext.wire.home import INLINE
from storage.api import SINK_PREFIX, LogState
from storage.api.outbox import Backlog, ExpireWaiting, Purge, Reap, Trim

if TYPE_CHECKING:
    from broker_ext.sinks.dispatcher import Destination
    from broker_ext.sinks.sink import Sink

log = logging.getLogger("amqtt_durable.sinks")

AUDIT_KEPT_MS: Final = 365 * 86_400_000
STEP_MAX: Final = 100
"""How many messages one commit changes or deletes, so that other commits do not wait long."""
RECORD_BYTES: Final = 256
"""About how much disk space the record of a delivered message takes."""
RECORDS_KEPT_MIN: Final = 1000
"""A sink keeps this many records of delivered messages, even if ``max_dead_bytes`` is 0."""
PURGE_STEPS_MAX: Final = 50
"""How many commits of one poll delete such records, so that a large excess delays no retry."""
ALL_QUEUES: Final = 4
"""The factor between one queue's limits for dead letters and the limits of all queues together."""


def reload_senders(senders: Mapping[str, Destination]) -> dict[str, str]:
    """Reload secrets and certificates. Return an error message for each sink where that fails."""
    failures = {}
    for name, sender in senders.items():
        try:
            sender.read_files()
        except ValueError as error:
            failures[name] = (
                f"sink {name!r} keeps its previous credentials and certificates: {error}"
            )
        else:
            log.info("sink %r has reloaded its files", name)
    return failures


class Sinks:
    """Starts, maintains and stops the sinks of a broker."""

    def __init__(
        self, connection_set: ConnectionSet, settings: Settings, losses: Losses, log_state: LogState
    ) -> None:
        self.connection_set = connection_set
        self.router = connection_set.registry.router
        self.committer = self.router.committer
        self.settings = settings
        self.sinks: list[Sink] = []
        self.prepared: Mapping[str, Destination] = {}
        """Senders that have read their files already, by name. ``start`` makes the others."""
        self.losses = losses
        self.log_state = log_state

    async def start(self) -> None:
        """Start the configured sinks. Raises StoreError, and ValueError for an unusable file."""
        await expire_unconfigured(self.router, SINK_PREFIX, {s.name for s in self.settings.sinks})
        # the workers that had leased messages ended with their process
        if any(queue.claimed for queue in await self.committer.store.outbox.backlog()):
            await self._reap(all_leases=True)
        for settings in self.settings.sinks:
            from broker_ext.sinks.sink import Sink, sender_of  # noqa: PLC0415 - only with sinks

            sender = self.prepared.get(settings.name) or sender_of(settings, self.committer.clock)
            sink = Sink(
                self.router, self.settings, settings, self.losses, self.log_state, sender=sender
            )
            self.sinks.append(sink)
            self.router.metrics.sinks[sink.name] = sink.metrics
            await sink.start(self.connection_set)

    def reload(self) -> dict[str, str]:
        """Reload secrets and certificates, and retry paused sinks. Return the errors by sink."""
        failures = reload_senders({sink.name: sink.sender for sink in self.sinks})
        for sink in self.sinks:
            if sink.name not in failures:
                sink.dispatcher.retry_now()
        return failures

    def wake(self) -> None:
        """Make the sinks look for due messages, after a dead letter was reissued."""
        for sink in self.sinks:
            sink.dispatcher.wake()

    async def stop(self) -> None:
        """Stop all sinks at once."""
        await asyncio.gather(*(sink.stop() for sink in self.sinks))
        self.sinks.clear()

    # ----------------------------------------------------------------------- periodic tasks

    def checkpoint(self) -> None:
        """Save positions that have moved without a message."""
        for sink in self.sinks:
            sink.checkpoint()

    async def look(self) -> None:
        """Poll each sink's queue, end expired leases and delete old messages.

        Called each second.
        """
        queues = {one.queue: one for one in await self.committer.store.outbox.backlog()}
        for sink in self.sinks:
            name = sink.name.encode()
            sink.look(queues.get(name) or Backlog(name))
        if self.committer.can_delete:
            await self._trim(list(queues.values()))
            if any(one.waiting for one in queues.values()):
                await self._expire()
        sinks = {sink.name.encode() for sink in self.sinks}
        own = {name for name in queues if name in sinks or name.startswith(INLINE)}
        for name in sorted(own):
            await self._purge_delivered(queues[name])
        # The leases of sinks and handlers last until the broker stops.
        is_leased = any(one.claimed for one in queues.values() if one.queue not in own)
        if is_leased and self.committer.failing_since is None:
            await self._reap()

    async def _reap(self, *, all_leases: bool = False) -> None:
        """Return messages whose lease has ended to their queues."""
        # A handler counts crashes itself. A cluster node of release 0.7.0 would refuse ``spares``.
        spares = INLINE if all_leases and not self.committer.is_replicated else None
        more = True
        while more:
            op = Reap(self.committer.clock.now_ms(), STEP_MAX, all_leases, spares)
            reaped = await self.committer.apply(op)
            for message_id in reaped.waiting + reaped.dead:
                log.warning("outbox: the lease of message %d has ended", message_id)
            self.router.metrics.drop(DropReason.SINK_FAILED, len(reaped.dead))
            more = reaped.more

    async def _expire(self) -> None:
        """Erase the expired messages that no worker has claimed."""
        committer = self.committer
        more = await committer.store.outbox.first_expiry_ms() <= committer.clock.now_ms()
        while more:
            expired = await committer.delete(ExpireWaiting(committer.clock.now_ms(), STEP_MAX))
            counts = Counter(expired.queues)
            for sink in self.sinks:
                sink.dispatcher.count_expired(counts.pop(sink.name.encode(), 0))
            self.router.metrics.drop(DropReason.EXPIRED, counts.total())  # handlers and plugins
            more = expired.more

    async def _trim(self, queues: Sequence[Backlog]) -> None:
        """Delete the oldest dead letters if there are too many."""
        settings = self.settings
        letters_max, bytes_max = settings.max_dead_letters, settings.max_dead_bytes
        op = Trim(
            letters_max, bytes_max, ALL_QUEUES * letters_max, ALL_QUEUES * bytes_max, STEP_MAX
        )
        more = bool(op.beyond(queues))
        deleted: Counter[bytes] = Counter()
        while more:
            trimmed = await self.committer.apply(op)
            deleted.update(dict(trimmed.deleted))
            more = trimmed.more
        for queue, count in deleted.items():
            self.router.metrics.dead_letters_deleted += count
            why = (
                f"the oldest {count} dead letters of queue {queue.decode()!r} are deleted: there "
                "are more than max_dead_letters, or they are larger than max_dead_bytes"
            )
            self.losses.events.add("capped", why=why)

    async def _purge_delivered(self, queue: Backlog) -> None:
        """Delete a sink's or handler's oldest records of ended messages, despite ``keep_done``.

        The records are limited by ``max_dead_bytes``, and all are deleted on a nearly full disk.
        Other queues keep their records, which hold the idempotency keys of plugins.
        """
        records = queue.done + queue.expired + queue.superseded + queue.reissued
        if self.committer.is_nearly_full:
            steps = math.ceil(records / STEP_MAX)
        elif self.committer.can_delete:
            kept = max(self.settings.max_dead_bytes // RECORD_BYTES, RECORDS_KEPT_MIN)
            steps = min((records - kept) // STEP_MAX, PURGE_STEPS_MAX)
        else:
            return
        for _ in range(steps):
            now_ms = self.committer.clock.now_ms()
            op = Purge(done_before_ms=now_ms, dead_before_ms=0, limit=STEP_MAX, queue=queue.queue)
            await self.committer.delete(op)

    async def purge(self) -> None:
        """Delete delivered messages, dead letters and audit records after their retention times."""
        done_ms, dead_ms = (
            int(kept_s * 1000) for kept_s in (self.settings.keep_done_s, self.settings.keep_dead_s)
        )
        more = self.committer.can_delete
        while more:
            now_ms = self.committer.clock.now_ms()
            op = Purge(
                done_before_ms=max(0, now_ms - done_ms),
                dead_before_ms=max(0, now_ms - dead_ms),
                limit=STEP_MAX,
                audit_before_ms=max(0, now_ms - AUDIT_KEPT_MS),
            )
            more = (await self.committer.delete(op)).more
            await asyncio.sleep(0.05 if more else 0)  # let other commits go first
