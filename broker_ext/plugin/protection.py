"""Derives what protects each listener from the access options and the loaded plugins.

``Logins`` applies the result to each client, and ``plugin.refusals`` judges it before a start.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from broker_ext.config.access import ListenerAccess
from broker_ext.plugin.access_server import HttpLogins
from broker_ext.plugin.authenticators import (
    AuthCheck,
    Authenticator,
    AuthRole,
    classify,
    is_certificate_plugin,
)
from broker_ext.plugin.login_function import ProgramLogin
from broker_ext.plugin.passwords import Users
from broker_ext.plugin.requires import check
from broker_ext.plugin.views import SessionView

NAME_IS_NOT_ENOUGH: Final = (
    "AnonymousAuthPlugin admits nobody on this listener, so another authentication plugin must "
    "return True, not None, for its users"
)

type HostLogin = Callable[[SessionView, Callable[[], Awaitable[bool]]], Awaitable[bool]]
"""Calls the host program's ``_authenticate``. The second argument answers its ``super()`` call."""


class Unverified(Enum):
    """What a listener does with a client that nothing has verified and nothing has refused."""

    REFUSE = "refuse"
    ADMIT_ANONYMOUSLY = "admit anonymously"
    TRUST_NAME = "trust name"
    """The claimed name is the user, unless the name could belong to a verified user."""


@dataclass(frozen=True, slots=True)
class ListenerProtection:
    """Who gets in on one listener, and as which user.

    options: the listener's access options.
    checks: the listener's password files and authentication plugins, except AnonymousAuthPlugin.
    has_login: the listener has some way to verify a user. A ban list is none.
    unverified: what happens to a client that nothing has verified or refused.
    is_open: a client gets in without credentials, unless a plugin refuses that client.
    binds_client_ids: ``client_ids`` or a certificate decides which ids a client may use.
    may_lack_approval: the listener's plugins may be written to refuse only. In amqtt,
        AnonymousAuthPlugin admits every named client that such plugins do not refuse.
    """

    options: ListenerAccess
    checks: Sequence[AuthCheck]
    has_login: bool
    unverified: Unverified
    is_open: bool
    binds_client_ids: bool
    may_lack_approval: bool


