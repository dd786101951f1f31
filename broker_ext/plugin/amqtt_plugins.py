"""amqtt's other plugins: asks them for permission, and fires events for them."""

import asyncio
import inspect
import logging
from collections.abc import Coroutine, Iterable
from typing import Any, Final

from amqtt.events import BrokerEvents, MQTTEvents

from broker_ext.plugin.answers import await_topic_answers
from broker_ext.plugin.broker_methods import is_overridden
from broker_ext.plugin.requires import check
from broker_ext.plugin.topic_checks import AclFactory, TopicChecks, run_now
from storage.system.tasks import Tasks

log = logging.getLogger("amqtt_durable.seam")

_FOR_EACH_PACKET: Final[tuple[BrokerEvents | MQTTEvents, ...]] = (
    MQTTEvents.PACKET_RECEIVED,
    MQTTEvents.PACKET_SENT,
    BrokerEvents.MESSAGE_RECEIVED,
    BrokerEvents.MESSAGE_BROADCAST,
)
_ABOUT_A_CLIENT: Final = (
    *_FOR_EACH_PACKET,
    BrokerEvents.RETAINED_MESSAGE,
    BrokerEvents.CLIENT_CONNECTED,
    BrokerEvents.CLIENT_SUBSCRIBED,
    BrokerEvents.CLIENT_UNSUBSCRIBED,
    BrokerEvents.CLIENT_DISCONNECTED,
)


class Plugins:
    """The other plugins of one broker. Create this object after amqtt has loaded all plugins.

    authenticators: the authentication plugins, which ``Logins`` asks.
    are_slow: received packets must be queued instead of handled at once, because a topic plugin
        must be awaited, or because a plugin handles packet or message events.
    """

    def __init__(self, amqtt_broker: Any, *, has_shards: bool) -> None:
        """Raises IncompatibleAmqttError, or ValueError for plugins that cannot be combined."""
        manager = self._manager = amqtt_broker.plugins_manager
        self._tasks = Tasks()
        self._departures: dict[bytes, asyncio.Task[None]] = {}
        check("PluginManager", manager)
        self.all: list[Any] = manager.plugins
        self.authenticators: list[Any] = list(manager._auth_plugins)
        is_enabled = manager.is_topic_filtering_enabled()
        has_override = is_overridden(amqtt_broker, "_topic_filtering")
        if has_override:
            await_topic_answers(manager)
        self.topics = TopicChecks(
            manager._topic_plugins if is_enabled else (),
            amqtt_broker._topic_filtering if has_override else None,
            has_shards=has_shards,
        )
        self.are_slow = self._are_slow()

    def _are_slow(self) -> bool:
        return bool(self.topics.awaited) or any(map(self.listens, _FOR_EACH_PACKET))

    # --------------------------------------------------------------------------- permission

    @property
    def filter_topics(self) -> bool:
        """Whether there is a topic plugin or an ACL."""
        return bool(self.topics.factories or self.topics.awaited)

    def add_acl(self, factory: AclFactory) -> None:
        """Add an ACL, which applies to clients that connect from now on."""
        self.topics.factories.append(factory)

    def take_topic(self, topic: bytes) -> bool:
        """Whether a reserved topic is a request to amqtt's shadow plugin."""
        shadows = (plugin for plugin in self.all if hasattr(type(plugin), "shadow_topic_match"))
        return any(plugin.shadow_topic_match(topic.decode()) for plugin in shadows)

    # ------------------------------------------------------------------------------- events

    def listens(self, event: BrokerEvents | MQTTEvents) -> bool:
        """Whether some plugin has a handler for an event."""
        return bool(self._manager._event_plugin_callbacks.get(event))

    @property
    def watch_clients(self) -> bool:
        """Whether some plugin handles an event in which it may look at a client's session."""
        return any(map(self.listens, _ABOUT_A_CLIENT))

    def mute(self, plugin: object, events: Iterable[BrokerEvents | MQTTEvents]) -> None:
        """Stop firing some events for one plugin."""
        handlers = self._manager._event_plugin_callbacks
        for event in events:
            muted = getattr(plugin, f"on_{event}")
            handlers[event] = [handler for handler in handlers[event] if handler != muted]
        self.are_slow = self._are_slow()

    def fire(self, event: BrokerEvents | MQTTEvents, **arguments: Any) -> None:
        """Fire an event. amqtt starts a task for each handler, and does not wait for it."""
        if not self.listens(event):
            return
        firing = self._manager.fire_event(event, **arguments)
        loop = asyncio.get_running_loop()
        if loop.get_task_factory() is None:
            run_now(firing)
        else:  # an eager task would run the handler in the middle of our own work
            loop.call_soon(run_now, firing)

    def begin_departure(self, client_id: bytes, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine that ends by firing the disconnect event of a client."""
        task = self._departures[client_id] = self._tasks.spawn(work)
        task.add_done_callback(lambda _: self._departures.pop(client_id, None))

    async def departed(self, client_id: bytes) -> None:
        """Wait until the delayed disconnect event of a client is fired, if there is one."""
        if (task := self._departures.get(client_id)) is not None:
            await asyncio.wait([task])

    def tell_reset(self, client_id: bytes, reason: str, position: int, floor: int) -> None:
        """Call ``on_durable_session_reset`` of every plugin that has it."""
        about = {"reason": reason, "position": position, "floor": floor}
        for plugin in self.all:
            if hasattr(type(plugin), "on_durable_session_reset"):
                self.spawn(_tell_reset(plugin, client_id=client_id.decode(), **about))

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Run a coroutine in a background task."""
        self._tasks.spawn(coroutine)


def declared(plugin: object, name: str) -> Any:
    """Return an attribute of a plugin, or None if only the plugin's ``__getattr__`` would answer.

    A plugin that handles every event may return a handler for any name.
    """
    return None if inspect.getattr_static(plugin, name, None) is None else getattr(plugin, name)


async def _tell_reset(plugin: Any, **about: object) -> None:
    try:
        await plugin.on_durable_session_reset(**about)
    except Exception:
        # a third-party plugin must not stop the broker
        log.exception("on_durable_session_reset failed")
