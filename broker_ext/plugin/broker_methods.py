"""What becomes of each method of amqtt's ``Broker`` when the plugin is loaded.

Host programs call these methods and override them, the private ones too. amqtt's own engine must
never run beside ours: it would acknowledge messages that nobody stores, and skip access checks. So
every method is in one of three tables, and a test fails if amqtt has a method that is in none.
Only that test needs the table KEPT, which is therefore in ``test_broker_methods.py``.

    table       a call                                    an override
    KEPT        is harmless, or ends in a REPLACED method is called
    REPLACED    reaches our engine                        stops the start
    DISABLED    raises RuntimeError                       stops the start

An override of a TEARDOWN method causes only a warning.
"""

import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final, NoReturn

from amqtt.contexts import ListenerType
from amqtt.plugins.authentication import FileAuthPlugin
from amqtt.session import Session as AmqttSession

from broker_ext.access.errors import LoginRefusedError
from broker_ext.plugin.answers import final_answer
from broker_ext.plugin.views import SessionView
from broker_ext.wire import Reason

log = logging.getLogger("amqtt_durable.access")

_OWN_SERVER: Final = (
    "an authentication plugin to check clients, or a listener of type 'external' and your own "
    "server that calls stream_connected() or ws_connected()"
)
_CONNECT: Final = "an authentication plugin, or a plugin with on_broker_client_connected()"
_DISCONNECT: Final = "a plugin with on_broker_client_disconnected()"
_PUBLISH: Final = (
    "a plugin with on_broker_message_broadcast() to see messages, a topic plugin to refuse "
    "messages, or context.broadcast_message() to publish"
)
_SUBSCRIBE: Final = "a topic plugin, or a plugin with on_broker_client_subscribed()"
_UNSUBSCRIBE: Final = (
    "a plugin with on_broker_client_unsubscribed() to see an UNSUBSCRIBE, or a topic plugin to "
    "stop deliveries"
)
_DELETE: Final = "session_expiry_interval, or `amqtt-durable forget`"

REPLACED: Final = {
    "_create_server_instance": _OWN_SERVER,
    "_client_connected": _OWN_SERVER,
    "_broadcast_message": _PUBLISH,
    "_run_broadcast": _PUBLISH,
    "retain_message": "a topic plugin, or a plugin with on_broker_retained_message()",
    "add_subscription": _SUBSCRIBE,
    "create_offline_session": "context.add_subscription()",
    "_cleanup_session": _DISCONNECT,
    "_session_monitor": _DELETE,
}
"""The alternative to overriding each method. ``Context`` and ``Listeners`` replace the methods."""

DISABLED: Final = {
    "_initialize_client_session": _CONNECT,
    "_handle_client_session": _CONNECT,
    "_init_handler": _CONNECT,
    "_client_message_loop": _PUBLISH,
    "_handle_message_delivery": _PUBLISH,
    "_retain_broadcast_message": _PUBLISH,
    "_publish_session_retained_messages": _PUBLISH,
    "_publish_retained_messages_for_subscription": _SUBSCRIBE,
    "_handle_subscription": _SUBSCRIBE,
    "_handle_unsubscription": _UNSUBSCRIBE,
    "_del_subscription": _UNSUBSCRIBE,
    "_del_all_subscriptions": _DELETE,
    "_delete_session": _DELETE,
    "_handle_disconnect": _DISCONNECT,
}
"""The alternative to calling or overriding each method."""

TEARDOWN: Final = (
    "_stop_handler",
    "_handle_disconnect",
    "_cleanup_session",
    "_delete_session",
    "_del_all_subscriptions",
    "_del_subscription",
    "_session_monitor",
)
"""Programs override these methods to fix amqtt's cleanup. The methods decide no access."""

_ACCEPTS: Final = {ListenerType.TCP: "stream_connected", ListenerType.WS: "ws_connected"}
"""amqtt's listeners pass each client to these methods. Our listeners have no streams to pass."""

_MANAGER_CHECKS: Final = {
    "map_plugin_auth": "an authentication plugin, or an override of Broker._authenticate()",
    "map_plugin_topic": "a topic plugin, or an override of Broker._topic_filtering()",
}
"""The alternative to overriding each ``PluginManager`` method. Our engine asks plugins directly."""

_NOT_THE_HOST: Final = ("amqtt.broker", "amqtt.plugins.", "broker_ext.plugin.")

_configuration_admits: Final[ContextVar[Callable[[], Awaitable[bool]]]] = ContextVar("admits")


def disable_engine(amqtt_broker: Any) -> None:
    """Make every DISABLED method of one broker raise RuntimeError."""

    def disabled(name: str) -> Callable[..., NoReturn]:
        def refuse(*_arguments: object, **_named: object) -> NoReturn:
            raise RuntimeError(
                f"Broker.{name}() is part of amqtt's engine, which DurableSessionPlugin "
                f"replaces: use {DISABLED[name]}"
            )

        return refuse

    for name in DISABLED:
        vars(amqtt_broker).setdefault(name, disabled(name))  # an override is reported at the start


def is_overridden(owner: object, name: str) -> bool:
    """Whether the host program has replaced a method, in a subclass or by assignment."""
    return _is_from_host(getattr(type(owner), name, None)) or _is_from_host(vars(owner).get(name))


