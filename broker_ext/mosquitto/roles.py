"""Turns the rules of Mosquitto's dynamic security plugin into an ACL file.

A user may write what the plugin lets the user send, and read what the plugin lets the user both
subscribe to and receive.

The two models differ. In the plugin, the first matching rule decides. In an ACL file, ``deny``
always wins, and covers both directions. So a denial is carried over only where both interpretations
agree. Where a restriction cannot be expressed, the file allows more, and the caller gets an
``AclLoss``.
"""

from collections.abc import Iterable, Iterator
from itertools import product
from typing import Final, NamedTuple

from broker_ext.access.acl import BRIDGE_STATE
from broker_ext.access.acl_doubts import confirmed
from broker_ext.mosquitto.dynsec import (
    RECEIVE,
    SEND,
    SUBSCRIBE_LITERAL,
    SUBSCRIBE_PATTERN,
    DefaultAccess,
    Dynsec,
    DynsecUser,
    RoleRule,
)
from storage.topics.filters import covers, intersection, is_wild, unshared

_CLIENT_ID: Final = "%c"


class AclLoss(NamedTuple):
    """A restriction that an ACL file cannot express.

    key: the key or the kind of rule in the JSON, which ``--drop`` takes.
    reason: the role or user that has the restriction, and why it is lost.
    """

    key: str
    reason: str


class _Direction(NamedTuple):
    """What a user may do in one direction.

    allowed: the topic filters that some rule allows.
    denials: the rules that take topics out of a later allowing rule.
    exceptions: each denial, with the filters that earlier rules allow.
    """

    allowed: list[str]
    denials: list[RoleRule]
    exceptions: dict[RoleRule, list[str]]


class _UserAcl(NamedTuple):
    """The lines of one user.

    allowed: the topic filters of ``read`` and of ``write``. They may have %c.
    denied: the topic filters of ``deny``.
    """

    allowed: dict[str, list[str]]
    denied: list[str]


def translate_roles(
    dynsec: Dynsec, *, admits_anonymous: bool, has_unknown_users: bool
) -> tuple[str, list[AclLoss]]:
    """Return the text of an ACL file, and the restrictions that the file lacks.

    dynsec: the users and their rules.
    admits_anonymous: whether clients without a user name can connect.
    has_unknown_users: whether users that ``dynsec`` lacks can connect, by a certificate.
    """
    losses: list[AclLoss] = []
    users = [dynsec.anonymous, *dynsec.users] if admits_anonymous else dynsec.users
    acls = {user.name: _acl_of(user, dynsec.defaults, losses) for user in users}
    if bound := [user.name for user in users if user.client_id and user.hash]:
        reason = f"{len(bound)} users, such as {bound[0]!r}, could connect with any client id"
        losses.append(AclLoss("clientid", reason))
    patterns = _unique(
        (access, topic)
        for acl in acls.values()
        for access, topics in acl.allowed.items()
        for topic in topics
        if _has_client_id(topic)
    )
    for access, topic in patterns:
        others = [name for name, acl in acls.items() if not _confine(acl, access, topic)]
        if others or has_unknown_users:
            who = f"user {others[0]!r}" if others else "any user with a certificate"
            losses.append(
                AclLoss(_CLIENT_ID, f"a pattern is for all: {who} could {access} {topic}")
            )
    return _text(acls, patterns), list(dict.fromkeys(losses))


def _text(acls: dict[str, _UserAcl], patterns: list[tuple[str, str]]) -> str:
    blocks = []
    for name, acl in acls.items():
        lines = [f"topic deny {topic}\n" for topic in _unique(acl.denied)]
        for topic in _unique(topic for topics in acl.allowed.values() for topic in topics):
            access = "".join(word for word, topics in acl.allowed.items() if topic in topics)
            if not _has_client_id(topic):
                lines.append(f"topic {access} {topic}\n")
        if lines:
            blocks.append((f"user {name}\n" if name else "") + "".join(lines))
    if patterns:
        blocks.append("".join(f"pattern {access} {topic}\n" for access, topic in patterns))
    return confirmed("\n".join(blocks)) or "pattern deny #\n"


# ---------------------------------------------------------------------------------------- one user


