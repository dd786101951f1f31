"""Refuses a configuration that looks protected, but would let somebody in by mistake.

Every start, `--check-config` and each reload of an ACL file pass through this module. A refusal is
one sentence that ends with its cure. A mistake that only locks clients out is a warning.
``config.review`` has already refused the options that are empty.
"""

import ssl
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from amqtt.contexts import ListenerType
from amqtt.plugins.authentication import AnonymousAuthPlugin, FileAuthPlugin
from amqtt.plugins.base import BaseAuthPlugin, BaseTopicPlugin
from amqtt.plugins.topic_checking import TopicAccessControlListPlugin

from broker_ext.access.acl import Acl
from broker_ext.access.identities import doubtful_patterns
from broker_ext.access.tls import Tls
from broker_ext.config.access import AccessSettings
from broker_ext.config.review import CA_OPTIONS
from broker_ext.plugin.amqtt_config import allows_anonymous, stated_listeners
from broker_ext.plugin.amqtt_plugins import Plugins, declared
from broker_ext.plugin.authenticators import (
    BASE_PLUGIN,
    JWT_PLUGIN,
    AuthRole,
    is_certificate_plugin,
)
from broker_ext.plugin.http_replies import is_http_plugin
from broker_ext.plugin.passwords import Users
from broker_ext.plugin.protection import ListenerProtection, Protection, Unverified
from broker_ext.system.signatures import signature_of

_CHECKS: Final = {"authenticate": BaseAuthPlugin, "topic_filtering": BaseTopicPlugin}


