"""One bridge: dials until it is connected, checks each resume, and knows its state.

Rule 1. Each round tries the addresses in their order. The pause between rounds doubles up to
        ``max_reconnect_delay``, and is shortened by up to half at random, so that gateways do not
        return in step. It starts over after a connection that has worked.
Rule 2. If the remote broker has lost the session, or reports 409 or 410, that is a recorded loss
        and an event. The bridge subscribes again and continues.
Rule 3. A connection that ends without having worked leaves its cause as the bridge's trouble. The
        next CONNACK does not clear it, so a bridge that only reconnects never looks healthy.
"""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import suppress
from typing import Final

from broker_ext.bridges.connection import BridgeConnection
from broker_ext.bridges.dialler import Dialler
from broker_ext.bridges.errors import BridgeError
from broker_ext.bridges.handshake import (
    CONNECTED,
    DISCONNECTED,
    UNACCEPTABLE_VERSION,
    connect_packet,
    limits_of,
    loss_of,
)
from broker_ext.bridges.link import BridgeLink
from broker_ext.bridges.session import BridgeSession
from broker_ext.bridges.topics import TopicMap
from broker_ext.config.bridges import BridgeOptions, RemoteAddress
from broker_ext.connections.channel import Pause
from broker_ext.connections.connection_set import ConnectionSet
from broker_ext.metrics.bridges import BridgeMetrics
from broker_ext.metrics.counters import DropReason
from broker_ext.wire import Connack
from storage.api import RETAINED, Entry, LostBacklog
from storage.system.tasks import Tasks

log = logging.getLogger("amqtt_durable.bridges")

PART_S: Final = 1.0
"""How long a stop waits for the remote broker to close its side."""
STOPPED: Final = "this broker stops"


