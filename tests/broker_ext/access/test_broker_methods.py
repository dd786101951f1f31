"""A host program that calls or overrides the methods of amqtt's Broker.

At start, the plugin takes over amqtt's MQTT handling, and keeps, replaces or disables each method.
An override must never be ignored silently, because it may be an access check.
"""

import asyncio
import functools
import inspect
from pathlib import Path

import amqtt
import pytest
import websockets
from amqtt.broker import Broker, BrokerContext
from amqtt.contexts import Action
from amqtt.errors import BrokerError, PluginInitError
from amqtt.plugins.base import BasePlugin

from broker_ext.plugin.broker_methods import DISABLED, REPLACED, TEARDOWN
from broker_ext.wire import Connect, Reason, encode
from tests.broker_ext.access.deployment import dial, write
from tests.broker_ext.access.host_program import OPEN, hosting, make
from tests.support.amqtt_broker import ANONYMOUS

PASSWORDS = {"password_file": "passwd"}

KEPT = (
    "__init__",
    "start",
    "shutdown",
    "stream_connected",
    "ws_connected",
    "external_connected",
    "internal_message_broadcast",
    "sessions",
    "subscriptions",
    "retained_messages",
    "_authenticate",
    "_topic_filtering",
    "_init_states",
    "_log_state_change",
    "_start_listeners",
    "_create_ssl_context",
    "_split_bindaddr_port",
    "_broadcast_loop",
    "_shutdown_broadcast_loop",
    "_get_handler",
    "_stop_handler",
    "_matches",
    "_sni_callback",
    "_pop_inbound_sni",
)
"""``check_overrides`` names the few overrides of these methods that would not be called."""

CONTEXT_METHODS = (
    "__init__",
    "broadcast_message",
    "retain_message",
    "add_subscription",
    "get_session",
    "sessions",
    "subscriptions",
    "retained_messages",
)
"""The methods of ``BrokerContext``. All of them use only KEPT and REPLACED methods."""


def methods(kind):
    return sorted(
        name
        for name, member in vars(kind).items()
        if inspect.isroutine(member) or isinstance(member, property)
        if not name.startswith("__annotate")
    )


def test_every_method_of_amqtt_is_classified_once():
    assert methods(Broker) == sorted([*KEPT, *REPLACED, *DISABLED])
    assert methods(BrokerContext) == sorted(CONTEXT_METHODS)


def test_no_kept_method_leads_into_amqtts_engine():
    for kind, names in ((Broker, KEPT), (BrokerContext, CONTEXT_METHODS)):
        for name in names:
            member = getattr(kind, name)
            assert not DISABLED.keys() & getattr(member, "fget", member).__code__.co_names


async def test_amqtts_engine_cannot_be_called():
    broker = make()
    for name in DISABLED:
        with pytest.raises(RuntimeError, match=rf"Broker\.{name}\(\).*: use "):
            getattr(broker, name)()


async def test_a_replaced_method_takes_amqtts_arguments():
    async with hosting(make()) as host:
        for name in REPLACED.keys() - {"_create_server_instance", "_run_broadcast"}:
            ours = inspect.signature(getattr(host.broker, name)).parameters
            assert ["self", *ours] == list(inspect.signature(getattr(Broker, name)).parameters)


async def test_an_override_of_the_teardown_causes_only_a_warning(caplog):
    calls = []
    overrides = dict.fromkeys(TEARDOWN, lambda *arguments: calls.append(arguments))
    async with hosting(make(type("Mine", (Broker,), overrides))) as host:
        reader = await host.subscriber(b"reader", b"a")
        await reader.deliver(b"b", b"served")
    assert not calls
    for name in TEARDOWN:
        assert caplog.text.count(f"overrides Broker.{name}()") == 1


@pytest.mark.thorough
@pytest.mark.parametrize(
    "name", sorted({*REPLACED, *DISABLED, "stream_connected", "_matches"} - {*TEARDOWN})
)
@pytest.mark.parametrize("where", ["subclass", "instance", "class"])
async def test_an_override_that_would_be_ignored_stops_the_start(name, where, monkeypatch):
    override = functools.wraps(getattr(Broker, name))(lambda *_: None)
    broker = make(type("Mine", (Broker,), {}))
    owner = {"subclass": type(broker), "instance": broker, "class": Broker}[where]
    monkeypatch.setattr(owner, name, override)
    with pytest.raises(BrokerError, match=rf"overrides Broker\.{name}\(\).*: use "):
        await broker.start()
    assert not Path("data").exists()  # noqa: ASYNC240


@pytest.mark.parametrize("version", ["0.11.3", "0.13.0", "0.120.0"])
async def test_an_unsupported_amqtt_version_is_refused(version, monkeypatch, caplog):
    monkeypatch.setattr(amqtt, "__version__", version)
    with pytest.raises(PluginInitError):
        make()
    assert f'amqtt {version}: run `pip install "amqtt>=0.12.2,<0.13"`' in caplog.text


async def test_no_listener_starts_unless_the_plugin_has_taken_over_amqtt():
    broker = make()
    broker.plugins_manager._event_plugin_callbacks["broker_pre_start"].clear()
    with pytest.raises(BrokerError, match="has not taken over"):
        await broker.start()
    assert not broker._servers


