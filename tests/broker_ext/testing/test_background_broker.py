"""``broker_ext.testing`` serves synchronous tests with real clients."""

import queue
import time

import paho.mqtt.client as mqtt
import pytest
from amqtt.errors import BrokerError, PluginError
from paho.mqtt import publish

from broker_ext import DurableBroker, MessagesLost
from broker_ext.client import Follower, session_status
from broker_ext.testing import BackgroundBroker, isolated
from broker_ext.testing.fixtures import mqtt_broker  # noqa: F401

# ruff: noqa: F811 - fixtures


def test_a_device_resumes_and_is_told_of_409_and_410(mqtt_broker):
    statuses = queue.Queue()

    def on_connect(_client, _userdata, flags, reason, found):
        if not reason.is_failure:  # a broker that is stopping refuses the device
            statuses.put(session_status(flags, found))

    device = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "lamp", protocol=mqtt.MQTTv5)
    device.on_connect = on_connect
    device.reconnect_delay_set(0.05, 0.05)
    properties = mqtt.Properties(mqtt.PacketTypes.CONNECT)
    properties.SessionExpiryInterval = 3600
    device.connect(mqtt_broker.host, mqtt_broker.port, clean_start=False, properties=properties)
    device.loop_start()
    try:
        assert str(statuses.get(timeout=20)) == "new"
        mqtt_broker.restart()
        assert str(statuses.get(timeout=20)) == "resumed"
        mqtt_broker.new_generation()
        assert str(statuses.get(timeout=20)) == "unchecked (409 generation-changed)"
        mqtt_broker.forget("lamp")
        assert str(statuses.get(timeout=20)) == "reset (410 deleted)"
    finally:
        device.disconnect()
        device.loop_stop()


def test_kick_disconnects_a_client(mqtt_broker):
    device = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "lamp", reconnect_on_failure=False)
    events = queue.Queue()
    device.on_connect = lambda *_: events.put("connected")
    device.on_disconnect = lambda *_: events.put("disconnected")
    device.connect(mqtt_broker.host, mqtt_broker.port)
    device.loop_start()
    try:
        assert events.get(timeout=20) == "connected"
        assert (mqtt_broker.kick("lamp"), mqtt_broker.kick("nobody")) == (True, False)
        assert (events.get(timeout=20), mqtt_broker.clients()) == ("disconnected", {})
    finally:
        device.loop_stop()


def test_an_inline_subscription_is_told_of_409_and_keeps_its_backlog(mqtt_broker):
    async def receive(count):
        async with mqtt_broker.plugin.subscribe("app", "a") as messages:
            return [(await anext(messages)).payload for _ in range(count)]

    mqtt_broker.run(receive(0))
    mqtt_broker.run(mqtt_broker.plugin.publish("a", "queued"))
    mqtt_broker.new_generation()
    with pytest.raises(MessagesLost, match="409 generation-changed"):
        mqtt_broker.run(receive(1))
    assert mqtt_broker.run(receive(1)) == [b"queued"]


def test_a_follower_gets_the_brokers_time_and_the_publishers_properties(mqtt_broker):
    own = [("time-ms", "7")]
    with Follower("a", mqtt_broker.host, mqtt_broker.port) as messages:
        for qos in (0, 1):
            before = time.time()
            mqtt_broker.run(mqtt_broker.plugin.publish("a", qos=qos, user_properties=own))
            message = next(messages)
            assert before - 3 < message.time.timestamp() < time.time() + 3
            assert message.properties.UserProperty[2 if qos else 0 :] == own


def test_mistakes_are_raised_in_the_callers_thread(mqtt_broker):
    with pytest.raises(LookupError, match="no session"):
        mqtt_broker.forget("nobody")
    with pytest.raises(BrokerError), BackgroundBroker(port=mqtt_broker.port):
        pass
    with pytest.raises(PluginError, match="max_inflight"), BackgroundBroker(max_inflight=0):
        pass


@pytest.mark.parametrize("access", [{}, None, {"allow_anonymous": False}])
def test_setting_access_refuses_anonymous_clients(access):
    with BackgroundBroker(access=access) as broker, pytest.raises(Exception, match="authorized"):
        publish.single("a", qos=1, port=broker.port)


async def test_an_isolated_broker_uses_none_of_the_applications_configuration(tmp_path):
    access = {"password_file": tmp_path / "missing"}
    application = DurableBroker(tmp_path / "data", bind="127.0.0.1:0", access=access)
    for _ in range(2):
        with isolated(application, max_inflight=3):
            async with application, application.subscribe("app", "a") as messages:
                assert not messages.session_present
                assert application.plugin.config.max_inflight == 3
                with pytest.raises(RuntimeError, match="already running"), isolated(application):
                    pass
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(BrokerError, match="missing"):
        await application.__aenter__()


def test_handlers_are_added_and_awaited_without_an_event_loop():
    broker, early, late = BackgroundBroker(), [], []
    broker.handler("early", "a")(lambda message: early.append(message.payload))
    with broker:
        broker.publish("a", "1")
        broker.handler("late", "a")(lambda message: late.append(message.payload))
        publish.single("a", "2", qos=1, port=broker.port)
        broker.handlers_idle()
        broker.restart()
        broker.publish("a", "3", qos=0)
        broker.handlers_idle()
        assert (early, late) == ([b"1", b"2", b"3"], [b"2", b"3"])