class Refusals:
    """Judges the protection of one broker."""

    def __init__(self, amqtt_broker: Any, settings: AccessSettings, protection: Protection) -> None:
        self._settings = settings
        self._protection = protection
        self._configs = amqtt_broker.listeners_config
        self._stated = stated_listeners(amqtt_broker)
        self._served = {
            name: listener
            for name, listener in protection.listeners.items()
            if self._configs[name].bind or self._configs[name].type == ListenerType.EXTERNAL
        }
        self._has_login = any(one.has_login for one in protection.listeners.values())
        self._plugins = amqtt_broker.plugins_manager.plugins
        # amqtt loads the plugins in the order of their sections
        sections = (section or {} for section in (amqtt_broker.config.plugins or {}).values())
        self._sections = list(zip(self._plugins, sections, strict=False))
        self._invites_guests = allows_anonymous(amqtt_broker.config.auth) or any(
            isinstance(plugin, AnonymousAuthPlugin) and section.get("allow_anonymous") is True
            for plugin, section in self._sections
        )

    def check(self, tls: Mapping[str, Tls]) -> None:
        """Raise ValueError at the first hole in the plugins or the listeners."""
        for refusal in self._refusals(tls):
            raise ValueError(refusal)

    def check_acl(self, listeners: Collection[str], file: Path, acl: Acl) -> None:
        """Raise ValueError if a client of some listeners could choose its own rights in an ACL."""
        served = {name: one for name, one in self._served.items() if name in listeners}
        if acl.has_rules_for_users:
            trusts_names = self._protection.trusts_names
            for refusal in _claimed_names(
                f"the ACL file {file}", served, trusts_names=trusts_names
            ):
                raise ValueError(refusal)
        has_guests = self._protection.host is not None or any(map(_has_guests, served.values()))
        if served and not has_guests and acl.denies_only_guests:
            raise ValueError(
                f"the ACL file {file} has a `topic deny` line above its first `user` line, which "
                "applies only to anonymous clients, and none can connect: put the line below each "
                "`user` line that it should limit, write `pattern deny` if only patterns grant "
                "that topic, delete the line, or put the comment `# as written` above it if you "
                "intend it"
            )
        has_check = self._protection.host is not None or any(
            listener.has_login or listener.checks for listener in served.values()
        )
        if not (has_check and acl.trusts_client_ids):
            return
        for name, listener in served.items():
            if not (listener.binds_client_ids or self._protection.admits_nobody(name)):
                raise ValueError(
                    f"the ACL file {file} grants topics by %c, but the clients of listener "
                    f"{name!r} may choose any client id: use %u, or start with "
                    '`client_ids: {"*": ["%u"]}` under '
                    f'access.listeners.{name}, or with `{{"*": ["*"]}}` to allow any id'
                )

    def _refusals(self, tls: Mapping[str, Tls]) -> Iterator[str]:
        for plugin, section in self._sections:
            yield from _unused_checks(plugin)
            yield from self._open_defaults(plugin, section)
        for check in self._protection.checks:
            if check.is_assumed and is_certificate_plugin(check.plugin):
                yield (
                    f"{type(check.plugin).__name__} overrides authenticate() of "
                    "UserAuthCertPlugin, which verifies only the client id: give the class "
                    "`verifies_user_name = True` if it checks or sets session.username, and "
                    "otherwise `verifies_user_name = False`"
                )
        yield from self._added_listener()
        for name, listener in self._served.items():
            yield from self._unverified_certificate(name, listener, tls.get(name))
            if name in tls:
                yield from self._failing_handshakes(name, listener, tls[name])
            yield from self._no_login(name, listener, tls.get(name))
            yield from self._ban_lists(name, listener)
            yield from self._certificates(name, tls.get(name))

    # ------------------------------------------------------------------------------- listeners

    def _added_listener(self) -> Iterator[str]:
        added = self._protection.listeners["default"]
        if not self._settings.is_default_added or self._protection.admits_nobody("default"):
            return
        if any(_lacks_protection(added, other) for other in self._served.values()):
            bind = self._configs["default"].bind
            yield (
                f"no listener is named 'default', so the broker would add one on {bind} without "
                "the protection of your other listeners: under listeners, write "
                f"`default: {{bind: null}}`, or `default: {{bind: {bind}}}` to keep that listener"
            )

    def _no_login(self, name: str, listener: ListenerProtection, tls: Tls | None) -> Iterator[str]:
        options, config = listener.options, self._configs[name]
        is_intended = options.allow_anonymous or self._invites_guests
        is_open = listener.is_open and not (listener.has_login or options.require_certificate)
        if is_intended or not is_open or (tls and tls.context.verify_mode == ssl.CERT_REQUIRED):
            return
        if config.type == ListenerType.WS:
            yield f"any web page in a browser could connect to listener {name!r}: {_login(name)}"
        if config.ssl and any(vars(config)[option] for option in CA_OPTIONS):
            yield (
                f"listener {name!r} has a CA, but would admit anybody without a certificate: under "
                f"access.listeners.{name}, add `require_certificate: true` or a login, or "
                "`allow_anonymous: true` if you intend that"
            )
        # An open `default` is the usual listener of a backend on the same host. A listener can
        # lack the common login only by an explicit `false`.
        is_usual = name == "default" or self._settings.common.verifies_users
        if self._has_login and not (is_usual or self._protection.needs_name):
            yield f"listener {name!r} would admit anybody, unlike your others: {_login(name)}"

    def _ban_lists(self, name: str, listener: ListenerProtection) -> Iterator[str]:
        """Ask for the declaration of a plugin that is assumed to be a ban list.

        The assumption is harmless if another login decides about every name, and no client skips
        the plugins. Otherwise it would lock out the users of a login, or fail to apply a ban.
        """
        options = listener.options
        skips_plugins = options.user_from or options.jwt or self._protection.methods
        if skips_plugins or not any(check.decides_every_name for check in listener.checks):
            yield from _undeclared(AuthRole.BAN_LIST, name, listener)
        if options.admits_anonymous:  # guests skip the only login, too
            yield from (
                f"{type(check.plugin).__name__} may be a login or a ban list, and would not be "
                f"asked about the guests on listener {name!r}: give the class `verifies_user_name "
                "= False` if it should block guests too, by returning False, or "
                "`verifies_user_name = True` if it is a login that guests do not need"
                for check in listener.checks
                if check.is_assumed
            )

    def _unverified_certificate(
        self, name: str, listener: ListenerProtection, tls: Tls | None
    ) -> Iterator[str]:
        """Describe a ``client_cert: required`` that no handshake of the broker would enforce."""
        config, stated = self._configs[name], self._stated.get(name, {})
        if config.client_cert != "required" or listener.options.require_certificate:
            return
        is_inherited = (
            name != "default"
            and "client_cert" not in stated
            and self._configs["default"].client_cert == "required"
        )
        hole = f"listener {name!r} has `client_cert: required`, but would ask for no certificate"
        if config.type == ListenerType.EXTERNAL:
            if not is_inherited:
                yield f"{hole}: remove client_cert, and verify certificates in your own server"
        elif tls is None and not (is_inherited and stated.get("ssl") is False):
            yield (
                f"{hole}, because it has no TLS: give it `ssl: true`, or move client_cert to each "
                "listener that needs it, including those that inherit it from 'default'"
            )

    def _failing_handshakes(
        self, name: str, listener: ListenerProtection, tls: Tls
    ) -> Iterator[str]:
        """Describe the TLS options of amqtt with which no client could complete a handshake."""
        config, options = self._configs[name], listener.options
        has_ca = config.capath or tls.context.cert_store_stats()["x509"]
        if config.client_cert == "required" and not has_ca:
            yield (
                f"listener {name!r} has `client_cert: required`, but no CA that could verify a "
                "certificate, so nobody could connect: give the listener a cafile"
            )
        if config.max_tls_version == "TLSv1_2" and options.min_tls_version == "1.3":
            yield (
                f"listener {name!r} has `max_tls_version: TLSv1_2` and `min_tls_version: 1.3`, so "
                "nobody could connect: remove one of the two options"
            )
        if config.crl_check != "none" and tls.asks_for_certificate and not options.crl_file:
            yield (
                f"listener {name!r} has a crl_check, which refuses every certificate without a "
                f"current CRL: name the CRLs in `crl_file` under access.listeners.{name}, or "
                "remove crl_check if you have revoked no certificate"
            )

    def _certificates(self, name: str, tls: Tls | None) -> Iterator[str]:
        """Listeners that inherit a path from ``default`` share the object with ``default``."""
        config, default = vars(self._configs[name]), vars(self._configs["default"])
        if tls is None:
            if config["certfile"] and not any(
                other.ssl and other.certfile is config["certfile"]
                for other in self._configs.values()
            ):
                cure = "`ssl: false` if you intend that" if self._stated else "remove the files"
                yield (
                    f"listener {name!r} has a certfile and a keyfile, but would serve plain text: "
                    f"give the listener `ssl: true`, or {cure}"
                )
        elif tls.asks_for_certificate:
            given = [option for option in CA_OPTIONS if config[option]]
            stated = self._stated.get(name, ())
            inherited = [one for one in given if config[one] is default[one] and one not in stated]
            if 0 < len(inherited) < len(given):
                # amqtt's own Broker takes null for a missing option
                null = f", or `{inherited[0]}: null`" if self._stated else ""
                yield (
                    f"listener {name!r} has a CA of its own, but would also trust the "
                    f"{inherited[0]} of 'default': give the listener its own {inherited[0]}{null}"
                )
        elif crl_file := self._served[name].options.crl_file:
            yield (
                f"the CRL {crl_file} would revoke nothing, because listener {name!r} asks for no "
                f"client certificate: add `require_certificate: true` under access.listeners.{name}"
            )

    # --------------------------------------------------------------------------------- plugins

    def _open_defaults(self, plugin: Any, section: Mapping[str, Any]) -> Iterator[str]:
        """Describe what one of amqtt's plugins would allow, because an option is missing."""
        name, options = type(plugin).__name__, plugin.context.config
        if is_http_plugin(plugin) and "request_method" not in section:
            # amqtt's own Broker does not convert text to an enum
            post, get = ("post", "get") if self._stated else ("RequestMethod.POST", "GET")
            if options.request_method == "get":
                yield (
                    f"{name} would send GET, so that logs may record passwords and a cache may "
                    f"repeat a consent: give the plugin `request_method: {post}`, or `{get}` if "
                    "you intend that"
                )
        elif _is_jwt_plugin(plugin) and not getattr(options, "secret_key", True):
            yield f"{name} has an empty secret_key, so anybody could sign a token: set the key"
        elif type(plugin) is FileAuthPlugin and not plugin._get_config_option("password-file"):
            # a program that creates amqtt's Broker may give the plugin its users instead of a file
            if self._stated or "password_file" in section:
                yield f"the password_file of {name} is empty: name a file, or remove the plugin"
        elif _function(plugin, "topic_filtering") is TopicAccessControlListPlugin.topic_filtering:
            publishers = plugin._get_config_option("publish-acl", None) or {}
            if not (publishers or all(one.options.acl_file for one in self._served.values())):
                yield (
                    f"the publish_acl of {name} is missing or empty, so every client could publish "
                    "to every topic: list the topics of each user, as in "
                    '`publish_acl: {sensor: ["sensors/#"]}`, or keep publishing open with an '
                    "`acl_file` under access that has the lines `pattern #` and "
                    "`pattern read $SYS/#`"
                )
            if {*publishers, *(plugin._get_config_option("acl", None) or ())} - {"anonymous"}:
                # unlike an ACL file, the plugin sees a name that only a ban list has checked
                trusts_names = not self._has_login and self._protection.host is None
                yield from _claimed_names(name, self._served, trusts_names=trusts_names)

    # -------------------------------------------------------------------------------- warnings

    def lockouts(self) -> Iterator[str]:
        """Describe the mistakes that refuse every client of a listener or of a plugin."""
        for plugin in filter(_is_jwt_plugin, self._plugins):
            if (algorithm := getattr(plugin.config, "algorithm", "HS256")) != "HS256":
                yield (
                    f"amqtt's {type(plugin).__name__} ignores `algorithm: {algorithm}` and refuses "
                    "every such token, because it verifies HS256 only; for public keys use `jwt` "
                    "under `access` (see `amqtt-durable docs logins`)"
                )
        for name in self._served:
            if self._configs[name].bind and self._protection.admits_nobody(name):
                yield (
                    f"nobody can log in on listener {name!r}: it needs a password_file, jwt, "
                    "user_from, allow_anonymous or an authentication plugin"
                )

    def warnings(self, plugins: Plugins) -> Iterator[str]:
        """Describe the options that may be intended, but have an effect that is easy to miss."""
        protection = self._protection
        expects_names = protection.needs_name or plugins.filter_topics
        ignores_names = protection.guards_names and protection.has_unlisted_users
        for name, listener in self._served.items():
            has_guests = listener.unverified is Unverified.ADMIT_ANONYMOUSLY
            if has_guests and not listener.has_login and expects_names and ignores_names:
                yield (
                    f"listener {name!r} ignores user names, because any name could belong to "
                    "a verified user of another listener: its clients have only anonymous rights "
                    "until you give the listener a password_file"
                )
            if protection.function is not None:
                yield from self._function_warnings(name, listener)
            yield from doubtful_patterns(listener.options.client_ids)

    def _function_warnings(self, name: str, listener: ListenerProtection) -> Iterator[str]:
        """Describe the logins of a listener that the login function does not decide alone."""
        bypasses = {
            "a certificate (user_from)": listener.options.user_from,
            "a token (jwt)": listener.options.jwt,
            "no user name (allow_anonymous)": listener.options.admits_anonymous,
            "a plugin's authentication method": self._protection.methods,
            "the approval of Broker._authenticate()": self._protection.host,
        }
        if used := [credential for credential, is_used in bypasses.items() if is_used]:
            yield (
                f"listener {name!r} does not ask the login function about clients with "
                f"{' or '.join(used)}"
            )
        if any(isinstance(check.plugin, Users) for check in listener.checks):
            yield (
                f"listener {name!r} accepts a password only if both the password file and the "
                "login function accept the password"
            )


