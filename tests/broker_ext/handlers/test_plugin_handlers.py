"""A program that builds its own amqtt broker gets handlers from the plugin."""

import asyncio

import pytest
from amqtt.broker import Broker

from broker_ext import DurableSessionPlugin
from tests.support.amqtt_broker import Running, configuration, running
from tests.support.waiting import until


async def test_a_handler_is_subscribed_before_the_first_client(tmp_path):
    broker = Broker(configuration(tmp_path))
    plugin, received = DurableSessionPlugin.of(broker), []

    @plugin.handler("app", "s/#")
    async def store(message):
        received.append(message.payload)

    await broker.start()
    try:
        assert plugin.broker.inline.open[b"$inline/app"]._peer.is_open
        sensor = await Running(broker).connect(b"sensor", clean=True)
        await sensor.deliver(b"s/1", b"1")
        await plugin.handlers_idle()
        sensor.abort()
    finally:
        await broker.shutdown()
    assert received == [b"1"]


async def test_a_call_that_runs_at_a_stop_can_publish_and_is_not_repeated(tmp_path):
    calls = []

    async def relay(message):
        calls.append(message.payload)
        await asyncio.sleep(0.05)
        await broker.plugin.publish("relayed", message.payload)

    async with running(tmp_path) as broker:
        await (await broker.subscriber(b"device", b"relayed")).disconnect()
        broker.plugin.handler("app", "s/#")(relay)
        await broker.plugin.handlers_idle()
        await broker.plugin.publish("s/1", "1")
        await until(lambda: calls)
    async with running(tmp_path) as broker:
        broker.plugin.handler("app", "s/#")(relay)
        await broker.plugin.handlers_idle()
        assert await (await broker.connect(b"device")).payloads(1) == calls == [b"1"]


async def test_a_call_that_fails_as_the_stop_begins_leaves_its_message_queued(tmp_path):
    calls, is_signalled = [], asyncio.Event()

    async def compute(message):
        calls.append(message.payload)
        await is_signalled.wait()
        raise ValueError("the same signal has ended the process pool")

    async with running(tmp_path) as broker:
        broker.plugin.handler("app", "s/#", reject_on=ValueError)(compute)
        await broker.plugin.handlers_idle()
        await broker.plugin.publish("s/1", "1")
        await until(lambda: calls)
        is_signalled.set()
        await broker.plugin.on_broker_pre_shutdown()
    async with running(tmp_path) as broker:
        broker.plugin.handler("app", "s/#")(lambda message: calls.append(message.payload))
        await broker.plugin.handlers_idle()
    assert calls == [b"1", b"1"]


async def test_a_name_has_one_use(tmp_path):
    async with running(tmp_path) as broker:
        plugin = broker.plugin
        plugin.handler("app", "s/#")(print)
        with pytest.raises(ValueError, match="already a handler"):
            plugin.handler("app", "t/#")(print)
        with pytest.raises(RuntimeError, match="already open"):
            await plugin.subscribe("app", "t/#").__aenter__()
        with pytest.raises(TypeError, match="needs a name"):
            plugin.handler(print)


async def test_the_plugin_takes_typed_handlers_and_subscriptions(tmp_path):
    got = []
    async with running(tmp_path) as broker:
        broker.plugin.handler("app", "s/{room}", payload=float)(got.append)
        await broker.plugin.handlers_idle()
        async with broker.plugin.subscribe(None, "s/{room}", payload=float) as messages:
            await broker.plugin.publish("s/hall", "n/a")
            await broker.plugin.publish("s/hall", "21.5")
            await broker.plugin.handlers_idle()
            got.append(await anext(messages))
    assert [(one.data, one.params) for one in got] == [(21.5, {"room": "hall"})] * 2