class Protection:
    """The protection of one broker. Raises IncompatibleAmqttError.

    options: the access options of each listener, by listener name.
    authenticators: the authentication plugins and password files, in the order they are asked.
    methods: the plugins that provide an enhanced authentication, by Authentication Method.
    host: the host program's override of ``Broker._authenticate``, if there is an override.
    has_anonymous_section: amqtt's old ``auth`` section allows anonymous clients.

    checks: the authenticators with their roles, in the same order.
    listeners: the protection of each listener, by listener name.
    function: the program's login function, if there is one.
    needs_name: AnonymousAuthPlugin has ``allow_anonymous: false``.
    verifies_users: some listener has a login or a ban list, so ACL files trust no claimed name.
    has_unlisted_users: some listener may verify users that no password file lists.
    guards_names: an unverified client cannot claim a name that could be a verified user's.
    """

    def __init__(
        self,
        options: Mapping[str, ListenerAccess],
        authenticators: Sequence[Authenticator],
        methods: Mapping[str, Any],
        host: HostLogin | None,
        *,
        has_anonymous_section: bool,
    ) -> None:
        has_login_option = any(one.verifies_users for one in options.values())
        self.checks = classify(authenticators, methods.values(), has_login_option=has_login_option)
        self.methods = methods
        self.host = host
        self.function = next((one for one in authenticators if isinstance(one, ProgramLogin)), None)
        anonymous_plugins: list[Any] = [
            one.plugin for one in self.checks if one.role is AuthRole.GUESTS
        ]
        for plugin in anonymous_plugins:
            check("AnonymousAuthPlugin", plugin)
        self.needs_name = not all(plugin._allow_anonymous for plugin in anonymous_plugins)
        checks = [one for one in self.checks if one.role is not AuthRole.GUESTS]
        self.verifies_users = has_login_option or bool(methods or checks)
        self.has_unlisted_users = (
            bool(methods)
            or any(one.jwt or one.user_from for one in options.values())
            or any(host is not None or not _is_file(one) for one in checks)
        )
        # A name can get past a login that has no opinion on it. But a plugin without a declaration
        # may be just a ban list, combined with topic plugins that need the name of every client.
        self.guards_names = bool(has_login_option or methods or self.function) or any(
            one.role is AuthRole.LOGIN and not (one.decides_every_name or one.is_assumed)
            for one in checks
        )
        # The old section is often left over, so it never offers a way around a real login.
        self._amqtt_admits_guests = bool(anonymous_plugins) or (
            has_anonymous_section and not self.verifies_users
        )
        self.listeners = {
            name: self._derive(given, [one for one in checks if _applies(one, name)])
            for name, given in options.items()
        }

    @property
    def trusts_names(self) -> bool:
        """Whether ACL files apply to the names that clients claim, since none can be verified."""
        return not self.verifies_users and self.host is None

    def _derive(self, options: ListenerAccess, checks: Sequence[AuthCheck]) -> ListenerProtection:
        has_login_option = options.verifies_users or bool(self.methods)
        unverified = self._rule_for_unverified(options, has_check=has_login_option or bool(checks))
        is_closed = unverified is Unverified.REFUSE
        has_only_plugins = bool(checks) and not any(map(_is_file, checks))
        return ListenerProtection(
            options,
            checks,
            has_login=has_login_option or not all(one.only_blocks for one in checks),
            unverified=unverified,
            is_open=not (is_closed or options.user_from) and self.host is None,
            binds_client_ids=bool(options.client_ids)
            or (not options.user_from and any(is_certificate_plugin(one.plugin) for one in checks)),
            may_lack_approval=(
                self.needs_name and has_only_plugins and is_closed and self.function is None
            ),
        )

    def _rule_for_unverified(self, options: ListenerAccess, *, has_check: bool) -> Unverified:
        is_admitted = options.admits_anonymous
        if is_admitted is None and self.function is None:
            # A leftover ``allow_anonymous: false`` of the plugin is no way around a login either.
            is_admitted = not has_check if self.needs_name else self._amqtt_admits_guests
        if not is_admitted:
            return Unverified.REFUSE
        if self.verifies_users and options.admits_anonymous:
            return Unverified.ADMIT_ANONYMOUSLY  # open to guests, whatever plugin is left over
        if self.needs_name and not (self.has_unlisted_users or has_check):
            return Unverified.TRUST_NAME
        return Unverified.ADMIT_ANONYMOUSLY

    def admits_nobody(self, name: str) -> bool:
        """Whether no client can log in on a listener."""
        return self.host is None and not any(self._admitted(self.listeners[name]))

    def describe(self, name: str) -> str:
        """Say in one line who can connect to a listener."""
        listener = self.listeners[name]
        options = listener.options
        who = "; ".join(self._admitted(listener)) or "nobody"
        if self.host is not None:
            if options.verifies_users:
                who += "; the program's _authenticate() must also accept the client"
            else:
                who = "clients that the program's _authenticate() accepts"
        elif listener.may_lack_approval and not options.user_from:
            who += f"; {NAME_IS_NOT_ENOUGH}"
        if options.require_certificate and not options.user_from:
            who += "; every client also needs a certificate"
        if options.client_ids:
            who += "; client ids must match client_ids"
        if not options.acl_file and any(one.options.acl_file for one in self.listeners.values()):
            who += "; no acl_file applies here"
        return f"listener {name!r} admits {who}"

    def _admitted(self, listener: ListenerProtection) -> Iterator[str]:
        """Name each group of clients that the configuration admits on a listener."""
        options = listener.options
        checks = [one for one in listener.checks if not one.only_blocks]
        if options.user_from:
            yield f"users with a client certificate (named by its {options.user_from})"
            return
        if options.jwt is not None:
            yield f"users with a token from {options.jwt.issuer}"
        if checks and all(one.role is AuthRole.CLIENT_ID for one in checks):
            yield "clients with a certificate for their client id, which replaces their user name"
        elif checks:
            yield f"users accepted by {' and '.join(_name_of(one.plugin) for one in checks)}"
        for method in self.methods:
            yield f"users of the authentication method {method}"
        if listener.unverified is Unverified.TRUST_NAME and self.verifies_users:
            yield "anyone, without a password, as any user that no password file lists"
        elif listener.unverified is Unverified.TRUST_NAME:
            yield "anyone, as any user, without a password"
        elif listener.unverified is Unverified.ADMIT_ANONYMOUSLY:
            has_plugin = not all(map(_is_file, listener.checks))
            if has_plugin and not options.admits_anonymous:
                yield "anyone whom no plugin refuses, as an anonymous client"
            else:
                yield "anyone, as an anonymous client"


def _is_file(one: AuthCheck) -> bool:
    return isinstance(one.plugin, Users)


def _applies(one: AuthCheck, listener: str) -> bool:
    return not isinstance(one.plugin, Users) or listener in one.plugin.listeners


def _name_of(verifier: Authenticator) -> str:
    if isinstance(verifier, ProgramLogin):
        return "the login function"
    if isinstance(verifier, Users):
        return f"the password file {verifier.file.path}"
    return "the HTTP plugin" if isinstance(verifier, HttpLogins) else type(verifier).__name__