def _lacks_protection(listener: ListenerProtection, other: ListenerProtection) -> bool:
    """Whether a listener lacks the login, the client certificate or the ACL of another one."""
    options = other.options
    return bool(
        (listener.is_open and not other.is_open)
        # with user_from, the certificate is a login, and the listener has another login instead
        or (options.require_certificate and not options.user_from)
        or (options.acl_file and not listener.options.acl_file)
    )


def _has_guests(listener: ListenerProtection) -> bool:
    """Whether a client may get in without a verified user name."""
    options = listener.options
    if options.user_from or options.admits_anonymous is False:
        return False
    is_closed = listener.unverified is Unverified.REFUSE
    return not is_closed or any(check.role is AuthRole.CLIENT_ID for check in listener.checks)


def _claimed_names(
    acl: str, served: Mapping[str, ListenerProtection], *, trusts_names: bool
) -> Iterator[str]:
    """Describe how a client could get the rights of a user in an ACL without being that user."""
    for name, listener in served.items():
        if trusts_names and listener.is_open and not listener.options.allow_anonymous:
            yield (
                f"{acl} has rules for users, but the clients of listener {name!r} could claim "
                f"any name: {_login(name)}"
            )
        yield from _undeclared(AuthRole.LOGIN, name, listener)


def _login(listener: str) -> str:
    """Name one listener, since ``allow_anonymous`` directly under ``access`` opens the others."""
    return (
        f"under access.listeners.{listener}, add a password_file, jwt, or user_from with "
        "require_certificate, or `allow_anonymous: true` if you intend that"
    )