def _acl_of(user: DynsecUser, defaults: DefaultAccess, losses: list[AclLoss]) -> _UserAcl:
    rules = list(_for_user(user))
    everything = _everything(rules)
    send = _direction(rules, SEND, _writable(everything) if defaults.send else [])
    receive = _direction(rules, RECEIVE, everything if defaults.receive else [])
    subscribable = _subscribable(rules, everything if defaults.subscribe else [], receive, losses)
    readable = _unique(_readable(receive.allowed, subscribable, losses))
    if user.role_without_wildcards and readable:
        reason = f"role {user.role_without_wildcards!r}: its users could subscribe with wildcards"
        losses.append(AclLoss("allowwildcardsubs", reason))
    receive = receive._replace(
        allowed=readable,
        denials=[rule for rule in receive.denials if _overlaps(rule.topic, readable)],
    )
    denied = []
    for direction, opposite in ((send, receive), (receive, send)):
        for rule in direction.denials:
            if problem := _why_not_denied(rule, direction, opposite):
                losses.append(AclLoss(rule.kind, f"{_named(rule)}, but {problem}"))
            else:
                denied.append(rule.topic)
    return _UserAcl({"read": _widest(readable), "write": _widest(send.allowed)}, denied)


def _readable(
    receivable: list[str], subscribable: list[str], losses: list[AclLoss]
) -> Iterator[str]:
    for one, other in product(receivable, subscribable):
        if both := _intersection(one, other):
            yield both
        elif both := _intersection(_widened(one), _widened(other)):
            losses.append(AclLoss(_CLIENT_ID, f"{one} and {other} meet for one client id only"))
            yield both


def _for_user(user: DynsecUser) -> Iterator[RoleRule]:
    """Yield a user's rules with the names filled in. As in Mosquitto 2.1, a name is one level."""
    names = {"%u": user.name} | ({_CLIENT_ID: user.client_id} if user.client_id else {})
    for rule in user.rules:
        if rule.topic.startswith("$CONTROL"):
            continue
        levels = rule.topic.split("/")
        if rule.kind == SUBSCRIBE_LITERAL:
            if _CLIENT_ID not in levels:  # a literal "%c" matches no real subscription
                yield rule
        elif all(_fills_a_level(names[level]) for level in levels if level in names):
            yield rule._replace(topic="/".join(names.get(level, level) for level in levels))


def _fills_a_level(name: str) -> bool:
    return bool(name) and name != _CLIENT_ID and not {*name} & {*"/+#\r\n"}


def _everything(rules: Iterable[RoleRule]) -> list[str]:
    """Return filters for "allow by default". `#` alone would omit topics that begin with $."""
    roots = (rule.topic.partition("/")[0] for rule in rules if rule.topic.startswith("$"))
    return _unique(["#", "$SYS/#", *(f"{root}/#" for root in roots if root != "$share")])


def _writable(topics: Iterable[str]) -> list[str]:
    """Replace the filters under $SYS, where a client can publish only its state as a bridge."""
    return [*(topic for topic in topics if not topic.startswith("$SYS")), BRIDGE_STATE.decode()]


def _direction(rules: Iterable[RoleRule], kind: str, by_default: list[str]) -> _Direction:
    """Apply the rules of one kind in order.

    by_default: the filters that are allowed if no rule matches.
    """
    allowed: list[str] = []
    exceptions: dict[RoleRule, list[str]] = {}
    denials = []
    in_order = [rule for rule in rules if rule.kind == kind]
    for rule in in_order + [RoleRule("", kind, topic, allows=True) for topic in by_default]:
        if _is_covered(rule.topic, [*allowed, *(denial.topic for denial in exceptions)]):
            continue  # an earlier rule always decides
        if rule.allows:
            allowed.append(rule.topic)
            denials += [denial for denial in exceptions if _overlaps(denial.topic, [rule.topic])]
        else:
            exceptions[rule] = allowed.copy()
    return _Direction(allowed, _unique(denials), exceptions)


def _subscribable(
    rules: Iterable[RoleRule], by_default: list[str], receive: _Direction, losses: list[AclLoss]
) -> list[str]:
    """Return the filters that cover all subscriptions that a user is granted."""
    allowed: list[str] = []
    denials: list[RoleRule] = []
    in_order = [rule for rule in rules if rule.kind in (SUBSCRIBE_LITERAL, SUBSCRIBE_PATTERN)]
    in_order += [RoleRule("", SUBSCRIBE_PATTERN, topic, allows=True) for topic in by_default]
    for rule in in_order:
        if not rule.allows:
            denials.append(rule)
        elif not any(_refuses_all(denial, rule) for denial in denials):
            topic = _without_share(rule.topic)
            allowed.append(topic)
            losses.extend(
                AclLoss(denial.kind, f"{_named(denial)}, but an ACL file grants every SUBSCRIBE")
                for denial in denials
                if _restricts(denial, rule) and _delivers(denial.topic, topic, receive)
            )
    return allowed


