"""Password and ACL files as plugins of amqtt, for configurations that name them under ``plugins``.

These files apply to all listeners. If the broker also has DurableSessionPlugin, the files are
reloaded together with the files of the ``access`` options.
"""

from dataclasses import dataclass

from amqtt.contexts import Action, BaseContext
from amqtt.plugins.base import BaseAuthPlugin, BaseTopicPlugin
from amqtt.session import Session as AmqttSession

from broker_ext.access.acl import AclFile, Permissions
from broker_ext.access.hashes import Hashes
from broker_ext.access.passwords import PasswordFile
from broker_ext.config.text_files import existing_file
from broker_ext.plugin.passwords import verify_session
from broker_ext.plugin.views import SessionView


class PasswordFilePlugin(BaseAuthPlugin):
    """Admits the users of a password file, and nobody else."""

    @dataclass
    class Config:
        """The plugin's options."""

        password_file: str

    def __init__(self, context: BaseContext) -> None:
        super().__init__(context)
        file = existing_file("password_file", self._get_config_option("password_file"))
        self.file = PasswordFile(file, Hashes())

    async def authenticate(self, *, session: AmqttSession) -> bool:
        return await verify_session(self.file, session)

    async def close(self) -> None:
        self.file.close()


class AclFilePlugin(BaseTopicPlugin):
    """Applies an ACL file."""

    @dataclass
    class Config:
        """The plugin's options."""

        acl_file: str

    def __init__(self, context: BaseContext) -> None:
        super().__init__(context)
        self.file = AclFile(existing_file("acl_file", self._get_config_option("acl_file")))

    def acl_for(self, view: SessionView) -> Permissions:
        """Return the permissions of a client. Our broker asks this, not ``topic_filtering``."""
        return permissions_of(self.file, view)

    async def topic_filtering(
        self,
        *,
        session: AmqttSession | None = None,
        topic: str | None = None,
        action: Action | None = None,
    ) -> bool:
        if session is None or topic is None:
            return False
        may = self.file.acl.of((session.username or "").encode(), str(session.client_id).encode())
        if action is Action.PUBLISH:
            return may.may_publish(topic.encode())
        return action is Action.SUBSCRIBE or may.may_receive(topic.encode())


def permissions_of(file: AclFile, view: SessionView) -> Permissions:
    """Return the permissions that an ACL file gives a client."""
    client_id = str(view.client_id).encode()
    if file.trusts_names:
        return file.acl.of((view.username or "").encode(), client_id)
    is_unverified = bool(view.claimed_name) and not view.has_certified_id
    permissions = file.acl.of(view.user, client_id, is_unverified=is_unverified)
    if view.has_certified_id and view.claimed_name not in ("", view.client_id):
        permissions.claimed = file.acl.of(view.claimed_name.encode(), client_id)
    return permissions
