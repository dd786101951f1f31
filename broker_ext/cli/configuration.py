"""Builds amqtt's configuration from a configuration file and the options of `serve`.

The file is in amqtt's own YAML format, and command-line options override the file. Missing parts
are added: our plugin, a default listener on loopback, anonymous access on loopback, and the admin
listener. Mistakes that amqtt would report with an unhelpful message are refused here first.

By default, unauthenticated clients are admitted only on loopback. For any other address, the file
must have `access` options, an authentication plugin or `auth: {allow-anonymous: true}`.
"""

from __future__ import annotations

import dataclasses
import socket
from collections.abc import Iterator, Mapping
from enum import Enum
from pathlib import Path
from typing import Any, get_type_hints

from amqtt.contexts import BrokerConfig, ListenerConfig, ListenerType
from amqtt.plugins.base import BaseAuthPlugin
from amqtt.utils import import_string

from broker_ext.admin.errors import CannotOperate
from broker_ext.cli.options import default_data
from broker_ext.config.access import LISTENER_OPTIONS, AccessSettings
from broker_ext.config.misplaced_options import with_place
from broker_ext.config.settings import OPTIONS, PLACES, read_settings
from broker_ext.config.validation import (
    BindAddress,
    WholeSeconds,
    check_names,
    option_types,
    parse_bind,
    read_values,
    shown,
)
from broker_ext.config.yaml_file import read_config
from broker_ext.plugin.amqtt_config import allows_anonymous, check_old_sections
from storage.api.errors import StoreError

PLUGIN = "broker_ext.DurableSessionPlugin"
PLUGIN_NAMES = (PLUGIN, "broker_ext.plugin.DurableSessionPlugin")
ANONYMOUS = "amqtt.plugins.authentication.AnonymousAuthPlugin"
DEFAULT_BIND = "127.0.0.1:1883"


class CannotServe(CannotOperate):
    """The broker cannot be started as asked."""


def root_cause(exc: BaseException) -> str:
    """Describe the first cause of an exception in one line.

    amqtt wraps an error once or twice. The search ends at a StoreError, whose text is written for
    people while that of its cause is not.
    """
    while exc.__cause__ is not None and not isinstance(exc, StoreError):
        exc = exc.__cause__
    if isinstance(exc, OSError) and exc.strerror:
        text = exc.strerror if exc.filename is None else f"{exc.filename}: {exc.strerror}"
    else:
        text = str(exc)
    text = " ".join(text.split())
    if not text or isinstance(exc, (KeyError, TypeError)):  # a bare key explains nothing
        return f"{type(exc).__name__} {text}".strip()
    return text


@dataclasses.dataclass
class _Times:
    """The durations in amqtt's configuration that `serve` also accepts with a unit, such as 2h."""

    session_expiry_interval: WholeSeconds | None
    timeout_disconnect_delay: WholeSeconds | None


_TIMES = option_types(_Times)


def read_yaml(path: Path) -> dict[str, Any]:
    """Read a configuration file. Raises CannotServe."""
    try:
        return read_config(path)
    except ValueError as exc:
        raise CannotServe(str(exc)) from exc


