"""``advance`` and ``FakeMessage``, with which users test their timers."""

from datetime import timedelta

import pytest

from broker_ext import DurableBroker
from broker_ext.testing import BackgroundBroker, FakeMessage, advance, isolated
from tests.support.device import Device
from tests.support.processes import run
from tests.support.waiting import wait_until


def recording(*filters):
    broker, received = DurableBroker(), []
    broker.handler("record", *filters)(lambda message: received.append(message.payload))
    return broker, received


def test_a_message_becomes_due_in_real_time_and_after_advance_across_a_restart():
    with BackgroundBroker() as running, Device(running.port, "valve") as valve:
        valve.subscribe("cmd/#")
        running.publish("cmd/a", "later", delay="1d")
        running.publish("cmd/a", "last", delay="3d")
        running.publish("cmd/a", "cancelled", delay="1d", key="a")
        running.publish("cmd/a", "soon", delay="20ms")
        assert valve.take(1) == [b"soon"]
        assert [running.cancel("a"), running.cancel("a")] == [True, False]
        running.advance("2d")
        assert valve.take(1) == [b"later"]
        assert valve.session_present_flags == [False]
        valve.settle()
        valve.disconnect()
        running.stop()
        with pytest.raises(RuntimeError, match="call it after start"):
            running.advance("1h")
        running.start()
        running.advance("25h")
        assert valve.connect().take(1) == [b"last"]


def test_advance_halts_for_a_handler_that_delays_itself_and_for_retries(caplog):
    broker, ticks = DurableBroker(), []

    @broker.handler("clock", "tick", retry=["30m"])
    def tick(message):
        ticks.append(message)
        if len(ticks) == 2:
            raise OSError
        message.publish("tick", delay="1h", key="tick")

    with BackgroundBroker.of(broker) as running:
        running.publish("tick")
        running.advance("60.75h", raise_errors=False)
    assert len(ticks) == 62
    assert "loop" not in caplog.text


async def test_the_async_form_and_cancel():
    broker, received = recording("cmd/#")
    with isolated(broker):
        async with broker:
            await broker.publish("cmd/a", "close", delay=timedelta(hours=1))
            await broker.publish("cmd/a", "cancelled", delay=3600, key="a")
            assert await broker.cancel("a")
            with pytest.raises(RuntimeError, match="await cancel"):
                broker.cancel_blocking("a")
            with pytest.raises(ValueError, match="negative"):
                await advance(broker, -1)
            await advance(broker, "30m")
            assert received == []
            await advance(broker, "30m")
            assert received == [b"close"]


async def test_the_time_of_a_real_broker_cannot_be_moved(tmp_path):
    async with DurableBroker(tmp_path, bind="127.0.0.1:0") as broker:
        with pytest.raises(RuntimeError, match=r"broker_ext\.testing"):
            await advance(broker, 1)


@pytest.mark.thorough
def test_a_retained_value_that_a_bridge_fetches_is_no_sign_of_life():
    broker, events = recording("$events/active/#")
    with BackgroundBroker() as hub:
        hub.publish("s/dead", "old", retain=True)
        hub.publish("s/alive", "old", retain=True)
        topics = [{"pattern": "s/#", "direction": "in", "qos": 1}]
        bridges = {"hub": {"addresses": [f"mqtt://127.0.0.1:{hub.port}"], "topics": topics}}
        with BackgroundBroker.of(broker, silence={"s/+": "1h"}, bridges=bridges) as running:
            wait_until(lambda: len(running.retained("s/+")) == 2)
            with Device(hub.port, "device") as device:
                device.publish("s/alive", "new", retain=True)
                wait_until(lambda: running.retained("s/alive") == {"s/alive": b"new"})
            running.handlers_idle()
    assert [b'"source":"s/alive"' in one for one in events] == [True]


@pytest.mark.thorough
def test_an_encrypted_store_shows_no_key_payload_or_source(tmp_path):
    data, keys = tmp_path / "data", tmp_path / "keys"
    assert run("keygen", str(keys)).code == 0
    options = {"data": data, "seal_key_file": keys, "seal_topics": True, "silence": {"s/+": "1h"}}
    with BackgroundBroker(**options) as running, Device(running.port, "device") as device:
        running.publish("cmd/secret-topic", "secret-payload", delay="1d", key="secret-key")
        device.deliver("s/secret-silent", "1")
        running.advance("2h")
        device.deliver("s/secret-active", "1")
        running.restart()
        assert not any(b"secret-" in one.read_bytes() for one in data.iterdir() if one.is_file())
        assert running.cancel("secret-key")


def test_a_fake_message_records_delays_and_cancels():
    message = FakeMessage("motion/hall", 1)
    message.cancel("alarm")
    message.ack()  # does nothing after an answer
    message.publish("cmd/lamp", "on")
    message.publish("cmd/lamp", "off", delay="2m", key="lamp")
    assert message.cancelled == ["alarm"]
    timings = [(one.delay, one.key) for one in message.answers]
    assert timings == [(None, None), (timedelta(minutes=2), "lamp")]
    message.reject()
    assert message.cancelled == []
    with pytest.raises(RuntimeError, match="cancel"):
        message.cancel("alarm")
