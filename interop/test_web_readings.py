"""`examples/web_readings.py` stores every good reading, despite kills, bad payloads and an outage.

WEB_READINGS_KILLS in the environment sets the number of kills.
"""

import json
import os
import random
import shutil
import sqlite3
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from urllib.request import urlopen

import paho.mqtt.client as mqtt
import pytest

from tests.support.device import Device
from tests.support.ports import HOST, free_port, is_listening
from tests.support.processes import background
from tests.support.waiting import wait_until

pytestmark = pytest.mark.campaign

EXAMPLE = Path(__file__).parent / "examples" / "web_readings.py"
KILLS = int(os.environ.get("WEB_READINGS_KILLS", "2"))
DEVICES, READINGS_PER_KILL, TIMEOUT_S = 4, 40, 60


def install(folder, mqtt_port):
    (folder / EXAMPLE.name).write_text(EXAMPLE.read_text().replace("1883", str(mqtt_port)))
    shutil.copy(EXAMPLE.with_name("fleet.acl"), folder)


def request(port, path, body=None):
    """Send a GET request, or a POST request if there is a body."""
    with urlopen(f"http://{HOST}:{port}{path}", body) as response:
        return json.load(response)


def register(port, name):
    """Return the user name and the password of a new device."""
    return name, request(port, f"/devices/{name}", b"")["password"]


@contextmanager
def application(folder, port):
    command = [sys.executable, "-m", "uvicorn", "web_readings:app", "--port", str(port)]
    with (folder / "log").open("a") as log, background(command, cwd=folder, stderr=log) as process:
        wait_until(lambda: is_listening(port), timeout_s=TIMEOUT_S)
        yield process


@contextmanager
def device(name, password, port, acknowledged):
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, clean_session=False)
    client.username_pw_set(name, password)
    client.on_publish = lambda _client, _userdata, packet_id, *_: acknowledged.append(packet_id)
    client.reconnect_delay_set(0.1, 0.1)
    client.connect_async(HOST, port)
    client.loop_start()
    try:
        yield client
    finally:
        client.disconnect()
        client.loop_stop()


def stored(folder):
    with closing(sqlite3.connect(folder / "readings.db")) as db, suppress(sqlite3.OperationalError):
        return {value for (value,) in db.execute("SELECT value FROM readings")}
    return set()


def rename_table(folder, old, new):
    with closing(sqlite3.connect(folder / "readings.db", timeout=TIMEOUT_S)) as db:
        db.execute(f"ALTER TABLE {old} RENAME TO {new}")


def failed(folder):
    """Whether the handler has failed on a good reading."""
    return "OperationalError" in (folder / "log").read_text()


@pytest.mark.timeout(120 + 30 * KILLS)
def test_every_good_reading_is_stored(tmp_path):
    mqtt_port, http_port, chance = free_port(), free_port(), random.Random(1)  # noqa: S311
    install(tmp_path, mqtt_port)
    names = [f"sensor-{number}" for number in range(DEVICES)]
    acknowledged, total = [], KILLS * READINGS_PER_KILL
    with ExitStack() as stack:
        devices = []
        for first in range(0, total, READINGS_PER_KILL):
            with application(tmp_path, http_port):
                if not devices:
                    for name in names:
                        client = device(*register(http_port, name), mqtt_port, acknowledged)
                        devices.append(stack.enter_context(client))
                wait_until(lambda: all(one.is_connected() for one in devices))
                if is_outage := first == 0:
                    rename_table(tmp_path, "readings", "hidden")
                devices[0].publish("sensors/sensor-0", chance.choice(["n/a", "", b"\xff"]), qos=1)
                for number in range(first, first + READINGS_PER_KILL):
                    sender = number % DEVICES
                    devices[sender].publish(f"sensors/{names[sender]}", number, qos=1)
                if is_outage:
                    wait_until(lambda: failed(tmp_path))
                    rename_table(tmp_path, "hidden", "readings")
                kill_at = first + chance.randrange(2, READINGS_PER_KILL)
                wait_until(lambda kill_at=kill_at: len(acknowledged) >= kill_at)
            wait_until(lambda: not any(one.is_connected() for one in devices))
        with application(tmp_path, http_port) as process:
            # On a slow disk, the handler needs long for its backlog, so wait for each step.
            while len(before := stored(tmp_path)) < total:
                wait_until(lambda before=before: stored(tmp_path) > before, timeout_s=TIMEOUT_S)
            assert stored(tmp_path) == set(range(total))
            counts = request(http_port, "/counts")
            assert counts.keys() == {f"sensors/{name}" for name in names}
            assert sum(counts.values()) >= total
            process.terminate()
            process.wait(TIMEOUT_S)


def test_a_device_logs_in_is_listed_and_acknowledges_a_command_after_a_kill(tmp_path):
    def send(name):
        return request(http_port, f"/devices/{name}/commands?payload=on", b"")["id"]

    def state(command):
        return request(http_port, f"/commands/{command}")["state"]

    mqtt_port, http_port = free_port(), free_port()
    install(tmp_path, mqtt_port)
    lamp, curious = Device(mqtt_port, "lamp"), Device(mqtt_port, "curious")
    with application(tmp_path, http_port):
        credentials = register(http_port, "lamp")
        lamp.paho.username_pw_set("lamp", "wrong")
        assert lamp.connect_refused() == 0x87
        lamp.paho.username_pw_set(*credentials)
        with lamp:
            lamp.subscribe("cmd/lamp")
            assert request(http_port, "/online") == ["lamp"]
        wait_until(lambda: request(http_port, "/online") == [])
        curious.paho.username_pw_set(*register(http_port, "curious"))
        unheard = send("nobody")
        wait_until(lambda: state(unheard) == "dropped")
        with curious:
            curious.subscribe("cmd/#")
            queued = send("lamp")
            curious.settle()
        assert (state(queued), curious.payloads) == ("no receipt", [])
    with application(tmp_path, http_port), lamp:
        assert lamp.take(1) == [b"on"]
        wait_until(lambda: state(queued) == "delivered")
