"""Each user of a real dynamic security plugin may do the same before and after the import."""

from contextlib import closing
from pathlib import Path

import pytest

from broker_ext.wire import Publish
from interop.support.mosquitto import needs_mosquitto
from interop.support.mosquitto_import import import_and_serve, mosquitto, port
from tests.broker_ext.mosquitto.dynsec import PATTERN, RECEIVE, SEND, content, role, user
from tests.support.remote import Remote

__all__ = ["port"]

PLUGIN = next(Path("/usr/lib").glob("*/mosquitto_dynamic_security.so"), None)
pytestmark = [
    pytest.mark.thorough,
    needs_mosquitto,
    pytest.mark.skipif(not PLUGIN, reason="the plugin is not installed"),
]

TOPICS = [b"up/a", b"up/secret", b"down/a", b"down/b", b"news"]
ROLES = [
    role("all", (SEND, "#"), (PATTERN, "#")),
    role("up", (SEND, "up/#"), (PATTERN, "down/+"), (RECEIVE, "!down/b")),
    role("careful", (SEND, "!up/secret"), (RECEIVE, "!up/secret")),
    role("news", ("subscribeLiteral", "news")),
]
USERS = [user("backend", "all"), user("device", "careful"), user("off", "all", disabled=True)]
GROUPS = [
    {"groupname": "fleet", "roles": [{"rolename": "up"}], "clients": [{"username": "device"}]},
    {"groupname": "guests", "roles": [{"rolename": "news"}]},
]


async def topics_of(client):
    return [packet.topic for packet in await client.until_ping() if isinstance(packet, Publish)]


async def rights(broker):
    """Return what the backend gets from each user, and each user from the backend."""
    backend = await broker.connect(b"backend", clean=True, user=b"backend", password=b"pw")
    await backend.subscribe((b"#", 0))
    found = {}
    for name in (b"device", None):
        client = await broker.connect(b"c", clean=True, user=name, password=name and b"pw")
        for topic in TOPICS:
            client.publish(topic, b"", qos=0)
        await client.until_ping()
        sent = await topics_of(backend)
        client.send_subscribe(*((topic, 0) for topic in TOPICS))
        await client.until_ping()
        for topic in TOPICS:
            backend.publish(topic, b"", qos=0)
        await backend.until_ping()
        found[name] = sent, await topics_of(client)
        await client.disconnect()
    with pytest.raises(AssertionError, match="Connack"):
        await broker.connect(b"off", user=b"off", password=b"pw")
    return found


async def test_users_keep_their_passwords_and_rights(port):
    text = content(USERS, ROLES, groups=GROUPS, anonymousGroup="guests")
    Path("dynsec.json").write_text(text)  # noqa: ASYNC240
    more = f"allow_anonymous true\nplugin {PLUGIN}\nplugin_opt_config_file dynsec.json"
    with closing(Remote(port)) as broker:
        with mosquitto(port, more):
            before = await rights(broker)
        with import_and_serve():
            assert await rights(broker) == before
    assert before == {b"device": ([b"up/a"], [b"down/a"]), None: ([], [b"news"])}
