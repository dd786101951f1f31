"""The password files, keys for tokens, ACLs and certificates of one broker, and their reload.

They are loaded before the store is opened: a bad file stops the start, and a standby of a cluster
can reload them as the owner does.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from amqtt.plugins.authentication import AnonymousAuthPlugin

from broker_ext.access.acl import AclFile, Permissions
from broker_ext.access.hashes import Hashes
from broker_ext.access.passwords import PasswordFile
from broker_ext.access.tls import Tls
from broker_ext.config.access import AccessSettings, JwtOptions
from broker_ext.plugin.access_server import AccessServer, is_http_plugin
from broker_ext.plugin.amqtt_plugins import Plugins
from broker_ext.plugin.certificates import certificate_reader, check_options, load_tls
from broker_ext.plugin.file_plugins import AclFilePlugin, PasswordFilePlugin, permissions_of
from broker_ext.plugin.passwords import Users, file_of
from broker_ext.plugin.views import SessionView
from storage.system.clock import SystemClock

if TYPE_CHECKING:
    from broker_ext.access.signing_keys import SigningKeys
    from broker_ext.access.tokens import Tokens

log = logging.getLogger("amqtt_durable.access")

_AMQTT_JWT: Final = "amqtt.contrib.jwt"


class AccessControl:
    """Reads all files, and registers them with ``plugins``. Raises SeamError, ValueError.

    options: the access options of each listener, by its name.
    tls: the certificates of each listener that has TLS, by its name.
    """

    def __init__(self, amqtt_broker: Any, settings: AccessSettings, plugins: Plugins) -> None:
        self._listeners = amqtt_broker.listeners_config
        self._create_context = amqtt_broker._create_ssl_context
        self.options = {name: settings.of(name) for name in self._listeners}
        self._check_listeners(settings)
        self._certificate_reader = certificate_reader(plugins.all)
        self.tls = {name: self._tls(name) for name, one in self._listeners.items() if one.ssl}
        self._plugins_verify = any(
            type(plugin) is not AnonymousAuthPlugin for plugin in plugins.authenticators
        ) or any(hasattr(plugin, "authentication_method") for plugin in plugins.all)
        self._plugins_admit = self._plugins_verify or bool(plugins.authenticators)
        for index, plugin in enumerate(plugins.authenticators):
            if is_http_plugin(plugin):
                plugins.authenticators[index] = AccessServer(plugin)
        self._users = list(self._load_users(plugins))
        plugins.password_files.extend(self._users)
        self._plugins = plugins
        self.signing_keys: list[SigningKeys] = []
        plugins.tokens = dict(self._load_tokens())
        self._acls = list(self._load_acls(plugins))
        if not self._plugins_verify and not any(o.verifies_users for o in self.options.values()):
            for acl in self._acls:
                acl.trust_names()

    def _check_listeners(self, settings: AccessSettings) -> None:
        for name, options in settings.listeners.items():
            if name not in self._listeners:
                known = ", ".join(self._listeners)
                raise ValueError(f"access.listeners has {name!r}, but the listeners are {known}")
            try:
                check_options(self._listeners[name], options)
            except ValueError as error:
                raise ValueError(f"access.listeners.{name}: {error}") from None

    def _tls(self, name: str) -> Tls:
        return load_tls(
            self._create_context,
            self._listeners[name],
            self.options[name],
            self._certificate_reader,
        )

    def _load_users(self, plugins: Plugins) -> Iterator[Users]:
        for index, plugin in enumerate(plugins.authenticators):
            if isinstance(plugin, PasswordFilePlugin):
                yield Users(plugin.file, self._listeners)
            elif (file := file_of(plugin)) is not None:
                users = plugins.authenticators[index] = Users(file, self._listeners)
                yield users
        for path, listeners in self._files("password_file").items():
            users = Users(PasswordFile(path, Hashes()), listeners)
            plugins.authenticators.append(users)
            yield users

    def _load_tokens(self) -> Iterator[tuple[str, Tokens]]:
        issuers: dict[JwtOptions, Tokens] = {}
        for name, options in self.options.items():
            if options.jwt is None:
                continue
            if options.jwt not in issuers:
                from broker_ext.access.tokens import Tokens  # noqa: PLC0415 - it slows a start

                issuers[options.jwt] = Tokens(options.jwt, SystemClock())
                self.signing_keys.append(issuers[options.jwt].keys)
            yield name, issuers[options.jwt]

    def _load_acls(self, plugins: Plugins) -> Iterator[AclFile]:
        yield from (plugin.file for plugin in plugins.all if isinstance(plugin, AclFilePlugin))
        for path, listeners in self._files("acl_file").items():
            file = AclFile(path)
            plugins.add_acl(partial(_permissions, file, listeners))
            yield file

    def _files(self, option: str) -> dict[Path, set[str]]:
        """Return each file that an option names, and the listeners that use it."""
        files: dict[Path, set[str]] = {}
        for name, options in self.options.items():
            if path := getattr(options, option):
                files.setdefault(Path(path), set()).add(name)
        return files

    @property
    def password_files(self) -> list[PasswordFile]:
        return [users.file for users in self._users]

    def start(self, on_withdrawn: Callable[[], None]) -> None:
        """Begin to keep the keys for tokens up to date.

        on_withdrawn: is called when a key is gone, so that ``keeps`` has other answers.
        """
        for keys in self.signing_keys:
            keys.start(on_withdrawn)

    def mistakes(self) -> Iterator[str]:
        """Describe what does not stop the start, but locks clients out."""
        for users in self._users:
            yield from users.file.problems[:1]
        yield from filter(None, map(_ignored_algorithm, self._plugins.all))
        for name, options in self.options.items():
            needs_user = options.allow_anonymous is False
            plugins_admit = self._plugins_verify if needs_user else self._plugins_admit
            if self._listeners[name].bind and not (options.admits_clients or plugins_admit):
                yield (
                    f"nobody can log in on listener {name!r}: it needs a password_file, jwt, "
                    "user_from, allow_anonymous or an authentication plugin"
                )

    async def reload(self) -> list[str]:
        """Read all files again. Returns what is wrong with those that stay as they were."""
        failures = []
        for name in self.tls:
            try:
                self.tls[name] = self._tls(name)
            except ValueError as error:
                failures.append(f"listener {name!r} keeps its certificate: {error}")
            else:
                log.info("listener %r has read its certificate again", name)
        files: list[PasswordFile | AclFile] = [*self.password_files, *self._acls]
        for file in files:
            try:
                await file.reload()
            except ValueError as error:
                failures.append(str(error))
        for keys in self.signing_keys:
            try:
                keys.reload()
            except ValueError as error:
                failures.append(str(error))
        return failures

    def keeps(self, view: SessionView) -> bool:
        """Whether a client may stay: its user was not deleted, its certificate not revoked, and the
        key of its token not withdrawn."""
        if view.token and not self._plugins.tokens[view.listener].keys.has(view.token.key):
            return False
        tls = self.tls.get(view.listener)
        if tls is not None and view.ssl_object is not None and tls.revokes(view.ssl_object):
            return False
        return not any(users.has_deleted(view) for users in self._users)

    def close(self) -> None:
        """Let the threads of the password files end, and read no more keys."""
        for keys in self.signing_keys:
            keys.close()
        for users in self._users:
            users.file.close()


def _ignored_algorithm(plugin: Any) -> str:
    """Describe the mistake if one of amqtt's JWT plugins is to verify anything but HS256."""
    check = getattr(plugin, "authenticate", None) or getattr(plugin, "topic_filtering", None)
    if getattr(check, "__module__", "") != _AMQTT_JWT:
        return ""
    algorithm = getattr(plugin.config, "algorithm", "HS256")
    if algorithm == "HS256":
        return ""
    return (
        f"amqtt's {type(plugin).__name__} ignores `algorithm: {algorithm}` and refuses every such "
        "token, because it verifies HS256 only; for RS256, ES256 and EdDSA use `jwt` under "
        "`access` (see `amqtt-durable docs security`)"
    )


def _permissions(
    file: AclFile, listeners: Collection[str], view: SessionView
) -> Permissions | None:
    """A stored will does not name its listener, so every file has to permit it."""
    return permissions_of(file, view) if not view.listener or view.listener in listeners else None