async def test_clients_of_stream_connected_need_a_password_and_get_broadcasts():
    broker = make(access=PASSWORDS, listener={"type": "external"})
    serve = functools.partial(broker.stream_connected, listener_name="default")
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server, hosting(broker) as host:
        port = server.sockets[0].getsockname()[1]
        stranger, alice = host.clients = [await dial(port), await dial(port)]
        assert (await stranger.connect(b"a", user=b"alice", password=b"wrong")).reason
        await alice.connect(b"a", user=b"alice", password=b"pw")
        await alice.subscribe(b"a")
        await broker._broadcast_message(None, "a", b"called", force_qos=1)
        await broker._broadcast_queue.put({"topic": "no/#", "data": b"invalid"})
        await broker._broadcast_queue.put({"topic": "a", "data": b"queued"})
        assert await alice.payloads(2) == [b"called", b"queued"]


async def test_ws_connected_publishes_whole_packets_only():
    async with hosting(make()) as host:
        reader = await host.subscriber(b"reader", b"a")
        serve = functools.partial(host.broker.ws_connected, listener_name="default")
        async with websockets.serve(serve, "127.0.0.1", 0) as server:
            url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with websockets.connect(url, proxy=None) as browser:
                await browser.send(encode(Connect(4, b"browser", True), 4))
                await browser.recv()
                for part in (b"\x30\x08\x00\x01a", b"whole", b"\x30\x09\x00\x01a", b"cut"):
                    await browser.send(part)
        await host.plugin.context.broadcast_message("a", b"last", 0)
        assert await reader.payloads(2) == [b"whole", b"last"]


class Early(BasePlugin):
    async def on_broker_pre_start(self):
        await self.context.retain_message("version", b"1", 1)
        await self.context.add_subscription("device", "news", 1)
        await self.context.broadcast_message("news", b"started", 1)


async def test_what_a_plugin_publishes_in_pre_start_is_not_lost():
    async with hosting(make(plugins={f"{__name__}.Early": {}})) as host:
        device = await host.connect(b"device")
        assert await device.payloads(1) == [b"started"]
        await device.subscribe(b"version")
        assert await device.payloads(1) == [b"1"]


class OwnPasswords(Broker):
    async def _authenticate(self, session, _listener):
        return session.password == "own"  # noqa: S105


class NotBob(Broker):
    async def _authenticate(self, session, listener):
        return session.username != "bob" and await super()._authenticate(session, listener)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("kind", "access", "plugins", "expected"),
    [
        (OwnPasswords, {}, {}, [None, b"alice", None]),
        (OwnPasswords, OPEN, ANONYMOUS, [None, b"alice", None]),
        (OwnPasswords, PASSWORDS, {}, [None, None, None]),
        (NotBob, PASSWORDS, {}, [b"alice", None, None]),
        (NotBob, {}, ANONYMOUS, [b"", b"", None]),
        (NotBob, {}, {}, [None, None, None]),
    ],
)
async def test_an_override_of_authenticate_is_called(kind, access, plugins, expected):
    found = []
    async with hosting(make(kind, access, plugins)) as host:
        for user, password in ((b"alice", b"pw"), (b"alice", b"own"), (b"bob", b"pw")):
            is_in = await host.admits(user, password=password)
            found.append(host.plugin.context.get_session(user.decode()).user if is_in else None)
    assert found == expected


async def test_enhanced_authentication_with_an_override_of_authenticate_stops_the_start():
    broker = make(NotBob, plugins={"tests.broker_ext.plugin.auth_plugins.Riddle": {}})
    with pytest.raises(BrokerError, match="not called for an enhanced authentication"):
        await broker.start()


class OwnTopics(Broker):
    async def _topic_filtering(self, session, topic, action):
        return topic != f"no/{action}" and await super()._topic_filtering(session, topic, action)


async def test_an_override_of_topic_filtering_is_called_beside_plugins_and_the_acl():
    write("acl", "pattern readwrite #\npattern deny no/acl")
    plugins = {"amqtt.plugins.topic_checking.TopicTabooPlugin": {}}
    async with hosting(make(OwnTopics, OPEN | {"acl_file": "acl"}, plugins)) as host:
        reader, writer = await host.connect(b"reader"), await host.connect(b"writer")
        assert await reader.subscribe(b"#", f"no/{Action.SUBSCRIBE}".encode()) == b"\x01\x80"
        for topic in (f"no/{Action.PUBLISH}", f"no/{Action.RECEIVE}", "no/acl", "top-secret", "ok"):
            await writer.deliver(topic.encode(), topic.encode())
        assert await reader.payloads(1) == [b"ok"]


@pytest.mark.parametrize("name", ["map_plugin_auth", "map_plugin_topic"])
@pytest.mark.parametrize("kind", [Broker, NotBob])
async def test_a_check_in_the_plugin_manager_stops_the_start(kind, name):
    broker = make(kind)
    setattr(broker.plugins_manager, name, lambda **_: None)
    with pytest.raises(BrokerError, match=rf"overrides PluginManager\.{name}\(\).*: use "):
        await broker.start()


@pytest.mark.parametrize(
    "name",
    [
        "_authenticate",
        "_topic_filtering",
        "map_plugin_auth",
        "map_plugin_topic",
        "_auth_plugins",
        "_topic_plugins",
    ],
)
async def test_no_login_bypasses_a_check_that_was_added_after_the_start(name, caplog):
    async with hosting(make()) as host:
        owner = host.broker if name in KEPT else host.broker.plugins_manager
        if name.endswith("_plugins"):
            getattr(owner, name).append(object())
        else:
            setattr(owner, name, lambda *_: None)
        for user in (b"alice", None):
            assert (await host.login(user, version=5)).connack.reason == Reason.SERVER_UNAVAILABLE
    assert caplog.text.count("make the change before start()") == 1


async def test_a_check_or_a_restart_does_not_count_as_a_changed_override():
    broker = make(NotBob, PASSWORDS)
    for _ in range(2):
        async with hosting(broker) as host:
            host.plugin.check()
            assert await host.admits(b"alice")
