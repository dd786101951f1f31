"""dynamic-security.json becomes a password file and an ACL file, or the import says why not.

A "loss" is a restriction that the ACL file cannot express.
"""

import itertools
import random
from pathlib import Path

import pytest

from broker_ext.access.acl import read_acl
from broker_ext.mosquitto.dynsec import read_dynsec
from broker_ext.mosquitto.roles import translate_roles
from storage.topics.filters import covers, matches
from tests.broker_ext.access.deployment import users, write
from tests.broker_ext.mosquitto.dynsec import (
    DEFAULTS,
    HASH,
    LITERAL,
    PATTERN,
    RECEIVE,
    SEND,
    content,
    role,
    user,
)

pytestmark = pytest.mark.thorough


@pytest.fixture(autouse=True)
def _in_its_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def translated(*arguments, anonymous=False, unknown=False, **more):
    dynsec = read_dynsec(write("dynsec.json", content(*arguments, **more)))
    text, losses = translate_roles(dynsec, admits_anonymous=anonymous, has_unknown_users=unknown)
    write("acl", text)
    return text, [loss.key for loss in losses]


def test_typical_roles_become_a_compact_acl_file():
    roles = [
        role("admin", (SEND, "$CONTROL/#"), (PATTERN, "$CONTROL/#"), (PATTERN, "$SYS/#")),
        role("backend", (SEND, "#"), (PATTERN, "$share/workers/#")),
        role("device", (SEND, "up/%u"), (PATTERN, "down/%c/#"), (LITERAL, "all")),
    ]
    clients = [user("admin", "admin"), user("backend", "backend"), user("d1", "device")]
    assert translated(clients, roles) == (
        (
            "user admin\ntopic deny down/+/#\ntopic read $SYS/#\n\n"
            "user backend\ntopic readwrite #\n\n"
            "user d1\ntopic read all\ntopic write up/d1\n\n"
            "pattern read down/%c/#\n"
        ),
        [],
    )


def test_own_roles_come_before_those_of_groups_and_each_by_priority():
    roles = [role("no", (SEND, "!a")), role("yes", (SEND, "a"))]
    groups = [
        {
            "groupname": name,
            "roles": [{"rolename": name}],
            "clients": [{"username": "own"}, {"username": "tie"}, {"username": "g", "priority": n}],
        }
        for n, name in enumerate(["no", "yes"])
    ]
    ranked = user("ranked") | {"roles": [{"rolename": "no"}, {"rolename": "yes", "priority": 0}]}
    clients = [user("own", "yes"), user("g"), user("tie"), ranked]
    text, _ = translated(clients, roles, groups=groups, anonymousGroup="yes", anonymous=True)
    blocks = [f"user {name}\ntopic write a\n" for name in ("g", "own", "ranked")]
    assert text == "\n".join(["topic write a\n", *blocks])


def test_only_enabled_users_with_a_password_can_log_in():
    clients = [
        user("old"),
        {"username": "new", "encoded_password": HASH},
        user("off", disabled=True),
        {"username": "none"},
    ]
    assert read_dynsec(write("json", content(clients, []))).password_file() == users("new", "old")


@pytest.mark.parametrize(
    ("rules", "more", "keys"),
    [
        ([(SEND, "!a"), (SEND, "#"), (PATTERN, "#")], {}, [SEND]),
        ([(SEND, "!a"), (SEND, "#"), (RECEIVE, "!a"), (PATTERN, "#")], {}, []),
        ([(SEND, "a/b"), (SEND, "!a/#"), (SEND, "#")], {}, [SEND]),
        ([(SEND, "a/b"), (SEND, "!#")], {}, []),
        ([(PATTERN, "!a/#"), (PATTERN, "#")], {}, [PATTERN]),
        ([(PATTERN, "!a/#"), (PATTERN, "#"), (RECEIVE, "!a/#")], {}, []),
        ([(LITERAL, "!#"), (PATTERN, "#")], {}, [LITERAL]),
        ([(PATTERN, "#")], {"allowwildcardsubs": False}, ["allowwildcardsubs"]),
    ],
)
def test_what_an_acl_file_cannot_express_is_named(rules, more, keys):
    assert translated([user("u", "r")], [role("r", *rules, **more)])[1] == keys