def _undeclared(role: AuthRole, name: str, listener: ListenerProtection) -> Iterator[str]:
    """Ask for the declaration of each plugin of a listener that is assumed to have a role."""
    for check in listener.checks:
        if check.is_assumed and check.role is role:
            yield (
                f"{type(check.plugin).__name__} may be a login or a ban list, so its True could "
                f"let anybody in on listener {name!r}: give the class `verifies_user_name = True` "
                "if its True should admit a client under its name, or else `verifies_user_name = "
                "False`, let it block clients by returning False, and see that the listener has a "
                "login"
            )


def _unused_checks(plugin: object) -> Iterator[str]:
    """Describe the access checks of a plugin that would never be called."""
    name = type(plugin).__name__
    for method, base in _CHECKS.items():
        has_acl = base is BaseTopicPlugin and declared(plugin, "acl_for")
        if not isinstance(plugin, base):
            if _takes_session(declared(plugin, method)):
                yield f"{name}.{method}() is never called: inherit from {base.__name__}"
        elif _module_of(plugin, method) == BASE_PLUGIN and not has_acl:
            yield (
                f"{name} does not define {method}(), so it would allow everything: correct the "
                f"method's name, or inherit from BasePlugin instead of {base.__name__} if the "
                "plugin has no such check"
            )


def _takes_session(method: Any) -> bool:
    """Whether amqtt could call a method. Another one may log its plugin in at some service."""
    try:
        signature_of(method, follow_wrapped=True).bind_partial(session=None)
    except TypeError, ValueError:
        return False
    return True


def _function(plugin: object, method: str) -> object:
    return getattr(declared(plugin, method), "__func__", None)


def _module_of(plugin: object, method: str) -> str:
    return getattr(declared(plugin, method), "__module__", "")


def _is_jwt_plugin(plugin: object) -> bool:
    return any(_module_of(plugin, method) == JWT_PLUGIN for method in _CHECKS)
