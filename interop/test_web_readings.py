"""`examples/web_readings.py` stores every acknowledged reading, although it is killed.

WEB_READINGS_KILLS in the environment sets the number of kills.
"""

import json
import os
import random
import sqlite3
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from urllib.request import urlopen

import paho.mqtt.client as mqtt
import pytest

from tests.support.ports import HOST, free_port
from tests.support.processes import background
from tests.support.waiting import wait_until

pytestmark = pytest.mark.campaign

EXAMPLE = Path(__file__).parent / "examples" / "web_readings.py"
KILLS = int(os.environ.get("WEB_READINGS_KILLS", "2"))
DEVICES, READINGS_PER_KILL, TIMEOUT_S = 4, 160, 60


@contextmanager
def application(folder, port, stdout=None):
    command = [sys.executable, "-m", "uvicorn", "web_readings:app", "--port", str(port)]
    with background(command, cwd=folder, stdout=stdout) as process:
        yield process


@contextmanager
def device(number, port, acknowledged):
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, f"sensor-{number}", clean_session=False)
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
        return {int(payload) for (payload,) in db.execute("SELECT payload FROM readings")}
    return set()


@pytest.mark.timeout(120 + 30 * KILLS)
def test_no_acknowledged_reading_is_missing_after_kills(tmp_path):
    mqtt_port, http_port, chance = free_port(), free_port(), random.Random(1)  # noqa: S311
    (tmp_path / EXAMPLE.name).write_text(EXAMPLE.read_text().replace("1883", str(mqtt_port)))
    acknowledged, total = [], KILLS * READINGS_PER_KILL
    with ExitStack() as stack:
        devices = [stack.enter_context(device(n, mqtt_port, acknowledged)) for n in range(DEVICES)]
        # This message is stored as soon as the subscription exists.
        devices[0].publish("sensors/first", -1, qos=1, retain=True)
        for first in range(0, total, READINGS_PER_KILL):
            with application(tmp_path, http_port):
                wait_until(lambda: stored(tmp_path))
                for number in range(first, first + READINGS_PER_KILL):
                    devices[number % DEVICES].publish("sensors/reading", number, qos=1)
                kill_at = first + chance.randrange(2, READINGS_PER_KILL)
                wait_until(lambda kill_at=kill_at: len(acknowledged) >= kill_at)
        with application(tmp_path, http_port) as process:
            devices[0].publish("sensors/last", total, qos=1)
            wait_until(lambda: stored(tmp_path) == set(range(-1, total + 1)))
            with urlopen(f"http://{HOST}:{http_port}/counts") as response:
                assert json.load(response)["sensors/reading"] >= total
            process.terminate()
            process.wait(TIMEOUT_S)


def test_a_reading_is_stored_after_a_database_error(tmp_path):
    port, output = free_port(), tmp_path / "output"
    (tmp_path / EXAMPLE.name).write_text(EXAMPLE.read_text().replace("1883", str(port)))
    with (
        output.open("w") as stdout,
        application(tmp_path, free_port(), stdout),
        device(0, port, []) as sensor,
        closing(sqlite3.connect(tmp_path / "readings.db")) as db,
    ):
        sensor.publish("sensors/first", 0, qos=1, retain=True)
        wait_until(lambda: stored(tmp_path))
        db.execute("ALTER TABLE readings RENAME TO hidden")
        sensor.publish("sensors/reading", 1, qos=1)
        wait_until(lambda: "trying again" in output.read_text())
        db.execute("ALTER TABLE hidden RENAME TO readings")
        wait_until(lambda: stored(tmp_path) == {0, 1})