def test_a_fixed_client_id_is_a_loss_but_still_confines_the_topics():
    found = translated([user("u", "r", clientid="box")], [role("r", (SEND, "a/%c"))])
    assert found == ("user u\ntopic write a/box\n", ["clientid"])


def test_a_pattern_that_others_would_gain_from_is_a_loss():
    roles = [role("device", (SEND, "a/%c")), role("reader", (PATTERN, "a/#"))]
    assert translated([user("d", "device"), user("r", "reader")], roles)[1] == ["%c"]
    assert translated([user("d", "device")], roles, unknown=True)[1] == ["%c"]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("{", "truncated"),
        ('{"clients": {}}', r"\$.clients"),
        (content([user("a:b")], []), "cannot have the user name 'a:b'"),
        (content([user("a\nuser b")], []), "cannot have the user name"),
        (content([user("a", salt="?")], []), "hash of user 'a'"),
        (content([user("a", "r")], [role("r", (SEND, "a\ntopic #"))]), "role 'r'"),
    ],
)
def test_a_file_that_cannot_be_translated_is_named(text, error):
    with pytest.raises(ValueError, match=f"dynsec.json: .*{error}") as raised:
        read_dynsec(write("dynsec.json", text))
    assert HASH[-20:] not in str(raised.value)


# ------------------------------------------------------------------- against a model of the plugin


def names(levels, last=()):
    heads = [(), *((level,) for level in levels)]
    return ["/".join((*head, end)) for head in heads for end in (*levels, *last)]


TOPICS = [*names(["a", "b", "z"]), "a/a/a", "b/z/a", "$SYS/a"]
SUBSCRIPTIONS = [*names(["a", "b", "z", "+"], ["#"]), *TOPICS, "$SYS/#"]
FILTERS = [*names(["a", "b", "+"], ["#"]), "#", "#", "%u/#", "%c/#", "+/%c", "$SYS/#"]


def plugin_allows(rules, kinds, name, default, identity):
    """The first rule that matches decides."""
    for kind, topic in (rule for kind in kinds for rule in rules if rule[0] == kind):
        wanted = topic.lstrip("!")
        filled = wanted.replace("%u", identity[0]).replace("%c", identity[1]).encode()
        if wanted == name if kind == LITERAL else covers(filled, name.encode()):
            return topic[0] != "!"
    return default


def plugin_permits(rules, defaults, identity):
    def allows(kinds, name, default):
        return plugin_allows(rules, kinds, name, defaults[default], identity)

    granted = [one for one in SUBSCRIPTIONS if allows([LITERAL, PATTERN], one, "subscribe")]
    writable = {("write", t) for t in TOPICS if t[0] != "$" and allows([SEND], t, SEND)}
    return writable | {
        ("read", topic)
        for topic in TOPICS
        if allows([RECEIVE], topic, RECEIVE)
        and any(matches(one.encode(), topic.encode()) for one in granted)
    }


def file_permits(acl, identity):
    may = acl.of(*(name.encode() for name in identity))
    checks = {"read": may.may_receive, "write": may.may_publish}
    return {(word, t) for word, check in checks.items() for t in TOPICS if check(t.encode())}


def random_rules(chance):
    return [
        (
            chance.choice([SEND, SEND, RECEIVE, LITERAL, PATTERN, PATTERN]),
            chance.choice(["", "", "!"]) + chance.choice(FILTERS),
        )
        for _ in range(chance.randrange(6))
    ]


def test_the_file_permits_what_the_plugin_does_and_more_only_with_a_loss():
    chance, exact = random.Random(1), 0  # noqa: S311
    for _ in range(400):
        rules = {"a": random_rules(chance), "b": random_rules(chance)}
        defaults = {name: chance.random() < 0.4 for name in DEFAULTS}
        roles = [role(name, *own) for name, own in rules.items()]
        text, losses = translated([user(name, name) for name in rules], roles, defaults)
        acl = read_acl(Path("acl"))
        exact += not losses
        for identity in itertools.product(rules, ["a", "z"]):
            theirs = plugin_permits(rules[identity[0]], defaults, identity)
            ours = file_permits(acl, identity)
            assert ours >= theirs if losses else ours == theirs, (identity, rules, defaults, text)
    assert 150 < exact < 350
