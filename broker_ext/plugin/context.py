"""Implements amqtt's ``BrokerContext``, through which other plugins use the broker.

The context normally works on amqtt's in-memory tables, which our engine does not use. This module
redirects its calls, so that a plugin's messages and subscriptions are as durable as a client's. It
also mirrors our sessions and subscriptions into amqtt's tables for plugins to read. A session is
*shown* while it is in those tables.

An offline session stays shown only if amqtt would keep it, that is, if it is the persistent session
of a named user. Other sessions are removed within a second. No operation scans all clients.
"""

import asyncio
import logging
import sys
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator, MutableMapping
from itertools import count
from math import inf
from typing import Any, Final

from amqtt.broker import BrokerContext, RetainedApplicationMessage
from amqtt.contexts import Action
from amqtt.events import BrokerEvents
from amqtt.session import Session as AmqttSession

from broker_ext.broker import Broker
from broker_ext.metrics.counters import DropReason
from broker_ext.plugin.amqtt_plugins import Plugins
from broker_ext.plugin.views import HandlerView, RetainedView, SessionView
from broker_ext.routing.waiting_calls import StoppedBeforeCommit
from broker_ext.sessions.peer import REFUSED, Grant
from broker_ext.sessions.plugin_subscriptions import STRING_BYTES_MAX, could_subscribe, subscribe
from broker_ext.wire import MalformedPacket, check_topic
from storage.api import Entry

log = logging.getLogger("amqtt_durable.seam")

OFFLINE_SHOWN_MAX: Final = 100
"""How many offline sessions ``context.sessions`` shows, because each costs about 1 kB of memory.

This does not limit the stored sessions.
"""

_NO_HANDLER: Final = HandlerView(None)


