"""Run with `pytest`. Each test has its own broker and database, and `advance` moves the time."""

import asyncio
import json
import queue
import threading
import time

import paho.mqtt.client as mqtt
import pytest
from backend import HERE, broker
from database import create_tables
from fastapi.testclient import TestClient
from paho.mqtt.publish import single
from web import app

from broker_ext.testing import advance, dead_letters, isolated


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", f"sqlite+aiosqlite:///{tmp_path}/test.db")
    asyncio.run(create_tables())
    with isolated(broker, config=HERE / "broker.yaml"), TestClient(app) as client:
        yield client


def wait(client, duration):
    client.portal.call(advance, broker, duration)


def measure(client, device, moisture, *, age_s=0, retain=False):
    """Publish as a device, because the program's own messages are no sign of life."""
    payload = json.dumps({"moisture": moisture, "measured": time.time() - age_s})
    single(f"sensors/{device}", payload, 1, retain, hostname="127.0.0.1", port=broker.port)
    client.portal.call(broker.handlers_idle)


def column(client, name):
    return {device["name"]: device[name] for device in client.get("/devices").json()}


def test_the_newest_valid_reading_is_listed(client):
    measure(client, "roses", 31.5)
    measure(client, "roses", 20, age_s=3600)
    measure(client, "roses", 140)
    assert column(client, "moisture") == {"roses": 31.5}
    assert len(client.portal.call(dead_letters, broker, "readings")) == 1


@pytest.fixture
def valve(client):  # noqa: ARG001 - the broker must run
    """The valve `roses`. Calling the fixture returns the valve's next command."""
    commands, subscribed = queue.Queue(), threading.Event()
    device = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "roses")
    device.on_connect = lambda *_: device.subscribe("cmd/roses", qos=1)
    device.on_subscribe = lambda *_: subscribed.set()
    device.on_message = lambda _client, _userdata, message: commands.put(message.payload)
    device.connect("127.0.0.1", broker.port)
    device.loop_start()
    assert subscribed.wait(20)
    yield lambda: commands.get(timeout=20)
    device.disconnect()
    device.loop_stop()


def test_a_valve_closes_once_after_the_latest_request(client, valve):
    client.post("/devices/roses/open?minutes=5")
    client.post("/devices/roses/open?minutes=20")
    wait(client, "15m")
    client.post("/devices/roses/open?minutes=20")
    wait(client, "1h")
    assert [valve() for _ in range(4)] == [b"open", b"open", b"open", b"close"]


def test_a_request_reports_a_valve_that_has_never_connected(client):
    assert client.post("/devices/lawn/open?minutes=5").json() == "pending (no_subscriber)"


def test_a_device_is_silent_until_its_next_reading(client):
    measure(client, "roses", 30)
    measure(client, "lawn", 30)
    wait(client, "6m")
    measure(client, "lawn", 29)
    wait(client, "6m")
    assert column(client, "is_silent") == {"lawn": False, "roses": True}
    measure(client, "roses", 28)
    assert column(client, "is_silent") == {"lawn": False, "roses": False}


def test_only_a_new_reading_is_live(client):
    measure(client, "retained", 10, retain=True)
    with client.stream("GET", "/live") as response:
        events = (json.loads(line[5:]) for line in response.iter_lines() if line[:5] == "data:")
        assert next(events)["readings"] == {}  # the stream has subscribed
        measure(client, "queued", 20, age_s=3600)
        measure(client, "roses", 30, retain=True)
        assert next(list(event["readings"]) for event in events if event["readings"]) == ["roses"]