def serving_config(
    loaded: Mapping[str, Any],
    *,
    data: Path | None = None,
    bind: BindAddress | None = None,
    store: str | None = None,
    durability: str | None = None,
    key_file: Path | None = None,
    seal_topics: bool = False,
    admin: str | None = None,
    cluster: Mapping[str, str | None] = {},
    shards: int | None = None,
) -> dict[str, Any]:
    """Merge a file's configuration and the options into the configuration of amqtt's Broker.

    An option that is None leaves the file's value. The only side effects are these: a host name is
    resolved, a free port is looked for, and the file's plugins are imported to see whether they
    authenticate.

    loaded: The content of the file, or {} without one. It is not changed. Raises CannotServe if the
        configuration is invalid, or exposes a listener without authentication.
    """
    plugins = _plugins(loaded)
    name = our_plugin(plugins)
    ours = dict(plugins.get(name) or {})
    try:
        listeners = _listeners(loaded, bind)
        _check_amqtt(loaded, listeners)
        topic_check = loaded.get("topic-check") or loaded.get("topic_check")
        check_old_sections(loaded.get("auth"), topic_check)
        times = read_values(_TIMES, {n: loaded[n] for n in _TIMES.keys() & loaded.keys()})
        plugins = {plugin: _with_enums(plugin, given) for plugin, given in plugins.items()}
        if not any(map(_is_authentication, plugins)):
            # a misplaced password_file must not be reported as missing authentication
            check_names([option for option in ours if option in LISTENER_OPTIONS], OPTIONS, name)
            access = read_settings({"access": ours.get("access")}).access or AccessSettings()
            verifies_users = any(access.of(listener).verifies_users for listener in listeners)
            if verifies_users or not allows_anonymous(loaded.get("auth")):
                plugins = _admit_local_clients(listeners, access) | plugins
    except ValueError as exc:
        raise CannotServe(with_place(exc, PLACES)) from exc
    if data is not None or "data" not in ours:
        ours["data"] = str((data or default_data()).absolute())
    ours |= {key: value for key, value in (("store", store), ("durability", durability)) if value}
    if key_file is not None:
        ours["seal_key_file"] = str(key_file.absolute())
        ours.pop("seal_key_env", None)
    if seal_topics:
        ours["seal_topics"] = True
    if admin is not None:
        given = ours.get("admin")
        section = given if isinstance(given, dict) else {}
        ours["admin"] = admin != "off" and {**section, "bind": admin}
    ours.setdefault("admin", True)
    if any(cluster.values()):
        ours["cluster"] = (ours.get("cluster") or {}) | {k: v for k, v in cluster.items() if v}
    if shards is not None:
        given = ours.get("shards")
        ours["shards"] = {**(given if isinstance(given, dict) else {}), "count": shards}
    plugins[name] = ours
    return {**loaded, **times, "listeners": listeners, "plugins": plugins}


def needs_supervisor(config: Mapping[str, Any]) -> bool:
    """Return whether a result of ``serving_config`` asks for shards without naming one shard."""
    shards = config["plugins"][our_plugin(config["plugins"])].get("shards")
    return shards.get("index") is None if isinstance(shards, dict) else shards is not None


def our_plugin(plugins: Mapping[str, Any]) -> str:
    """Return the name under which a `plugins` section has our plugin, or should have it."""
    return next((name for name in PLUGIN_NAMES if name in plugins), PLUGIN)