def is_customized(plugin: object, name: str) -> bool:
    """Whether a plugin's method may run code of the host program, even through ``super()``.

    Our engine must call such a method every time, and must not answer in its place.
    """
    return any(_is_from_host(vars(owner).get(name)) for owner in (plugin, *type(plugin).__mro__))


def _is_from_host(method: object) -> bool:
    # not __module__, which functools.wraps copies from the original
    module = getattr(method, "__globals__", {}).get("__name__", "")
    return method is not None and not module.startswith(_NOT_THE_HOST)


def check_overrides(amqtt_broker: Any) -> None:
    """Raise ValueError if the host program overrides methods that our engine would not call.

    For a TEARDOWN method, log a warning instead.
    """
    never_called = REPLACED | DISABLED
    never_called["_matches"] = "MQTT's own wildcards, and a topic plugin to restrict deliveries"
    never_called["_stop_handler"] = _DISCONNECT
    never_called["_get_handler"] = never_called["_broadcast_loop"] = _PUBLISH
    for listener in amqtt_broker.listeners_config.values():
        if listener.bind and listener.type in _ACCEPTS:
            never_called[_ACCEPTS[listener.type]] = _OWN_SERVER
    owners = (
        ("Broker", amqtt_broker, never_called),
        ("PluginManager", amqtt_broker.plugins_manager, _MANAGER_CHECKS),
    )
    config_warnings = {
        name: f"the program overrides {kind}.{name}(), which DurableSessionPlugin does not call "
        f"for clients: use {replacement}"
        for kind, owner, replacements in owners
        for name, replacement in replacements.items()
        if is_overridden(owner, name)
    }
    for name in TEARDOWN:
        if name in config_warnings:
            log.warning("%s", config_warnings.pop(name))
    if config_warnings:
        raise ValueError(f"{'; '.join(config_warnings.values())} (see `amqtt-durable docs amqtt`)")


class ChecksAtStart:
    """Detects that the host program has changed its access checks after the start."""

    def __init__(self, amqtt_broker: Any) -> None:
        self._amqtt_broker = amqtt_broker
        manager = amqtt_broker.plugins_manager
        methods = [(plugin, "topic_filtering") for plugin in manager._topic_plugins]
        methods += [
            (plugin, "authenticate")
            for plugin in manager._auth_plugins
            if isinstance(plugin, FileAuthPlugin)
        ]
        self._shortcuts = [method for method in methods if not is_customized(*method)]
        """The plugin methods whose answers our engine caches, or computes itself."""
        self._at_start = self._current()
        self._has_logged = False

    def _current(self) -> dict[str, object]:
        manager = self._amqtt_broker.plugins_manager
        return {
            "Broker._authenticate()": self._amqtt_broker._authenticate,
            "Broker._topic_filtering()": self._amqtt_broker._topic_filtering,
            "PluginManager.map_plugin_auth()": manager.map_plugin_auth,
            "PluginManager.map_plugin_topic()": manager.map_plugin_topic,
            "the list of authentication plugins": tuple(manager._auth_plugins),
            "the list of topic plugins": tuple(manager._topic_plugins),
            **{
                f"{type(plugin).__name__}.{name}()": getattr(plugin, name)
                for plugin, name in self._shortcuts
            },
        }

    def refuse_if_changed(self) -> None:
        """Raise LoginRefusedError if a client would bypass a check that was added later."""
        current = self._current()
        if current == self._at_start:
            return
        if not self._has_logged:
            self._has_logged = True
            log.error(
                "all logins are refused, because the program has changed %s after the start, and "
                "DurableSessionPlugin would skip the new check: make the change before start()",
                " and ".join(name for name in current if current[name] != self._at_start[name]),
            )
        text = "the program has changed its access checks after start()"
        raise LoginRefusedError(Reason.SERVER_UNAVAILABLE, text)


class LoginOverride:
    """Calls the host program's ``Broker._authenticate``.

    An override may call ``super()._authenticate()``, which asks amqtt's plugin manager. The manager
    knows nothing of the ``access`` options, so during a login we answer in its place.
    """

    def __init__(self, amqtt_broker: Any) -> None:
        self._amqtt_broker = amqtt_broker
        manager = amqtt_broker.plugins_manager
        # a check() of a running broker must change nothing that ChecksAtStart compares
        if not isinstance(getattr(manager.map_plugin_auth, "__self__", None), LoginOverride):
            manager.map_plugin_auth = self._answer_super

    async def __call__(self, view: SessionView, admits: Callable[[], Awaitable[bool]]) -> bool:
        """Return the override's answer for a client. admits: answers the ``super()`` call."""
        listener = self._amqtt_broker.listeners_config[view.listener]
        token = _configuration_admits.set(admits)
        try:
            return bool(await final_answer(self._amqtt_broker._authenticate(view, listener)))
        finally:
            _configuration_admits.reset(token)

    async def _answer_super(self, *, session: AmqttSession) -> Any:
        admits = _configuration_admits.get(None)
        if admits is not None:
            return {self: await admits()}
        manager = self._amqtt_broker.plugins_manager
        return await type(manager).map_plugin_auth(manager, session=session)
