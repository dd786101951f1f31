"""``DurableBroker``: its configuration, its start and stop, and the ordinary mistakes with both."""

import asyncio
import socket
import threading
import time
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from amqtt.errors import BrokerError

from broker_ext import DurableBroker
from broker_ext.config.data_directory import default_data
from tests.broker_ext.access.deployment import TLS, Authority, dial, users, write
from tests.support.amqtt_broker import DURABLE
from tests.support.ports import free_port, is_listening
from tests.support.waiting import until

ANY_PORT = "127.0.0.1:0"


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def created():
    return {one.name for one in Path().iterdir()}


async def connack_of(port, **login):
    client = await dial(port)
    connack = await client.connect(b"device", **login)
    client.abort()
    return connack


def test_a_broker_is_created_without_a_loop_and_runs_in_one_loop_after_another():
    broker = DurableBroker("data", bind=ANY_PORT)
    assert not Path("data").exists()

    async def visit():
        async with broker.lifespan(None):
            return (await connack_of(broker.port)).session_present

    assert [asyncio.run(visit()), asyncio.run(visit())] == [False, True]


@pytest.mark.parametrize(
    ("data", "arguments", "message"),
    [
        ("", {}, "data is an empty path"),
        (Path(), {}, "data is an empty path"),
        (None, {}, "names no data directory"),
        ("data", {"port": 1883}, "as in bind="),
        ("data", {"bind": ""}, "bind: an empty address"),
        ("data", {"bind": "127.0.0.1:"}, "bind: .* the port must be a number"),
        ("data", {"bind": ":1883"}, "refusing to listen on :1883.* with bind='127.0.0.1:1883'"),
        ("data", {"listeners": {"web": {"bind": "0.0.0.0:80"}}}, "refusing to listen"),
        ("data", {"config": ""}, "config is an empty path"),
        ("data", {"config": "missing.yaml"}, "missing.yaml"),
        ("data", {"config": {"listners": {}}}, "did you mean 'listeners'"),
        ("data", {"max_inflght": 1}, "did you mean 'max_inflight'"),
        ("data", {"max_inflight": 0}, "max_inflight is 0"),
        ("data", {"password_file": "passwd"}, "password_file belongs .*access"),
        ("data", {"session_expiry_interval": "soon"}, "session_expiry_interval is 'soon'"),
        ("data", {"expand_env": True}, "reads os.environ itself"),
        ("data", {"shards": {"count": 2}}, "amqtt-durable serve"),
    ],
)
def test_the_constructor_refuses_a_mistake(data, arguments, message):
    with pytest.raises(ValueError, match=message):
        DurableBroker(data, **arguments)


@pytest.mark.parametrize(
    ("variable", "expected"), [("", "amqtt-durable-data"), ("from-variable", "from-variable")]
)
async def test_the_default_directory_is_that_of_the_commands(variable, expected, monkeypatch):
    monkeypatch.setenv("AMQTT_DURABLE_DATA", variable)
    async with DurableBroker(bind=ANY_PORT):
        assert created() == {expected} == {str(default_data())}


async def test_a_named_directory_wins_over_the_variable(monkeypatch):
    monkeypatch.setenv("AMQTT_DURABLE_DATA", "from-variable")
    config = {"plugins": {DURABLE: {"data": "from-config"}}}
    async with DurableBroker(bind=ANY_PORT, config=config), DurableBroker("given", bind=ANY_PORT):
        assert created() == {"from-config", "given"}
    with pytest.raises(ValueError, match="names no data directory"):
        DurableBroker(None)


async def test_options_override_a_file_and_keep_the_rest_of_its_sections(monkeypatch):
    monkeypatch.setenv("DATA", "from-file")
    write("passwd", users("alice"))
    write("acl", "topic readwrite #\n")
    write(
        "broker.yaml",
        f"plugins:\n  {DURABLE}:\n    expand_env: true\n    data: ${{DATA}}\n"
        "    max_inflight: 5\n    access: {password_file: passwd}\n",
    )
    broker = DurableBroker(
        None,
        bind=ANY_PORT,
        config="broker.yaml",
        max_inflight=7,
        access={"acl_file": "acl"},
        session_expiry_interval="30d",
    )
    async with broker:
        settings = broker.plugin.broker.settings
        assert (settings.max_inflight, settings.session_expiry_interval_s) == (7, 30 * 86_400)
        assert (settings.data, settings.admin) == ("from-file", None)
        assert (await connack_of(broker.port)).reason
        assert not (await connack_of(broker.port, user=b"alice", password=b"pw")).reason


async def test_a_plain_listener_does_not_inherit_tls(caplog):
    Authority("ca").issue("server")
    listeners = {"default": TLS | {"cafile": None}, "plain": {"bind": ANY_PORT, "ssl": False}}
    async with DurableBroker("data", config={"listeners": listeners}) as broker:
        assert not (await connack_of(broker.plugin.port("plain"))).reason
    assert "like 'default'" not in caplog.text


async def test_a_start_fails_with_its_cause_and_can_be_repeated():
    first, second = free_port(), free_port()
    listeners = {"other": {"bind": f"127.0.0.1:{second}"}, "default": {}}
    broker = DurableBroker("data", bind=f"127.0.0.1:{first}", listeners=listeners)
    with socket.create_server(("127.0.0.1", first)), pytest.raises(BrokerError, match="in use"):
        await broker.__aenter__()
    assert not is_listening(second)
    async with broker:
        with pytest.raises(BrokerError, match="in use"):
            await DurableBroker("data", bind=ANY_PORT).__aenter__()
        with pytest.raises(RuntimeError, match="already running"):
            await broker.__aenter__()
        assert not (await connack_of(first)).reason


