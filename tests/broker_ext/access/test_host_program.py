"""The plugin beside a host program and its other plugins."""

import asyncio
import logging
import threading
from pathlib import Path

import pytest
from amqtt.broker import Broker
from amqtt.contrib.persistence import (
    RetainedMessage,
    SessionDBPlugin,
    StoredMessage,
    StoredSession,
    Subscription,
)
from amqtt.plugins.base import BaseAuthPlugin, BasePlugin

from broker_ext import DurableSessionPlugin
from broker_ext.plugin.broker_methods import DISABLED
from broker_ext.plugin.context import OFFLINE_SHOWN_MAX
from broker_ext.plugin.requires import PATCHES
from broker_ext.system.log_frames import protect_logs
from tests.broker_ext.access.deployment import ARGON2, MTLS, TCP, TLS, deployed, users, write
from tests.support.amqtt_broker import configuration
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

OPEN = {"allow_anonymous": True}


class BadFormat(BaseAuthPlugin):
    async def authenticate(self, *, session):
        self.context.logger.warning("user %d", session.username)
        return True


async def test_a_bad_log_format_of_a_plugin_refuses_no_client(monkeypatch):
    # The handlers of pytest would raise the formatting error.
    monkeypatch.setattr(logging.root, "handlers", [logging.StreamHandler()])
    async with deployed(plugins={f"{__name__}.BadFormat": {}}) as broker:
        assert await broker.admits(b"alice")


async def test_errors_of_the_host_are_logged_whole_and_nothing_is_left_behind(caplog):
    write("passwd", f"alice:{ARGON2}")
    protect_logs()  # this filter stays, because amqtt logs a failed start after the stop
    filters = list(logging.getLogger("amqtt.broker").filters)
    async with deployed(access={"password_file": "passwd"}) as broker:
        assert await broker.admits(b"alice")
        threads = [one for one in threading.enumerate() if one.name.startswith("password")]
        for _ in range(150):
            asyncio.get_running_loop().call_exception_handler({"message": "of\nthe host"})
    assert caplog.messages.count("of\nthe host") == 150
    assert logging.getLogger("amqtt.broker").filters == filters
    assert threads
    await until(lambda: not any(one.is_alive() for one in threads))


class Watcher(BasePlugin):
    seen = None

    async def on_broker_message_received(self, *, client_id, **_):
        session = self.context.get_session(client_id)
        await until(session.transitions.is_disconnected)
        self.seen = session.password, session.ssl_object.getpeercert()["subject"]


async def test_a_plugin_sees_the_credentials_of_a_client_that_leaves_after_its_publish(ca):
    async with deployed({"default": TLS}, OPEN, {f"{__name__}.Watcher": {}}) as broker:
        phone = await broker.login(b"phone", tls=ca.issue("phone"))
        phone.publish(b"place", b"here", qos=0)
        await phone.disconnect()
        watcher = broker.broker.plugins_manager.get_plugin("Watcher")
        await until(lambda: watcher.seen)
        assert watcher.seen == ("pw", ((("commonName", "phone"),),))


async def test_every_patch_of_the_broker_is_listed():
    broker = Broker(configuration(Path("data")))
    before = dict(vars(broker))
    plugin = DurableSessionPlugin.of(broker)
    await plugin.on_broker_pre_start()
    patched = {name for name, value in vars(broker).items() if before.get(name) is not value}
    await plugin.close()
    # Add the methods that were already patched when the plugin was created.
    patched |= {name for name in before if hasattr(Broker, name)}
    assert patched == {*PATCHES["Broker"], *DISABLED}


async def test_a_restarted_broker_keeps_its_tls_and_logs_the_store_creation_once(
    ca, caplog, tmp_path
):
    caplog.set_level("INFO", "amqtt_durable")
    access = {"listeners": {"default": MTLS}}
    async with deployed({"default": TLS}, access, data=Path("here")) as broker:
        await broker.broker.shutdown()
        await broker.broker.start()
        assert await broker.admits(None, tls=ca.issue("device"))
    assert caplog.messages.count(f"created a new sqlite store in {tmp_path / 'here'}") == 1


async def test_a_listener_that_inherits_its_type_causes_a_warning(caplog):
    async with deployed({"default": TCP | {"type": "ws"}, "b": TCP | {"type": "tcp"}}, OPEN):
        assert "listener 'b' has type ws like 'default'" in caplog.text


async def session_db_with(*rows):
    """Add rows to the database of a SessionDBPlugin, and return the plugin's configuration."""
    options = {"connection": "sqlite+aiosqlite:///old.db", "clear_on_shutdown": False}
    plugins = {f"{SessionDBPlugin.__module__}.SessionDBPlugin": options}
    plain = Broker({"listeners": {"default": TCP}, "plugins": plugins})
    await plain.start()
    async with plain.plugins_manager.plugins[0]._db_session_maker.begin() as database:
        database.add_all(rows)
    await plain.shutdown()
    return plugins


async def test_the_database_of_session_db_plugin_is_imported_once_and_replaces_nothing():
    async def state(broker):
        retained = {name: one.data for name, one in broker.plugin.context.retained_messages.items()}
        sessions = [await broker.core.store.snapshot(name) for name in (b"known", b"imported")]
        return retained, [[one.filter for one in session.subscriptions] for session in sessions]

    plugins = await session_db_with(
        *(StoredMessage(topic=name, data=b"old", qos=1) for name in ("known", "imported")),
        *(
            StoredSession(client_id=name, subscriptions=[Subscription("old", 1)])
            for name in ("known", "imported")
        ),
    )
    async with deployed(access=OPEN) as broker:
        await broker.plugin.context.retain_message("known", b"new", 1)
        await broker.subscriber(b"known", b"new")
    async with deployed(access=OPEN, plugins=plugins) as broker:
        assert await state(broker) == ({"known": b"new", "imported": b"old"}, [[b"new"], [b"old"]])
    async with deployed(access=OPEN) as broker:  # the old database misses these changes
        await broker.plugin.context.retain_message("imported", b"", 1)
        await (await broker.connect(b"imported")).unsubscribe(b"old")
    async with deployed(access=OPEN, plugins=plugins) as broker:
        assert await state(broker) == ({"known": b"new"}, [[b"new"], []])


async def test_a_client_is_served_without_the_task_factory_of_the_host():
    """The host's factory may start tasks eagerly."""
    made = []

    def factory(loop, work, **options):
        made.append(work.cr_frame.f_globals["__name__"])
        return asyncio.Task(work, loop=loop, **options)

    async with deployed(access=OPEN) as broker:
        await asyncio.sleep(0)  # amqtt's own background tasks start
        asyncio.get_running_loop().set_task_factory(factory)
        device = await broker.subscriber(b"device", b"a")
        await broker.plugin.context.broadcast_message("a", b"1", 1)
        assert await device.payloads(1) == [b"1"]
        assert made == []


async def test_the_queue_of_session_db_plugin_arrives_once():
    write("passwd", users("0"))
    queue = [RetainedMessage("a", "old", 1)]
    plugins = await session_db_with(
        *(
            StoredSession(client_id=str(number), clean_session=False, retained=queue)
            for number in range(OFFLINE_SHOWN_MAX + 1)
        )
    )
    for expected in ([b"old", b"new"], [b"new"]):
        async with deployed(access={"password_file": "passwd"}, plugins=plugins) as broker:
            await broker.plugin.context.add_subscription("0", "a", 1)
            device = await broker.login(b"0")
            await broker.plugin.context.broadcast_message("a", b"new", 1)
            assert await device.payloads(len(expected)) == expected
            await device.quiet()
