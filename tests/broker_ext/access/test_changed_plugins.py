"""A host program that changes a ready-made plugin, or disconnects clients itself."""

import asyncio
import functools
import operator

import pytest
from amqtt.plugins.authentication import FileAuthPlugin
from amqtt.plugins.base import BaseAuthPlugin
from argon2 import PasswordHasher

from broker_ext.wire import Reason
from tests.broker_ext.access.deployment import write
from tests.broker_ext.access.host_program import hosting, make

pytestmark = pytest.mark.thorough

FILE_AUTH = "amqtt.plugins.authentication.FileAuthPlugin"
TABOO = {"amqtt.plugins.topic_checking.TopicTabooPlugin": {}}
ACL_FILE = {"broker_ext.plugin.file_plugins.AclFilePlugin": {"acl_file": "acl"}}
HASHER = PasswordHasher(time_cost=1, memory_cost=8, parallelism=1)


def write_users(*names):
    write("users", "".join(f"{name}:{HASHER.hash('pw')}\n" for name in names))


def with_file_auth(name=FILE_AUTH, others=None):
    write_users("alice", "bob")
    broker = make(access={}, plugins={name: {"password_file": "users"}} | (others or {}))
    return broker, broker.plugins_manager.plugins[0]


@pytest.mark.parametrize("where", ["instance", "class", "base class"])
async def test_a_wrapper_around_the_password_check_is_called(where, monkeypatch):
    broker, plugin = with_file_auth()
    owner = {"instance": plugin, "class": FileAuthPlugin, "base class": BaseAuthPlugin}[where]
    original = owner.authenticate

    @functools.wraps(original)
    async def not_bob(*arguments, session):
        return session.username != "bob" and await original(*arguments, session=session)

    monkeypatch.setattr(owner, "authenticate", not_bob)
    async with hosting(broker) as host:
        assert await host.admits(b"alice")
        assert not await host.admits(b"alice", password=b"wrong")
        assert not await host.admits(b"bob")


class NotBob(BaseAuthPlugin):
    async def authenticate(self, *, session):
        return session.username != "bob"


class Mixed(FileAuthPlugin, NotBob):
    pass


async def test_a_mixin_behind_the_password_check_is_called():
    broker, _ = with_file_auth(f"{__name__}.Mixed")
    async with hosting(broker) as host:
        assert await host.admits(b"alice")
        assert not await host.admits(b"bob")


async def test_a_password_that_the_program_has_withdrawn_in_memory_is_refused():
    broker, plugin = with_file_auth()
    del plugin._users["bob"]
    async with hosting(broker) as host:
        assert not await host.admits(b"bob")
        assert await host.admits(b"alice")
        plugin._users["alice"] = HASHER.hash("new")
        assert not await host.admits(b"alice")


async def test_changes_to_the_file_do_not_count_as_changes_in_memory():
    broker, plugin = with_file_auth()
    async with hosting(broker) as host:
        write_users("alice", "carol")
        assert await host.admits(b"carol")
    async with hosting(broker) as host:
        for _ in range(2):
            admitted = [await host.admits(user) for user in (b"alice", b"bob", b"carol")]
            assert admitted == [True, False, True]
            plugin._read_password_file()


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("plugins", [TABOO, ACL_FILE])
async def test_a_replaced_topic_check_is_asked_about_each_client(plugins, waits):
    async def only_trusted(*, session, **_):
        if waits:
            await asyncio.sleep(0)
        return session.client_id == "trusted"

    write("acl", "pattern readwrite #")
    broker = make(plugins=plugins)
    broker.plugins_manager.plugins[0].topic_filtering = only_trusted
    async with hosting(broker) as host:
        trusted, other = await host.connect(b"trusted"), await host.connect(b"other")
        assert await trusted.subscribe(b"a") == b"\x01"
        assert await other.subscribe(b"a") == b"\x80"


@pytest.mark.parametrize(("index", "name"), [(0, "authenticate"), (1, "topic_filtering")])
async def test_no_login_bypasses_a_plugin_that_was_changed_after_the_start(index, name, caplog):
    broker, _ = with_file_auth(others=TABOO)
    async with hosting(broker) as host:
        setattr(broker.plugins_manager.plugins[index], name, lambda **_: None)
        assert (await host.login(b"bob", version=5)).connack.reason == Reason.SERVER_UNAVAILABLE
    assert f"Plugin.{name}() after the start" in caplog.text


@pytest.mark.parametrize("name", ["writer.close", "handle_connection_closed", "handle_disconnect"])
async def test_the_program_can_disconnect_a_client_through_its_handler(name):
    async with hosting(make()) as host:
        client = await host.subscriber(b"banned", b"a")
        _, handler = host.broker.sessions["banned"]
        arguments = [None] if name == "handle_disconnect" else []
        await operator.attrgetter(name)(handler)(*arguments)
        await client.closed()