class Context:
    """Replaces the methods and tables of amqtt's broker that plugin contexts use."""

    def __init__(self, amqtt_broker: Any, broker: Broker, plugins: Plugins) -> None:
        self._amqtt_broker = amqtt_broker
        self._broker = broker
        self._plugins = plugins
        self._offline: OrderedDict[str, SessionView] = OrderedDict()
        self.on_queue_taken: Callable[[str], object] | None = None
        """Called with a client id after its session has received the messages that plugins queued.
        """
        self._serials = count(1)
        self._left: list[SessionView] = []
        """Clients that have disconnected since the last sweep."""
        # what plugins have put into amqtt's own tables while the store was being opened
        retained = amqtt_broker._retained_messages
        self._early_retained = list(retained.values()) if isinstance(retained, dict) else []
        self._early_subscriptions = dict(amqtt_broker._subscriptions)
        amqtt_broker._subscriptions.clear()
        amqtt_broker._sessions.clear()
        amqtt_broker._session_monitor = self._monitor
        amqtt_broker._broadcast_message = self._broadcast
        amqtt_broker._run_broadcast = self._broadcast_queued
        amqtt_broker.retain_message = self._retain
        amqtt_broker.add_subscription = self._add_subscription
        amqtt_broker.create_offline_session = self._create_offline_session
        amqtt_broker._cleanup_session = self._cleanup_session
        amqtt_broker._retained_messages = _RetainedMessages(self, broker)
        if plugins.listens(BrokerEvents.RETAINED_MESSAGE):
            broker.retained.on_change = self._fire_retained
        broker.connection_set.is_for_plugin = plugins.take_topic
        if "amqtt.plugins.sys.broker" in sys.modules:  # avoids the import of psutil otherwise
            from broker_ext.plugin.sys_topics import supply_sys_plugins  # noqa: PLC0415

            supply_sys_plugins(broker, plugins)

    async def adopt_early_changes(self) -> None:
        """Store what other plugins have retained or subscribed in ``on_broker_pre_start``."""
        context = BrokerContext(self._amqtt_broker)
        while self._early_retained:
            message = self._early_retained.pop()
            await context.retain_message(message.topic, message.data, message.qos)
        while self._early_subscriptions:
            topic_filter, subscribers = self._early_subscriptions.popitem()
            for session, qos in subscribers:
                await context.add_subscription(session.client_id, topic_filter, qos)

    # ---------------------------------------------------------------------- what plugins call

    async def _broadcast(
        self, session: AmqttSession | None, topic: str, data: bytes, force_qos: int | None = None
    ) -> None:
        """Implement ``Broker._broadcast_message``, and with it ``context.broadcast_message``.

        force_qos: if None, each subscriber gets its granted QoS, except that ``$SYS`` uses QoS 0.
        Raises ValueError, and RuntimeError as ``_not_serving`` does.
        """
        del session
        qos = force_qos
        _check(topic, qos or 0)
        if self._broker.registry.stopping:
            _not_serving(self._broker, topic, qos)
            return
        if qos is None:
            qos = 0 if topic.startswith("$SYS/") else 2
        storing = self._broker.router.publish_and_wait(topic.encode(), bytes(data), qos)
        await self._wait_until_stored(storing, force_qos)

    async def _wait_until_stored(self, storing: Awaitable[object], qos: int | None) -> None:
        """Wait for a message's commit. If the broker stops first, raise only for QoS 1 and 2."""
        try:
            await self._broker.waiting_calls.wait(storing)
        except StoppedBeforeCommit:
            if qos:
                raise

    async def _broadcast_queued(self, _running_tasks: object) -> None:
        """Publish the next message in amqtt's own queue, which takes broadcasts before a start."""
        queued = await self._amqtt_broker._broadcast_queue.get()
        try:
            await self._broadcast(None, queued["topic"], queued["data"], queued.get("qos"))
        except (ValueError, RuntimeError) as error:
            log.warning("a message in amqtt's broadcast queue is not published: %s", error)

    async def _retain(
        self,
        source_session: AmqttSession | None,
        topic_name: str | None,
        data: bytes | bytearray | None,
        qos: int | None = None,
    ) -> None:
        """Implement ``context.retain_message``. Raises as ``_broadcast`` does."""
        del source_session
        if topic_name is None:
            return
        _check(topic_name, qos or 0)
        if self._broker.registry.stopping:
            _not_serving(self._broker, topic_name, qos)
        else:
            router = self._broker.router
            storing = router.retain_and_wait(topic_name.encode(), bytes(data or b""), qos or 0)
            await self._wait_until_stored(storing, qos)

    async def _add_subscription(self, subscription: tuple[str, int], session: SessionView) -> int:
        """Implement ``context.add_subscription``. Returns the SUBACK return code.

        An offline client is subscribed in a durable session. If the client has no session, a new
        session is created, which belongs to the user who connects first.
        """
        topic_filter, qos = subscription[0].encode(), subscription[1]
        client_id = str(session.client_id).encode()
        settings, topics = self._broker.settings, self._plugins.topics
        if (
            self._broker.registry.stopping
            or not could_subscribe(settings, client_id, topic_filter, qos)
            or not topics.acl_of(session).may_subscribe(topic_filter)
            or not await topics.ask(session, topic_filter, Action.SUBSCRIBE)
        ):
            return REFUSED
        grant = Grant(topic_filter, min(qos, settings.max_qos))
        code = await subscribe(self._broker.registry, client_id, grant)
        if code < REFUSED:
            shown = self.session_of(str(session.client_id))
            if isinstance(shown, SessionView):
                self.show_subscription(subscription[0], shown, code)
        return code

    def _fire_retained(self, message: Entry) -> None:
        shown = RetainedView(message, self.session_of)
        self._plugins.fire(BrokerEvents.RETAINED_MESSAGE, client_id=None, retained_message=shown)

    # ------------------------------------------------------------------------------- sessions

    def session_of(self, client_id: str) -> AmqttSession | None:
        """Return a client's entry in ``context.sessions``, or None if the client is not shown."""
        shown: tuple[AmqttSession | None, Any] = self._amqtt_broker._sessions.get(
            client_id, (None, None)
        )
        return shown[0]

    def show_session(
        self, view: SessionView, handler: HandlerView
    ) -> list[RetainedApplicationMessage]:
        """Show an online client in ``context.sessions``.

        Returns the messages that plugins had put into the queue of its offline session
        (``retained_messages``, as amqtt's SessionDBPlugin does).
        """
        client_id = str(view.client_id)
        queued: list[RetainedApplicationMessage] = []
        shown = self.session_of(client_id)
        if isinstance(shown, SessionView):
            self._hide_session(shown)
            queued = shown.take_queued()
        self._amqtt_broker._sessions[client_id] = (view, handler)
        return queued

    def show_offline(self, view: SessionView, *, kept: bool) -> None:
        """Show that a client has gone offline.

        kept: the session outlives its connection. A named user's session then stays shown until
            OFFLINE_SHOWN_MAX other sessions have gone offline.
        """
        client_id = str(view.client_id)
        shown = self.session_of(client_id)
        if shown is not None:
            if shown is not view:
                return  # taken over: the newer connection is shown
            self._amqtt_broker._sessions[client_id] = (view, _NO_HANDLER)
        if not kept:
            self._left.append(view)
            return
        self._offline[client_id] = view
        self._offline.move_to_end(client_id)
        while len(self._offline) > OFFLINE_SHOWN_MAX:
            _, oldest = self._offline.popitem(last=False)
            if not oldest.retained_messages_count:  # else a plugin has queued messages in it
                self._hide_session(oldest)

    def _create_offline_session(self, client_id: str) -> tuple[HandlerView, SessionView]:
        view = SessionView()
        view.client_id = client_id
        view.disconnect()
        self.show_offline(view, kept=True)
        return _NO_HANDLER, view

    async def _monitor(self) -> None:
        """Replace amqtt's monitor, which looks through all online clients once a second."""
        while True:
            self._sweep()
            await asyncio.sleep(1)

    def _sweep(self) -> None:
        """Hide the sessions that amqtt would have deleted by now."""
        expired, self._left = self._left, []
        expiry_s = self._amqtt_broker.config.session_expiry_interval
        before_s = -inf if expiry_s is None else self._broker.clock.wall_ms() // 1000 - expiry_s
        for view in self._offline.values():
            has_expired = (view.last_disconnect_time or inf) < before_s
            if view.is_anonymous or view.clean_session or has_expired:
                expired.append(view)
        for view in expired:
            self._hide_session(view)
        if expired:
            self._amqtt_broker.logger.debug("Expired %d sessions", len(expired))  # as amqtt logs it

    async def _cleanup_session(self, client_id: str) -> None:
        """Replace amqtt's cleanup, which looks through all subscriptions for each session."""
        view, handler = self._amqtt_broker._sessions.get(client_id, (None, None))
        if view is not None:
            await handler.stop()
            self._hide_session(view)

    def _hide_session(self, view: SessionView) -> None:
        """Remove a session and its subscriptions from the tables that plugins read."""
        client_id = str(view.client_id)
        if self.session_of(client_id) is view:
            del self._amqtt_broker._sessions[client_id]
        if self._offline.get(client_id) is view:
            del self._offline[client_id]
        for topic_filter in list(view.shown):
            self.hide_subscription(topic_filter, view)

    # -------------------------------------------------------------------------- subscriptions

    def show_subscription(self, topic_filter: str, view: SessionView, qos: int) -> None:
        """Show a subscription in ``context.subscriptions``."""
        shown = self._amqtt_broker._subscriptions.setdefault(topic_filter, [])
        index = _index(shown, topic_filter, view)
        if index is None:
            view.shown[topic_filter] = next(self._serials)
            shown.append((view, qos))
        else:
            shown[index] = view, qos

    def hide_subscription(self, topic_filter: str, view: SessionView) -> None:
        """Undo ``show_subscription``."""
        subscriptions = self._amqtt_broker._subscriptions
        shown = subscriptions.get(topic_filter, [])
        index = _index(shown, topic_filter, view)
        view.shown.pop(topic_filter, None)
        if index is not None:
            del shown[index]
        if not shown:
            subscriptions.pop(topic_filter, None)


