"""``plugin.publish``, and the subscription as the plugin offers it."""

import asyncio

import pytest

from broker_ext import Entry, StoreUnavailable
from broker_ext.wire import Property
from tests.support.amqtt_broker import running
from tests.support.waiting import REPLY_TIMEOUT_S


@pytest.mark.promise("P1")
async def test_a_message_is_stored_with_its_properties_when_publish_returns(tmp_path):
    properties = {
        "content_type": "text/plain",
        "response_topic": "replies",
        "correlation_data": b"\xff",
        "user_properties": [("a", "1"), ("a", "2")],
    }
    async with running(tmp_path) as broker, broker.plugin.subscribe("app", "cmd") as messages:
        await broker.plugin.publish("cmd", "öffnen", qos=2, retain=True, expiry=600, **properties)
        assert (await broker.core.store.log()).head == 1
        message = await anext(messages)
        assert {name: getattr(message, name) for name in properties} == properties
        device = await broker.subscriber(b"device", (b"cmd", 2), version=5)
        (packet,) = await device.publishes(1)
        assert (packet.payload, packet.qos, packet.retain) == ("öffnen".encode(), 2, True)
        assert 500 < packet.properties.get(Property.MESSAGE_EXPIRY_INTERVAL) <= 600


async def test_an_invalid_message_is_refused_and_not_published(tmp_path):
    cases = [
        (ValueError, {"topic": "a/#"}),
        (ValueError, {"topic": "$events/a"}),
        (ValueError, {"qos": 3}),
        (ValueError, {"expiry": 0}),
        (ValueError, {"response_topic": "+"}),
        (ValueError, {"payload": bytes(17 << 20)}),
        (ValueError, {"user_properties": [("a", "b")] * 5000}),
        (TypeError, {"user_properties": {"a": 1}}),
        (TypeError, {"payload": None}),
        (TypeError, {"topic": b"a"}),
    ]
    async with running(tmp_path) as broker:
        for error, arguments in cases:
            with pytest.raises(error):
                await broker.plugin.publish(**{"topic": "a"} | arguments)
        assert broker.core.metrics.published == 0


async def test_the_broker_must_run_in_the_callers_event_loop(tmp_path):
    async with running(tmp_path) as broker:
        plugin = broker.plugin
        with pytest.raises(RuntimeError, match="another event loop"):
            await asyncio.to_thread(asyncio.run, plugin.publish("a"))
    with pytest.raises(RuntimeError, match="not running"):
        plugin.subscribe("app", "a")


async def test_waiting_calls_end_when_the_broker_stops_without_their_commit(tmp_path, monkeypatch):
    monkeypatch.setattr("broker_ext.broker.DRAIN_S", 0.05)
    async with running(tmp_path) as broker:
        plugin = broker.plugin
        async with plugin.subscribe("app", "a"):
            pass
        await broker.core.committer.drain()
        submitted = asyncio.Event()
        monkeypatch.setattr(broker.core.store, "submit", lambda *_: submitted.set())
        calls = asyncio.gather(
            plugin.publish("a", "1"),
            plugin.context.broadcast_message("a", b"2", 1),
            plugin.context.retain_message("a", b"3", 1),
            plugin.context.broadcast_message("a", b"4"),
            return_exceptions=True,
        )
        await submitted.wait()
    *errors, without_qos = await asyncio.wait_for(calls, REPLY_TIMEOUT_S)
    for error in errors:
        assert isinstance(error, RuntimeError)
        assert "may not have stored" in str(error)
    assert without_qos is None


async def test_a_workers_report_ends_when_the_broker_stops_on_a_failed_disk(tmp_path, monkeypatch):
    monkeypatch.setattr("broker_ext.broker.DRAIN_S", 0.05)
    failed = asyncio.Event()

    def fail(_batch, done):
        asyncio.get_running_loop().call_soon(done, StoreUnavailable("the disk has failed"))
        failed.set()

    async with running(tmp_path) as broker:
        await broker.plugin.producer("mail").enqueue(Entry(0, b"a", b"1", 1))
        worker = broker.plugin.worker("mail")
        (message,) = (await worker.claim()).messages
        monkeypatch.setattr(broker.core.store, "submit", fail)
        report = asyncio.create_task(worker.done(message))
        await failed.wait()
    with pytest.raises(StoreUnavailable, match="closed"):
        await asyncio.wait_for(report, REPLY_TIMEOUT_S)