def _refuses_all(denial: RoleRule, rule: RoleRule) -> bool:
    """Whether an earlier denial refuses every subscription that a rule allows."""
    if denial.kind == SUBSCRIBE_PATTERN:
        return _is_covered(rule.topic, [denial.topic])
    is_single = rule.kind == SUBSCRIBE_LITERAL or not is_wild(rule.topic.encode())
    return is_single and denial.topic == rule.topic


def _restricts(denial: RoleRule, rule: RoleRule) -> bool:
    """Whether an earlier denial refuses some of the subscriptions that a rule allows."""
    if rule.kind == SUBSCRIBE_LITERAL:
        return _has_client_id(denial.topic)
    return denial.kind == SUBSCRIBE_PATTERN or _is_covered(denial.topic, [_widened(rule.topic)])


def _delivers(denied: str, allowed: str, receive: _Direction) -> bool:
    """Whether messages could be received on topics that two filters of subscriptions share."""
    both = _intersection(_widened(_without_share(denied)), _widened(allowed))
    if not both or not _overlaps(both, receive.allowed):
        return False
    return not _is_covered(both, [rule.topic for rule in receive.denials])


def _without_share(topic: str) -> str:
    if topic.startswith("$share/") and topic.count("/") == 1:
        return "#" if topic.endswith("#") else topic
    return unshared(topic.encode()).decode()


def _why_not_denied(rule: RoleRule, direction: _Direction, opposite: _Direction) -> str:
    """Return why a ``deny`` line would deny more than the rule, or "" if they are equivalent."""
    if _has_client_id(rule.topic):
        return "only a pattern for all clients can have %c"
    for earlier in direction.exceptions[rule]:
        both = _intersection(rule.topic, _widened(earlier))
        if both and _overlaps(both, direction.allowed):
            return f"an earlier rule allows {earlier}, and in an ACL file `deny` wins"
    denied = [one.topic for one in opposite.denials]
    for topic in opposite.allowed:
        both = _intersection(rule.topic, _widened(topic))
        is_excepted = any(_overlaps(both, earlier) for earlier in opposite.exceptions.values())
        if both and (is_excepted or not _is_covered(both, denied)):
            return "the other direction is allowed, and in an ACL file `deny` covers both"
    return ""


def _confine(acl: _UserAcl, access: str, pattern: str) -> bool:
    """Keep a ``pattern`` line from giving a user more access. Return whether that is possible.

    Only a ``pattern`` line can contain %c, but such a line applies to all clients. So a user
    without the corresponding rule gets a ``deny`` line, unless the user has that access anyway.
    """
    reach = _widened(pattern)
    if _is_covered(pattern, [*acl.allowed[access], *acl.denied]):
        return True
    if any(_overlaps(reach, topics) for topics in acl.allowed.values()):
        return False
    acl.denied.append(reach)
    return True


def _named(rule: RoleRule) -> str:
    return f"role {rule.role!r} denies {rule.topic}"


# ----------------------------------------------------------------------------------- topic filters


def _has_client_id(topic: str) -> bool:
    return _CLIENT_ID in topic.split("/")


def _widened(topic: str) -> str:
    """Replace %c with +, to get the filter that a pattern covers across all client ids."""
    return "/".join("+" if level == _CLIENT_ID else level for level in topic.split("/"))


def _is_covered(topic: str, others: Iterable[str]) -> bool:
    return any(covers(other.encode(), topic.encode()) for other in others)


def _overlaps(topic: str, others: Iterable[str]) -> bool:
    return bool(topic) and any(_intersection(_widened(topic), _widened(one)) for one in others)


def _intersection(one: str, other: str) -> str:
    """Return ``intersection`` as text, or "" if no topic matches both filters."""
    return (intersection(one.encode(), other.encode()) or b"").decode()


def _widest(topics: list[str]) -> list[str]:
    """Remove each filter that another filter covers."""
    return [one for one in topics if not _is_covered(one, (t for t in topics if t != one))]


def _unique[T](items: Iterable[T]) -> list[T]:
    return list(dict.fromkeys(items))