def refuse_messages(amqtt_broker: Any, broker: Broker) -> None:
    """Refuse the messages of plugins until there is a ``Context``, which a standby does not have.

    amqtt would keep these messages in memory for as long as the node is a standby.
    """

    async def broadcast(
        session: object, topic: str, data: bytes, force_qos: int | None = None
    ) -> None:
        del session, data
        _not_serving(broker, topic, force_qos)

    async def retain(_source: object, topic: str, _data: bytes, qos: int | None = None) -> None:
        _not_serving(broker, topic, qos)

    amqtt_broker._broadcast_message = broadcast
    amqtt_broker.retain_message = retain


def _not_serving(broker: Broker, topic: str, qos: int | None) -> None:
    """Refuse a plugin's message, because the broker is stopped or is a standby.

    Raises RuntimeError for QoS 1 or 2, whose caller relies on the message being stored. Any other
    message counts as dropped, except the broker's own statistics.
    """
    if topic.startswith("$SYS/"):
        return
    if qos:
        raise RuntimeError("the message is not stored: the broker is stopped, or is a standby")
    broker.metrics.drop(DropReason.PUBLISH_DENIED)


def _index(
    shown: list[tuple[AmqttSession, int]], topic_filter: str, view: SessionView
) -> int | None:
    """Return a client's index among the subscribers of a filter, or None if it is not listed.

    The subscribers are in the order of their serial numbers, so a whole fleet on one filter needs
    no scan.
    """
    serial = view.shown.get(topic_filter)
    if serial is None or not shown:
        return None
    if shown[-1][0] is view:  # the client is the only subscriber, or the newest
        return len(shown) - 1
    index = bisect_left(
        shown, serial, key=lambda one: getattr(one[0], "shown", {}).get(topic_filter, 0)
    )
    if index < len(shown) and shown[index][0] is view:
        return index
    # a plugin has changed the list
    return next((i for i, (other, _) in enumerate(shown) if other is view), None)


