"""Turns the directives of mosquitto.conf into a configuration of this broker.

Rule 1. Every directive is carried over or listed.
Rule 2. Where Mosquitto's versions differ, the reading that admits fewer clients is taken.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from broker_ext.config.validation import MQTT_PORT, BindAddress
from broker_ext.mosquitto import directives as known
from broker_ext.mosquitto.conf import Directive

SYS_PLUGIN: Final = "amqtt.plugins.sys.broker.BrokerSysPlugin"
_ANY_ADDRESS: Final = {"ipv4": "0.0.0.0", "ipv6": "::"}  # noqa: S104 - as the file says


class DroppedDirective(NamedTuple):
    """A directive that is not carried over.

    directive: the line.
    reason: why the line is not carried over, or what to do instead.
    widens: whether clients could do more without the directive.
    """

    directive: Directive
    reason: str
    widens: bool = False


@dataclass(slots=True)
class Translation:
    """A configuration of this broker, and what the import has to know besides.

    listeners: amqtt's listeners, by name.
    options: the options of our plugin.
    plugins: the other plugins, with their options.
    expiry_s: the longest Session Expiry Interval, None = no limit.
    database: Mosquitto's database, None = Mosquitto has no persistence.
    verifies: says for each port whether its listener verifies user names.
    closed: the listeners that admit no client.
    dropped: the directives that are not carried over.
    """

    listeners: dict[str, dict[str, Any]] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)
    plugins: dict[str, Any] = field(default_factory=dict)
    expiry_s: int | None = None
    database: Path | None = None
    verifies: dict[int, bool] = field(default_factory=dict)
    closed: list[BindAddress] = field(default_factory=list)
    dropped: list[DroppedDirective] = field(default_factory=list)

    def config(self) -> dict[str, Any]:
        """Return the content of the YAML file."""
        expiry = {"session_expiry_interval": self.expiry_s} if self.expiry_s else {}
        plugins = {**self.plugins, "broker_ext.DurableSessionPlugin": self.options}
        return {"listeners": self.listeners, **expiry, "plugins": plugins}


class _Section(dict[str, Directive]):
    """The directives in force for the broker, or for one listener."""

    def flag(self, name: str, *, default: bool = False) -> bool:
        return self[name].flag() if name in self else default

    def number(self, name: str, default: int, low: int = 0, high: int = 0xFFFF_FFFF) -> int:
        return self[name].number(low, high) if name in self else default

    def paths(self, *names: str) -> dict[str, str]:
        return {name: str(self[name].path()) for name in names if name in self}


def translate(directives: Sequence[Directive], *, is_version_1: bool = False) -> Translation:
    """Translate a configuration.

    directives: the lines of the configuration, in Mosquitto's order.
    is_version_1: whether the defaults of Mosquitto 1.6 apply, which listens on all interfaces and
        admits anonymous clients unless there is a password file.
    Raises ValueError, with file and line.
    """
    return _Translator(is_version_1=is_version_1).run(directives)


class _Translator:
    def __init__(self, *, is_version_1: bool) -> None:
        self._is_version_1 = is_version_1
        self._broker = _Section()
        self._default = _Section()
        self._listeners: list[_Section] = []
        self._out = Translation()

    def run(self, directives: Sequence[Directive]) -> Translation:
        self._sort(directives)
        listeners = [section for section in self._listeners if self._is_served(section)]
        if not listeners:
            raise ValueError("the configuration has no MQTT listener on a TCP port")
        self._limits(listeners)
        self._persistence()
        self._out.options["access"] = {"listeners": {}}
        # amqtt's listeners inherit from the one named "default": a plain one has least to pass on
        listeners.sort(key=lambda one: len(one.paths("certfile", "cafile")))
        for section in listeners:
            self._add_listener(section)
        if any(self._out.verifies.values()):
            self._report_claimed_names(listeners)
        self._out.dropped.sort(key=lambda one: (one.directive.file, one.directive.line))
        return self._out

    def _report_claimed_names(self, listeners: Sequence[_Section]) -> None:
        """Beside a listener that verifies users, a claimed name has only anonymous rights."""
        rules = self._out.options["access"]["listeners"].values()
        for section, access in zip(listeners, rules, strict=True):
            if "acl_file" in access and not access.keys() & {"password_file", "user_from"}:
                self._drop(
                    section.get("acl_file") or self._broker["acl_file"],
                    "on a listener without passwords, `user` and %u rules do not apply: give its "
                    "clients passwords first, or their messages are dropped",
                )

    def _sort(self, directives: Sequence[Directive]) -> None:
        """Put each directive in its section. A listener's section ends with its file."""
        current: dict[Path, _Section] = {}
        for directive in directives:
            name = known.ALIASES.get(directive.name, directive.name)
            is_per_listener = self._broker.flag("per_listener_settings")
            if name == "listener":
                current[directive.file] = _Section()
                self._listeners.append(current[directive.file])
            if name in {"port", "bind_address"}:
                section = self._default
            elif name in known.OF_LISTENER or (name in known.OF_SECURITY and is_per_listener):
                section = current.get(directive.file, self._default)
            elif name in known.OF_BROKER | known.OF_SECURITY:
                section = self._broker
            else:
                self._drop_unsupported(directive)
                continue
            if name in section:
                self._drop(section[name], "a later line replaces it")
            section[name] = directive
        if self._broker.flag("per_listener_settings") and known.OF_SECURITY & self._broker.keys():
            late = self._broker["per_listener_settings"]
            raise ValueError(f"{late} must come before the other security settings")
        if not self._listeners or {"port", "bind_address"} & self._default.keys():
            self._listeners.insert(0, self._default)
            return
        for directive in self._default.values():
            self._drop(directive, "it stands before the first `listener` of its file")

    def _drop(self, directive: Directive, reason: str, *, widens: bool = False) -> None:
        self._out.dropped.append(DroppedDirective(directive, reason, widens))

    def _drop_unsupported(self, directive: Directive) -> None:
        name = directive.name
        if name in known.NO_RESTRICTION and directive.flag() == known.NO_RESTRICTION[name]:
            return
        prefixed = (why for start, why in known.HARMLESS_PREFIXES.items() if name.startswith(start))
        if reason := next(prefixed, known.HARMLESS.get(name)):
            self._drop(directive, reason)
        else:
            reason = known.RESTRICTING.get(name, "it is unknown, and may restrict access")
            self._drop(directive, reason, widens=True)

    # ------------------------------------------------------------------------------- the broker

    def _limits(self, listeners: list[_Section]) -> None:
        broker, options = self._broker, self._out.options
        options["max_inflight"] = broker.number("max_inflight_messages", 20, 0, 65_535) or 65_535
        options["queue_qos0"] = broker.flag("queue_qos0_messages")
        if size := broker.number("max_packet_size", 0):
            options["max_packet_bytes"] = min(max(size, 1024), 268_435_455)
        if seconds := broker.number("max_keepalive", 0, 0, 65_535):
            options["max_keep_alive"] = seconds
        if not broker.flag("retain_available", default=True):
            options["max_retained_messages"] = 0
        if seconds := broker.number("sys_interval", 0):
            self._out.plugins[SYS_PLUGIN] = {"sys_interval": seconds}
        for name, option, default in (
            ("max_qos", "max_qos", 2),
            ("max_topic_alias", "topic_alias_maximum", 10),
        ):
            highest = max(section.number(name, default) for section in listeners)
            for directive in (section[name] for section in listeners if name in section):
                options[option] = highest
                if directive.number() != highest:
                    self._drop(directive, f"{option} is {highest} for all listeners")

    def _persistence(self) -> None:
        broker = self._broker
        if expiration := broker.get("persistent_client_expiration"):
            self._out.expiry_s = expiration.seconds()
        if broker.flag("persistence"):
            location, file = broker.get("persistence_location"), broker.get("persistence_file")
            name = file.value if file else "mosquitto.db"
            self._out.database = Path(f"{location.path()}/{name}" if location else name).absolute()

    # -------------------------------------------------------------------------------- listeners

    def _is_served(self, section: _Section) -> bool:
        if section.number("listener", MQTT_PORT) and _protocol(section) != "http_api":
            return True
        for directive in section.values():
            self._drop(directive, "listeners for Unix sockets or the HTTP API are not supported")
        return False

    def _add_listener(self, section: _Section) -> None:
        out = self._out
        is_implicit = not {"listener", "port", "bind_address"} & section.keys()
        bind = BindAddress("localhost", MQTT_PORT)
        if self._is_version_1 or not is_implicit:
            bind = _bind(section)
        name = f"listener-{len(out.listeners) + 1}" if out.listeners else "default"
        files = section.paths("certfile", "keyfile", "cafile", "capath")
        out.listeners[name] = {
            **dict.fromkeys(out.listeners.get("default", ())),  # so that it inherits no CA
            "type": "ws" if _protocol(section) == "websockets" else "tcp",
            "bind": str(bind),
            "max_connections": max(section.number("max_connections", 0, -1), 0),
            "ssl": bool(files),
            **files,
        }
        security = section if self._broker.flag("per_listener_settings") else self._broker
        access: dict[str, Any] = security.paths("password_file", "acl_file")
        is_open = (self._is_version_1 or is_implicit) and "password_file" not in access
        is_open = security.flag("allow_anonymous", default=is_open)
        access["allow_anonymous"] = section.flag("listener_allow_anonymous", default=is_open)
        access |= self._certificates(section, has_tls=bool(files))
        verifies = "password_file" in access or "user_from" in access
        if not (verifies or access["allow_anonymous"]):
            out.closed.append(bind)
        out.options["access"]["listeners"][name] = access
        out.verifies[bind.port] = verifies and out.verifies.get(bind.port, True)

    def _certificates(self, section: _Section, *, has_tls: bool) -> dict[str, Any]:
        options: dict[str, dict[str, Any]] = {}
        for name, user_from in (
            ("require_certificate", {}),
            ("use_subject_as_username", {"user_from": "subject"}),
            ("use_identity_as_username", {"user_from": "cn"}),
        ):
            if section.flag(name):
                options[name] = {"require_certificate": True, **user_from}
        if "crlfile" in section:
            options["crlfile"] = {"crl_file": str(section["crlfile"].path())}
        if version := section.get("tls_version"):
            number = version.choice("tlsv1", "tlsv1.1", "tlsv1.2", "tlsv1.3").removeprefix("tlsv")
            if number < "1.2":
                self._drop(version, "clients need TLS 1.2 or newer")
            else:
                options["tls_version"] = {"min_tls_version": number}
        if has_tls:
            return {key: value for some in options.values() for key, value in some.items()}
        for name in options:
            self._drop(section[name], "its listener has no certfile", widens=True)
        return {}


def _protocol(section: _Section) -> str:
    protocol = section.get("protocol")
    return protocol.choice("mqtt", "websockets", "http_api") if protocol else "mqtt"


def _bind(section: _Section) -> BindAddress:
    hosts = section["bind_address"].words() if "bind_address" in section else []
    port = section.number("port", MQTT_PORT, 1, 65_535)
    if listener := section.get("listener"):
        hosts, port = listener.words()[1:], listener.number(1, 65_535)
    if domain := section.get("socket_domain"):
        hosts.append(_ANY_ADDRESS[domain.choice(*_ANY_ADDRESS)])
    return BindAddress(hosts[0] if hosts else "", port)
