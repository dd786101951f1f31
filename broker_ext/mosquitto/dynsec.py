"""Reads dynamic-security.json, the users, groups and roles of Mosquitto's dynamic security plugin.

The plugin asks the roles of a user, then those of the user's groups, and the first rule that
matches decides. Groups, roles and rules are each in the order of their priority. This module
flattens all that into one list of rules for each user.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct, field

from broker_ext.access.hashes import Hashes
from broker_ext.config.text_files import BLANKS, read_text
from broker_ext.wire import valid_filter

SEND: Final = "publishClientSend"
RECEIVE: Final = "publishClientReceive"
SUBSCRIBE_LITERAL: Final = "subscribeLiteral"
SUBSCRIBE_PATTERN: Final = "subscribePattern"

_KINDS: Final = {
    kind.lower(): kind for kind in (SEND, RECEIVE, SUBSCRIBE_LITERAL, SUBSCRIBE_PATTERN)
}
"""The kinds of rules that decide on messages. The plugin ignores the case of their names."""


class _AclJson(Struct):
    acltype: str
    topic: str
    allow: bool = False
    priority: int = 0


class _RoleJson(Struct):
    rolename: str
    acls: list[_AclJson] = []
    allowwildcardsubs: bool = True


class _RoleReferenceJson(Struct):
    rolename: str
    priority: int = -1


class _MemberJson(Struct):
    username: str
    priority: int = -1


class _GroupJson(Struct):
    groupname: str
    roles: list[_RoleReferenceJson] = []
    clients: list[_MemberJson] = []


class _ClientJson(Struct):
    username: str
    clientid: str = ""
    disabled: bool = False
    encoded_password: str = ""
    password: str = ""
    salt: str = ""
    iterations: int = 0
    roles: list[_RoleReferenceJson] = []


class DefaultAccess(Struct):
    """What the plugin answers if no rule matches.

    send: whether a client may publish.
    receive: whether a client may get a message.
    subscribe: whether a client may subscribe.
    """

    send: bool = field(name=SEND, default=False)
    receive: bool = field(name=RECEIVE, default=False)
    subscribe: bool = False


class _DynsecJson(Struct):
    clients: list[_ClientJson] = []
    groups: list[_GroupJson] = []
    roles: list[_RoleJson] = []
    defaults: DefaultAccess = field(name="defaultACLAccess", default_factory=DefaultAccess)
    anonymous_group: str = field(name="anonymousGroup", default="")


class RoleRule(NamedTuple):
    """One rule of a role.

    role: the name of the role.
    kind: SEND, RECEIVE, SUBSCRIBE_LITERAL or SUBSCRIBE_PATTERN.
    topic: the topic filter, which may have %u and %c.
    allows: whether the rule allows or denies.
    """

    role: str
    kind: str
    topic: str
    allows: bool


class DynsecUser(NamedTuple):
    """A user, or all anonymous clients.

    name: the user name, or "" for anonymous clients.
    hash: the password hash, or "" if the user is disabled or has no password.
    client_id: the only client id that the user may have, or "" to allow any id.
    rules: the rules of all roles of the user, in the order in which the plugin tries them.
    role_without_wildcards: a role that forbids the user wildcard subscriptions, or "" if no role
        does.
    """

    name: str
    hash: str
    client_id: str
    rules: tuple[RoleRule, ...]
    role_without_wildcards: str


class Dynsec(NamedTuple):
    """The content of one file.

    users: the named users.
    anonymous: the rules for clients without a user name.
    defaults: the answers if no rule matches.
    """

    users: list[DynsecUser]
    anonymous: DynsecUser
    defaults: DefaultAccess

    def password_file(self) -> str:
        """Return a password file with all users who can log in."""
        return "".join(f"{user.name}:{user.hash}\n" for user in self.users if user.hash)


def read_dynsec(file: Path) -> Dynsec:
    """Read a file. Raises ValueError, which names the file and never quotes a hash."""
    text = read_text(file)
    try:
        return _flatten(msgspec.json.decode(text, type=_DynsecJson))
    except (msgspec.DecodeError, ValueError) as error:
        raise ValueError(f"{file}: {error}") from None


def _flatten(content: _DynsecJson) -> Dynsec:
    # of two entries with one name, the plugin takes the first
    roles = {role.rolename: role for role in reversed(content.roles)}
    groups = {group.groupname: group for group in reversed(content.groups)}
    clients = {client.username: client for client in reversed(content.clients)}
    memberships: dict[str, list[tuple[int, str]]] = {}
    for group in groups.values():
        for member in group.clients:
            memberships.setdefault(member.username, []).append((-member.priority, group.groupname))

    def user(client: _ClientJson, group_names: Iterable[str]) -> DynsecUser:
        lists = [client.roles, *(groups[name].roles for name in group_names if name in groups)]
        in_order = [
            roles[reference.rolename]
            for references in lists
            for reference in sorted(references, key=lambda one: (-one.priority, one.rolename))
            if reference.rolename in roles
        ]
        rules = tuple(rule for role in in_order for rule in _rules(role))
        strict = next((role.rolename for role in in_order if not role.allowwildcardsubs), "")
        return DynsecUser(client.username, _hash(client), client.clientid, rules, strict)

    users = []
    for name, client in sorted(clients.items()):
        if not _fits_a_line(name) or ":" in name or name.startswith("#"):
            raise ValueError(f"a password file cannot have the user name {name!r}")
        users.append(user(client, (group for _, group in sorted(memberships.get(name, ())))))
    return Dynsec(users, user(_ClientJson(""), [content.anonymous_group]), content.defaults)


def _rules(role: _RoleJson) -> Iterator[RoleRule]:
    """Yield the rules of a role in order. Literal subscriptions are tried before patterns."""
    for kind in _KINDS.values():
        of_kind = [acl for acl in role.acls if _KINDS.get(acl.acltype.lower()) == kind]
        first_of_topic = {acl.topic: acl for acl in reversed(of_kind)}
        for acl in sorted(of_kind, key=lambda acl: -acl.priority):
            if not (_fits_a_line(acl.topic) and valid_filter(acl.topic.encode())):
                raise ValueError(f"role {role.rolename!r}: an ACL file cannot have {acl.topic!r}")
            if first_of_topic[acl.topic] is acl:
                yield RoleRule(role.rolename, kind, acl.topic, acl.allow)


def _hash(client: _ClientJson) -> str:
    stored = client.encoded_password
    if not stored and client.password:
        stored = f"$7${client.iterations}${client.salt}${client.password}"
    if client.disabled:
        return ""
    if stored and not Hashes().knows(stored):
        raise ValueError(f"the password hash of user {client.username!r} has an unknown format")
    return stored


def _fits_a_line(text: str) -> bool:
    """Whether a name is read back unchanged from a password or ACL file."""
    return bool(text) and text == text.strip(BLANKS) and not {*text} & {*"\r\n\0"}
