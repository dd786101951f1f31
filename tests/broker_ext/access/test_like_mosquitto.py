"""Compares our broker with a real Mosquitto, on the same generated ACL and password files."""

import getpass
import random
from itertools import product

import pytest

from broker_ext.access.acl_doubts import confirmed
from broker_ext.wire import Puback, Publish
from tests.broker_ext.access.deployment import (
    ANY_ID,
    TCP,
    deployed,
    dial,
    output_of,
    read,
    server,
    users,
    write,
)
from tests.support.ports import free_port

pytestmark = pytest.mark.thorough

NAMES = ["a", "b", "a b", "a/b", "+", "%c"]
CLIENTS = [
    (None, "a"),
    ("a", "b"),
    ("a", "#"),
    ("b", "a/b"),
    ("a b", "x"),
    ("a/b", "%u"),
    ("+", "y"),
    ("%c", "a b"),
]
LEVELS = ["a", "b", "x", "a b", "%u", "%c"]
TOPICS = [
    *LEVELS,
    *map("/".join, product([*LEVELS, ""], repeat=2)),
    "a/b/x",
    "x/a/b",
    "xa",
    "$SYS/a",
]


def acl_file(chance):
    lines = []
    for _ in range(chance.randint(4, 30)):
        kind = chance.choice(["user", "user", "topic", "topic", "topic", "pattern", "pattern"])
        if kind == "user":
            words = [chance.choice(NAMES)]
        else:
            levels = chance.choices([*LEVELS, "+", "+", "x%u", "$SYS"], k=chance.randint(0, 2))
            name = "/".join(levels + ["#"] * (not levels or chance.random() < 0.4))
            access = ["read", "write", "readwrite", "deny"] + [""] * (" " not in name)
            if kind == "topic" and {"%u", "%c"} & {*levels}:
                access.remove("deny")  # such a line is refused
            words = [chance.choice(access), name]
        lines.append(chance.choice(["", "", "", "  ", "\n", "#"]) + " ".join([kind, *words]))
    return chance.choice(["\n", " \r\n"]).join([*lines, "user root", "topic #", ""])


def mosquitto(port, options):
    listener = f"user {getpass.getuser()}\nlistener {port} 127.0.0.1\nlog_type error\n"
    write("mosquitto.conf", listener + "set_tcp_nodelay true\n" + options)
    return server("mosquitto", "-c", "mosquitto.conf", port=port)


async def connected(port, user, client_id, password=b"pw"):
    client = await dial(port)
    login = {"user": user.encode(), "password": password} if user else {}
    client.connack = await client.connect(client_id.encode(), clean=True, version=5, **login)
    return client


async def permissions(port):
    """Return, for each client, the topics that it may publish to and those that it receives."""
    root = await connected(port, "root", "root")
    found = {}
    for names in CLIENTS:
        client = await connected(port, *names)
        written = set()
        for topic in TOPICS:
            client.publish(topic.encode())
            if (await client.next(Puback)).reason < 0x80:
                written.add(topic)
        assert await client.subscribe((b"#", 0)) == b"\0"
        for topic in TOPICS:
            root.publish(topic.encode(), qos=0)
        await root.quiet()
        received = {one.topic for one in await client.until_ping() if type(one) is Publish}
        found[names] = written, received
        await client.disconnect()
    await root.disconnect()
    return found


@pytest.mark.parametrize(
    "seeds",
    [range(10), pytest.param(range(10, 35), marks=pytest.mark.nightly)],
    ids=["few", "many"],
)
async def test_acl_files_grant_the_same_permissions_as_in_mosquitto(seeds):
    """Every third seed has no password file, so the ACL applies to unverified user names."""
    write("passwd", users("root", *NAMES))
    sizes = set()
    for seed in seeds:
        text = acl_file(random.Random(seed))  # noqa: S311 - it has to repeat
        write("acl", confirmed(text))
        files = {"acl_file": "acl"} | ({"password_file": "passwd"} if seed % 3 else {})
        options = "".join(f"{option} {file}\n" for option, file in files.items())
        async with mosquitto(port := free_port(), options + "allow_anonymous true\n"):
            expected = await permissions(port)
        async with deployed(access=files | ANY_ID | {"allow_anonymous": True}) as broker:
            assert await permissions(broker.port()) == expected, f"seed {seed}:\n{read('acl')}"
        sizes |= {len(received) for _, received in expected.values()}
    assert len(sizes) > 5, "the files differ in what they permit"


@pytest.mark.parametrize("anonymous", [True, False])
async def test_password_files_admit_the_same_clients_as_in_mosquitto(anonymous):
    passwords = [b"pw", b" a: b ", "grüß".encode(), "grüß".encode("latin-1")]
    write("passwd", "")
    names = []
    for kind, password in product(["sha512", "sha512-pbkdf2"], passwords):
        names.append(f"zoë {len(names)}")
        output_of("mosquitto_passwd", "-H", kind, "-b", "passwd", names[-1], password)
    write("passwd", read("passwd") + "\n" + users("#old") + " " + users("indented"))

    async def admitted(port):
        found = []
        for user, password in product(
            [*names, "#old", "old", "indented", None], [*passwords, None]
        ):
            client = await connected(port, user, "id", password)
            if client.connack.reason == 0:
                found.append((user, password))
            await client.disconnect()
        return found

    options = f"password_file passwd\nallow_anonymous {str(anonymous).lower()}\n"
    async with mosquitto(port := free_port(), options):
        expected = await admitted(port)
    assert len(expected) > len(names)
    access = {"password_file": "passwd", "allow_anonymous": anonymous}
    async with deployed({"default": TCP}, access) as broker:
        assert await admitted(broker.port()) == expected