class Bridge:
    """One bridge of a running broker.

    db_id: the identity of the store, for the default client id.
    client_id: the bridge's client id at the remote broker.
    address: the address of the connection, or of the last attempt.
    link: None = the bridge is not connected.
    since_ms: when the bridge connected, or lost its connection.
    """

    def __init__(
        self, connection_set: ConnectionSet, options: BridgeOptions, dialler: Dialler, db_id: str
    ) -> None:
        registry = connection_set.registry
        self.options = options
        self.dialler = dialler
        self.topics = TopicMap(options)
        self.session = BridgeSession(registry, options)
        self.metrics = BridgeMetrics()
        self.client_id = (options.client_id or f"amqtt-durable-{options.name}-{db_id[:8]}").encode()
        self.address = options.addresses[0]
        self.link: BridgeLink | None = None
        self._connection_set = connection_set
        self._router = registry.router
        self._last_state = b""
        self._losses = registry.losses
        self._clock = registry.committer.clock
        self.since_ms = self._clock.now_ms()
        self._failure = ""
        """Why the last attempt failed, or the last connection ended."""
        self._is_suspect = False
        """Whether the last connection ended without having worked (rule 3)."""
        self._is_private = options.try_private and options.version < 5
        self._subscribed_at: RemoteAddress | None = None
        """Where the remote session certainly has the subscriptions."""
        self._last_report: Connack | None = None
        self._reported: set[str] = set()
        """Failures that are events since the last connection."""
        self._retry = asyncio.Event()
        self._tasks = Tasks()

    @property
    def trouble(self) -> str:
        """Why messages do not cross, "" = they do. The text has no secret."""
        link = self.link
        if link is None:
            return self._failure or "not connected yet"
        if link.receiver.is_stalled:
            return "the disk is nearly full, so inbound messages wait at the remote broker"
        if self._is_suspect and not link.has_worked:
            return self._failure
        return link.subscriptions.refusal

    # ---------------------------------------------------------------------------- life cycle

    async def start(self) -> None:
        """Store the subscriptions, and begin to dial."""
        try:
            await self.session.prepare()
        except BridgeError as error:  # each attempt tries again
            self._note_failure(str(error))
        self._publish_state(DISCONNECTED)
        self._tasks.spawn(self._keep_connected())

    def retry_now(self) -> None:
        """End the pause between two rounds: the credentials may have changed."""
        if self.link is None:
            self._retry.set()

    def stop_reading(self) -> None:
        """Take no more packets, so that all that was taken can be acknowledged."""
        if self.link is not None:
            self.link.connection.channel.pause(Pause.SHUTDOWN)

    async def stop(self) -> None:
        """Save the session, and disconnect."""
        if (link := self.link) is not None:
            link.stop(STOPPED)
            with suppress(TimeoutError):
                await asyncio.wait_for(link.connection.closed(), PART_S)
        await self._tasks.cancel()
        self._publish_state(DISCONNECTED)

    # ------------------------------------------------------------------------------ dialling

    async def _keep_connected(self) -> None:
        options = self.options
        delay_s = options.reconnect_delay
        while True:
            sent_and_received = self.metrics.sent + self.metrics.received
            self._retry.clear()
            was_connected = await self._try_addresses()
            if self._failure == STOPPED:
                return
            has_moved = self.metrics.sent + self.metrics.received > sent_and_received
            if was_connected and (has_moved or not self._is_suspect):
                delay_s = options.reconnect_delay
            await self._pause(delay_s * random.uniform(0.5, 1))  # noqa: S311 - no secret
            delay_s = max(min(2 * delay_s, options.max_reconnect_delay), options.reconnect_delay)

    async def _pause(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._retry.wait()

    async def _try_addresses(self) -> bool:
        """Run one round. Returns whether there was a connection, after its end."""
        for address in self.options.addresses:
            self.address = address
            try:
                await self._run_connection()
            except BridgeError as error:
                self._note_failure(str(error))
            except Exception as error:  # a bug must not end the bridge for good
                log.exception("bridge %r has failed", self.options.name)
                self._note_failure(f"unexpected {type(error).__name__}")
            else:
                return True
        return False

    async def _run_connection(self) -> None:
        """Connect, and return when the connection has ended. Raises BridgeError instead if none
        is made."""
        options = self.options
        if not self.session.is_prepared:
            await self.session.prepare()
        connect = connect_packet(
            options,
            self.client_id,
            self.dialler.password,
            receive_maximum=self._connection_set.registry.settings.receive_maximum,
            is_private=self._is_private,
        )
        connection = BridgeConnection(self._connection_set, connect, options.ack_timeout)
        socket = None
        # The remote broker may make a new session, and its CONNACK may be lost.
        is_subscribed, self._subscribed_at = self._subscribed_at == self.address, None
        try:
            try:
                async with asyncio.timeout(options.connect_timeout):
                    socket = await self.dialler.dial(self.address, connection)
                    connack = await connection.connack()
            except TimeoutError:
                raise BridgeError("no answer in time") from None
            finally:
                if socket is None and is_subscribed:
                    self._subscribed_at = self.address
            await self._serve(await self._resume(connection, connack, is_subscribed=is_subscribed))
        finally:
            connection.abort(STOPPED)
            if socket is not None and not connection.is_gone:
                socket.abort()

    # ------------------------------------------------------------------------ a connection

    async def _resume(
        self, connection: BridgeConnection, connack: Connack, *, is_subscribed: bool
    ) -> BridgeLink:
        """Check the CONNACK, open the session, and start both. Raises BridgeError."""
        options, is_new = self.options, not connack.session_present
        if connack.reason == UNACCEPTABLE_VERSION and options.version < 5:
            self._is_private = options.try_private and not self._is_private
        limits = limits_of(options, connack)
        had_session = self.session.remote_client_id != b""
        self._check_resume(connack)
        peer = await self.session.open(
            connection,
            b"" if options.clean_start else self.client_id,
            window=limits.window,
            resends_retained=is_new and (had_session or options.clean_start),
        )
        link = BridgeLink(connection, peer, options, limits, self.topics, self.metrics)
        if is_new:
            link.receiver.forget_packet_ids()
        self._losses.events.add(
            "bridge_connected",
            bridge=options.name,
            to=str(self.address),
            session="new" if is_new else "resumed",
        )
        link.start(self.session.outdated, subscribes=is_new or not is_subscribed)
        return link

    def _check_resume(self, connack: Connack) -> None:
        """Apply rule 2. The loss is stored before the session notes the new remote session."""
        options = self.options
        expects_session = (
            not options.clean_start and self.session.remote_client_id == self.client_id
        )
        loss = loss_of(connack, expects_session=expects_session)
        # another amqtt-durable repeats a report until it knows that a CONNACK was read
        is_repeated = connack.session_present and connack == self._last_report
        self._last_report = connack
        if loss is None or is_repeated:
            return
        self.metrics.sessions_lost += 1
        self._router.metrics.drop(DropReason.SESSION_RESET)  # an unknown size counts as one
        self._losses.events.add(
            "bridge_session_lost",
            bridge=options.name,
            to=str(self.address),
            code=loss.code,
            reason=loss.reason,
        )
        head, now_ms = self._router.committer.last, self._clock.now_ms()
        lost = LostBacklog(options.session_id, now_ms, "skipped", *loss, head, head)
        self._losses.record(lost, is_remote=True)

    async def _serve(self, link: BridgeLink) -> None:
        """Be connected until the connection ends."""
        self.link = link
        self.metrics.connects += 1
        self.since_ms = self._clock.now_ms()
        ack_timeouts = self.metrics.ack_timeouts
        self._reported.clear()
        self._publish_state(CONNECTED)
        try:
            await link.is_ready.wait()
            subscriptions = link.subscriptions
            if subscriptions.refusal:
                log.error("bridge %r: %s", self.options.name, subscriptions.refusal)
            elif subscriptions.is_answered:
                self._subscribed_at = self.address
            if subscriptions.removed:
                await self.session.forget(link.session, subscriptions.removed)
            await link.connection.closed()
        finally:
            self.link = None
        self._is_suspect = self.metrics.ack_timeouts > ack_timeouts or not link.has_worked
        self.since_ms = self._clock.now_ms()
        self._publish_state(DISCONNECTED)
        self._note_failure(link.connection.ended)

    def _note_failure(self, why: str) -> None:
        """Keep the cause. It is an event once for each address, until the next connection."""
        self._failure = why
        report = f"{self.address} {why}"
        if why != STOPPED and report not in self._reported:
            self._reported.add(report)
            self._losses.events.add(
                "bridge_disconnected", bridge=self.options.name, to=str(self.address), why=why
            )

    def _publish_state(self, state: bytes) -> None:
        """Retain the state on this broker. The bridge's own No Local keeps it from crossing."""
        topic = self.options.local_state_topic.encode()
        retained = self._router.retained.get(topic)
        if not topic:
            return
        if (shared_log := self._router.log_for(topic)) is not None:
            # an earlier state may still be on its way through the log
            if state != self._last_state:
                shared_log.publish(Entry(0, topic, state, 1, RETAINED, self.options.session_id))
        elif retained is None or retained.payload != state:
            self._router.publish(topic, state, 1, retain=True, origin=self.options.session_id)
        self._last_state = state