async def test_a_missing_certificate_fails_the_start_and_not_the_import():
    broker = DurableBroker("data", listeners={"default": TLS})
    with pytest.raises(BrokerError, match=r"keyfile server\.key: No such file"):
        await broker.__aenter__()


async def test_a_cancelled_start_leaves_the_store_closed():
    broker = DurableBroker("data", bind=ANY_PORT)
    starting = asyncio.create_task(broker.__aenter__())
    await asyncio.sleep(0)
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    async with broker:
        assert not (await connack_of(broker.port)).reason


async def test_a_cancellation_does_not_interrupt_the_shutdown():
    broker, steps = DurableBroker("data", bind=ANY_PORT), []
    is_handling, may_finish = asyncio.Event(), asyncio.Event()

    @broker.resource
    async def pool():
        yield
        steps.append("closed")

    @broker.handler("slow", "a")
    async def slow(_message):
        is_handling.set()
        await may_finish.wait()
        steps.append("handled")

    await broker.__aenter__()
    port = broker.port
    await broker.publish("a")
    await is_handling.wait()
    stopping = asyncio.create_task(broker.__aexit__())
    await asyncio.sleep(0.01)  # the shutdown now waits for the handler
    stopping.cancel()
    await asyncio.sleep(0.01)
    assert not stopping.done()
    may_finish.set()
    with pytest.raises(asyncio.CancelledError):
        await stopping
    assert not is_listening(port)
    async with broker:  # the store was closed, with the message's acknowledgement
        await broker.handlers_idle()
        assert steps == ["handled", "closed"]


async def test_publishing_at_the_wrong_time_or_in_the_wrong_thread_is_an_error():
    broker = DurableBroker("data", bind=ANY_PORT)
    with pytest.raises(RuntimeError, match="not running: start it with"):
        await broker.publish("a")
    async with broker, broker.subscribe("app", "a") as messages:
        with pytest.raises(RuntimeError, match="call publish_blocking"):
            await asyncio.to_thread(broker.publish, "a", "not awaited")
        with pytest.raises(RuntimeError, match="await publish"):
            broker.publish_blocking("a", "in the loop")
        await asyncio.to_thread(broker.publish_blocking, "a", "1", content_type="text/plain")
        await broker.publish("a", "2", qos=0)
        first, second = await anext(messages), await anext(messages)
        assert (first.payload, first.content_type) == (b"1", "text/plain")
        assert (second.payload, second.qos) == (b"2", 0)
    with pytest.raises(RuntimeError, match="not running"):
        broker.publish_blocking("a")


async def test_resources_are_open_while_the_broker_listens_and_close_after_an_error():
    port, steps = free_port(), []
    broker = DurableBroker("data", bind=f"127.0.0.1:{port}")

    @broker.resource
    async def pool():
        steps.append(("open pool", is_listening(port)))
        yield
        steps.append(("close pool", is_listening(port)))

    @broker.resource
    @asynccontextmanager
    async def cache():
        steps.append("open cache")
        yield
        steps.append("close cache")

    with pytest.raises(ZeroDivisionError):
        async with broker:
            _ = 1 / 0
    with socket.create_server(("127.0.0.1", port)), pytest.raises(BrokerError):
        await broker.__aenter__()
    assert steps[:4] == [("open pool", False), "open cache", "close cache", ("close pool", False)]
    assert len(steps) == 8


def test_a_resource_without_yield_is_refused():
    async def connect():
        pass

    with pytest.raises(TypeError, match="yield"):
        DurableBroker("data").resource(connect)


def test_a_handlers_mistakes_are_refused_when_it_is_declared():
    broker = DurableBroker("data")
    broker.handler("readings", "a")(print)
    with pytest.raises(ValueError, match="already a handler named 'readings'"):
        broker.handler("readings", "b")(print)
    with pytest.raises(ValueError, match="not a valid topic filter"):
        broker.handler("other", "a/#/b")(print)
    with pytest.raises(TypeError, match="needs a name"):
        broker.handler(print)


async def test_a_running_handler_keeps_its_resource_and_can_publish_during_a_stop():
    broker, steps = DurableBroker("data", bind=ANY_PORT), []
    has_begun = threading.Event()

    @broker.resource
    async def pool():
        yield
        steps.append("closed")

    @broker.handler("relay", "in")
    def relay(message):
        has_begun.set()
        time.sleep(0.1)
        broker.publish_blocking("out", message.payload)
        steps.append("published")

    async with broker:
        async with broker.subscribe("reader", "out"):
            await broker.publish("in", "last")
        await until(has_begun.is_set)
    assert steps == ["published", "closed"]
    async with broker, broker.subscribe("reader", "out") as messages:
        assert (await anext(messages)).payload == b"last"


async def test_a_handler_that_is_added_later_stays_for_the_next_start():
    broker, payloads = DurableBroker("data", bind=ANY_PORT), []
    async with broker:
        broker.handler("late", "a")(lambda message: payloads.append(message.payload))
        await broker.publish("a", "1")
        await broker.handlers_idle()
        assert payloads == [b"1"]
    async with broker:
        await broker.publish("a", "2")
        await broker.handlers_idle()
    assert payloads == [b"1", b"2"]


def test_run_refuses_a_function_instead_of_its_coroutine():
    with pytest.raises(TypeError, match=r"run\(main\(\)\)"):
        DurableBroker("data").run(asyncio.sleep)
