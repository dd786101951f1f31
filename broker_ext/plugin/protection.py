"""Derives what protects each listener from the access options and the loaded plugins.

``Logins`` applies the result to each client, and ``plugin.refusals`` judges it before a start.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, TypeAlias

from amqtt.plugins.authentication import FileAuthPlugin

from broker_ext.config.access import ListenerAccess
from broker_ext.plugin.access_server import HttpLogins
from broker_ext.plugin.authenticators import (
    JWT_PLUGIN,
    Authenticator,
    decides_as,
    is_anonymous_plugin,
    is_certificate_plugin,
    only_blocks,
    verifies_only_client_id,
)
from broker_ext.plugin.login_function import ProgramLogin
from broker_ext.plugin.passwords import Users
from broker_ext.plugin.requires import check
from broker_ext.plugin.views import SessionView

NAME_IS_NOT_ENOUGH: Final = (
    "AnonymousAuthPlugin admits nobody on this listener, so another authentication plugin must "
    "return True, not None, for its users"
)

HostLogin: TypeAlias = Callable[[SessionView, Callable[[], Awaitable[bool]]], Awaitable[bool]]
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
    verifiers: the password files and authentication plugins that the listener asks.
    has_login: the listener has some way to verify a user.
    unverified: what happens to a client that nothing has verified or refused.
    is_open: a client gets in without credentials, unless a plugin refuses that client.
    binds_client_ids: ``client_ids`` or a certificate decides which ids a client may use.
    abstaining_logins: the verifiers that have no opinion on a client without credentials, although
        the listener must refuse that client.
    may_lack_approval: the listener's plugins may be written to refuse only. In amqtt,
        AnonymousAuthPlugin admits every named client that such plugins do not refuse.
    """

    options: ListenerAccess
    verifiers: Sequence[Authenticator]
    has_login: bool
    unverified: Unverified
    is_open: bool
    binds_client_ids: bool
    abstaining_logins: Sequence[Authenticator]
    may_lack_approval: bool


class Protection:
    """The protection of one broker. Raises IncompatibleAmqttError.

    options: the access options of each listener, by listener name.
    authenticators: the authentication plugins and password files, in the order they are asked.
    methods: the plugins that provide an enhanced authentication, by Authentication Method.
    host: the host program's override of ``Broker._authenticate``, if there is an override.
    has_anonymous_section: amqtt's old ``auth`` section allows anonymous clients.

    listeners: the protection of each listener, by listener name.
    function: the program's login function, if there is one.
    needs_name: AnonymousAuthPlugin has ``allow_anonymous: false``.
    verifies_users: some listener can verify a user name, so a claimed name may be an impostor's.
    has_several_logins: no plugin is the broker's only way to verify a user.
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
        self.authenticators = authenticators
        self.methods = methods
        self.host = host
        self.function = next((one for one in authenticators if isinstance(one, ProgramLogin)), None)
        anonymous_plugins: list[Any] = list(filter(is_anonymous_plugin, authenticators))
        for plugin in anonymous_plugins:
            check("AnonymousAuthPlugin", plugin)
        self.needs_name = not all(plugin._allow_anonymous for plugin in anonymous_plugins)
        verifiers = [one for one in authenticators if not is_anonymous_plugin(one)]
        has_login_option = any(one.verifies_users for one in options.values())
        self.verifies_users = has_login_option or bool(methods or verifiers)
        logins = [one for one in verifiers if not only_blocks(one)]
        self.has_several_logins = has_login_option + len(methods) + len(logins) > 1
        self.has_unlisted_users = (
            bool(methods)
            or any(one.jwt or one.user_from for one in options.values())
            or any(host is not None or not isinstance(one, Users) for one in verifiers)
        )
        # Only these logins reserve user names. Any other plugin that abstains may be just a ban
        # list, combined with topic plugins that need the name of every client.
        self.guards_names = bool(has_login_option or methods) or any(
            one is self.function or decides_as(one, JWT_PLUGIN) for one in verifiers
        )
        # The old section is often left over, so it never offers a way around a real login.
        self._amqtt_admits_guests = bool(anonymous_plugins) or (
            has_anonymous_section and not self.verifies_users
        )
        self.listeners = {
            name: self._derive(
                given,
                [one for one in verifiers if not isinstance(one, Users) or name in one.listeners],
            )
            for name, given in options.items()
        }

    @property
    def trusts_names(self) -> bool:
        """Whether ACL files apply to the names that clients claim, since none can be verified."""
        return not self.verifies_users and self.host is None

    def _derive(
        self, options: ListenerAccess, verifiers: Sequence[Authenticator]
    ) -> ListenerProtection:
        has_login = options.verifies_users or bool(self.methods or verifiers)
        unverified = self._rule_for_unverified(options, has_login=has_login)
        is_closed = unverified is Unverified.REFUSE
        has_only_plugins = bool(verifiers) and not any(isinstance(one, Users) for one in verifiers)
        return ListenerProtection(
            options,
            verifiers,
            has_login,
            unverified,
            is_open=not (is_closed or options.user_from) and self.host is None,
            binds_client_ids=bool(options.client_ids)
            or (not options.user_from and any(map(is_certificate_plugin, verifiers))),
            abstaining_logins=list(filter(_abstains, verifiers)) if is_closed else [],
            may_lack_approval=(
                self.needs_name and has_only_plugins and is_closed and self.function is None
            ),
        )

    def _rule_for_unverified(self, options: ListenerAccess, *, has_login: bool) -> Unverified:
        is_admitted = options.admits_anonymous
        if is_admitted is None and self.function is None:
            # A leftover ``allow_anonymous: false`` of the plugin is no way around a login either.
            is_admitted = not has_login if self.needs_name else self._amqtt_admits_guests
        if not is_admitted:
            return Unverified.REFUSE
        if self.verifies_users and options.admits_anonymous:
            return Unverified.ADMIT_ANONYMOUSLY  # open to guests, whatever plugin is left over
        if self.needs_name and not (self.has_unlisted_users or has_login):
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
        verifiers = [one for one in listener.verifiers if not only_blocks(one)]
        if options.user_from:
            yield f"users with a client certificate (named by its {options.user_from})"
            return
        if options.jwt is not None:
            yield f"users with a token from {options.jwt.issuer}"
        if verifiers and all(map(verifies_only_client_id, verifiers)):
            yield "clients with a certificate for their client id, which replaces their user name"
        elif verifiers:
            yield f"users accepted by {' and '.join(map(_name_of, verifiers))}"
        for method in self.methods:
            yield f"users of the authentication method {method}"
        if listener.unverified is Unverified.TRUST_NAME and self.verifies_users:
            yield "anyone, without a password, as any user that no password file lists"
        elif listener.unverified is Unverified.TRUST_NAME:
            yield "anyone, as any user, without a password"
        elif listener.unverified is Unverified.ADMIT_ANONYMOUSLY:
            has_plugin = not all(isinstance(verifier, Users) for verifier in listener.verifiers)
            if has_plugin and not options.admits_anonymous:
                yield "anyone whom no plugin refuses, as an anonymous client"
            else:
                yield "anyone, as an anonymous client"


def _abstains(verifier: Authenticator) -> bool:
    return isinstance(verifier, Users | FileAuthPlugin) or decides_as(verifier, JWT_PLUGIN)


def _name_of(verifier: Authenticator) -> str:
    if isinstance(verifier, ProgramLogin):
        return "the login function"
    if isinstance(verifier, Users):
        return f"the password file {verifier.file.path}"
    return "the HTTP plugin" if isinstance(verifier, HttpLogins) else type(verifier).__name__