def _plugins(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `plugins` section as a dict. The file may use a mapping or a list."""
    plugins: dict[str, Any] = {}
    section = config.get("plugins") or {}
    parts = section if isinstance(section, list) else [section]
    for part in parts:
        if not isinstance(part, dict) and not (isinstance(part, str) and parts is section):
            raise CannotServe("'plugins' must map the name of each plugin to its settings")
        plugins |= {part: {}} if isinstance(part, str) else part
    for name, settings in plugins.items():
        if name in OPTIONS:
            raise CannotServe(
                f"plugins: {name} belongs directly under {PLUGIN}; check the indentation"
            )
        if not isinstance(name, str) or not isinstance(settings, (dict, type(None))):
            raise CannotServe(f"the settings of plugin '{name}' must be a mapping")
    if plugins.keys() >= set(PLUGIN_NAMES):
        raise CannotServe(f"{' and '.join(PLUGIN_NAMES)} are the same plugin; merge both")
    return plugins


def _listeners(config: Mapping[str, Any], bind: BindAddress | None) -> dict[str, dict[str, Any]]:
    """Return the listeners, including `default`, with each `bind` checked and in amqtt's format."""
    section = config.get("listeners") or {}
    if not isinstance(section, dict) or not all(isinstance(one, dict) for one in section.values()):
        raise CannotServe("'listeners' must map the name of each listener to its settings")
    listeners = {name: dict(one) for name, one in section.items()}
    default = listeners.setdefault("default", {"type": "tcp"})
    if bind is not None:
        default["bind"] = str(bind)
    inherited = default.get("bind", DEFAULT_BIND)  # amqtt's own default is every interface
    for listener in listeners.values():
        if "type" in default:
            listener.setdefault("type", default["type"])  # amqtt inherits from `default`, too
        if listener.get("type") != "external":
            listener.setdefault("bind", inherited)
        if listener.get("bind") is not None:
            listener["bind"] = _with_a_port(parse_bind(str(listener["bind"]))).for_amqtt()
    return listeners


def _check_amqtt(loaded: Mapping[str, Any], listeners: Mapping[str, Mapping[str, Any]]) -> None:
    """Raise ValueError for an unknown amqtt option, or an invalid or incomplete listener."""
    known = [one.name for one in dataclasses.fields(BrokerConfig)]
    check_names(loaded, [*known, "topic-check"], "amqtt's configuration")
    kinds = [str(kind) for kind in ListenerType]
    for name, listener in listeners.items():
        whose = f"listener {name!r}"
        for option in listener.keys() & LISTENER_OPTIONS:
            raise ValueError(f"{whose}: {option} belongs under access.listeners.{name} of {PLUGIN}")
        check_names(listener, [one.name for one in dataclasses.fields(ListenerConfig)], whose)
        kind = listener.get("type", "tcp")
        if kind not in kinds:
            msg = f"{whose}: type is {shown(kind)}; it must be one of {', '.join(kinds)}"
            raise ValueError(msg)
        given = {**listeners["default"], **listener}  # amqtt inherits from `default`, too
        if listener.get("ssl") and not (given.get("certfile") and given.get("keyfile")):
            raise ValueError(f"{whose}: ssl needs a certfile and a keyfile")


def _with_a_port(bind: BindAddress) -> BindAddress:
    """Replace port 0 with a free port, so that `serve` can print the port.

    Another process may take the port before amqtt binds it. `serve` then fails with that error, and
    can be run again.
    """
    if bind.port:
        return bind
    family = socket.AF_INET6 if ":" in bind.host else socket.AF_INET
    try:
        with socket.socket(family) as probe:
            probe.bind((bind.host, 0))
            return BindAddress(bind.host, probe.getsockname()[1])
    except OSError as exc:
        raise CannotServe(f"cannot listen on {bind}: {root_cause(exc)}") from exc


def bound(listeners: Mapping[str, Mapping[str, Any]]) -> Iterator[tuple[str, BindAddress]]:
    """Yield the transport and address of each listener of a serving_config that opens a socket."""
    for listener in listeners.values():
        kind = str(listener.get("type", "tcp"))
        if listener.get("bind") is not None and kind != "external":
            host, _, port = str(listener["bind"]).rpartition(":")
            has_tls = listener.get("ssl", listeners.get("default", {}).get("ssl"))
            yield f"{kind} with TLS" if has_tls else kind, BindAddress(host, int(port))


def _admit_local_clients(
    listeners: Mapping[str, Mapping[str, Any]], access: AccessSettings
) -> dict[str, Any]:
    """Return the plugin that admits everybody, if some listener has no access options.

    Raises CannotServe unless those listeners are on loopback.
    """
    open_listeners = {
        name: one for name, one in listeners.items() if not access.of(name).admits_clients
    }
    for name in open_listeners:
        if access.of(name).proxy_from:
            raise CannotServe(
                f"listener {name!r} is behind a proxy, so others can connect: give it a "
                "password_file, jwt, user_from or allow_anonymous"
            )
    for _, bind in bound(open_listeners):
        if not bind.is_loopback():
            raise CannotServe(
                f"refusing to listen on {bind}, where others can connect, without "
                "authentication: give a --config with a password_file, jwt, user_from or "
                "allow_anonymous under 'access' (see `amqtt-durable docs logins`) or with an "
                f"authentication plugin, or bind to loopback with --bind {DEFAULT_BIND}"
            )
    return {ANONYMOUS: {"allow_anonymous": True}} if open_listeners else {}


def _is_authentication(plugin: str) -> bool:
    if plugin in PLUGIN_NAMES:
        return False
    found = _imported(plugin)
    return isinstance(found, type) and issubclass(found, BaseAuthPlugin)


def _with_enums(plugin: str, options: dict[str, Any] | None) -> dict[str, Any] | None:
    """Return a plugin's options, with strings converted where an enum is expected.

    amqtt does not accept a string for such an option, and YAML cannot express an enum. Raises
    ValueError.
    """
    if plugin in PLUGIN_NAMES or not options:
        return options
    try:
        kinds = get_type_hints(_imported(plugin).Config)
    except (AttributeError, NameError, TypeError):
        return options  # amqtt says what is wrong with the plugin
    converted = dict(options)
    for name, value in options.items():
        kind = kinds.get(name)
        if isinstance(kind, type) and issubclass(kind, Enum):
            try:
                converted[name] = kind(value)
            except ValueError:
                choices = ", ".join(str(member.value) for member in kind)
                msg = f"{plugin}: {name} is {shown(value)}; it must be one of {choices}"
                raise ValueError(msg) from None
    return converted


def _imported(plugin: str) -> Any:
    try:
        return import_string(plugin)
    except ImportError as exc:
        raise CannotServe(f"cannot import plugin '{plugin}': {exc}") from exc