class _RetainedMessages(MutableMapping[str, RetainedApplicationMessage]):
    """Implements ``context.retained_messages``. Changes apply to the broker's retained messages."""

    def __init__(self, context: Context, broker: Broker) -> None:
        self._context = context
        self._retained = broker.retained
        self._router = broker.router

    def __getitem__(self, topic: str) -> RetainedApplicationMessage:
        return RetainedView(self._retained.messages[topic.encode()], self._context.session_of)

    def __setitem__(self, topic: str, message: RetainedApplicationMessage) -> None:
        _check(topic, message.qos or 0)
        self._router.retain(topic.encode(), bytes(message.data or b""), message.qos or 0)

    def __delitem__(self, topic: str) -> None:
        if not self._router.retain(topic.encode(), b"", 0):
            raise KeyError(topic)

    def __iter__(self) -> Iterator[str]:
        return iter([topic.decode() for topic in self._retained.messages])

    def __len__(self) -> int:
        return len(self._retained)

    def clear(self) -> None:
        """Delete nothing: amqtt calls this when it stops."""


def _check(topic: str, qos: int) -> None:
    """Raise ValueError if a plugin publishes with an invalid topic name or QoS."""
    try:
        check_topic(topic.encode())
    except MalformedPacket as error:
        raise ValueError(str(error)) from error
    # such a topic cannot be stored, and would block every later write
    if len(topic.encode()) > STRING_BYTES_MAX:
        raise ValueError("the topic name exceeds MQTT's limit of 65,535 bytes")
    if qos not in (0, 1, 2):
        raise ValueError(f"QoS {qos!r} is not 0, 1 or 2")
