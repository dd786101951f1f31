"""`examples/web_readings.py` stores every good reading, despite kills, bad payloads and an outage.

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

from tests.support.ports import HOST, free_port, is_listening
from tests.support.processes import background
from tests.support.waiting import wait_until

pytestmark = pytest.mark.campaign

EXAMPLE = Path(__file__).parent / "examples" / "web_readings.py"
KILLS = int(os.environ.get("WEB_READINGS_KILLS", "2"))
DEVICES, READINGS_PER_KILL, TIMEOUT_S = 4, 40, 60


@contextmanager
def application(folder, port):
    command = [sys.executable, "-m", "uvicorn", "web_readings:app", "--port", str(port)]
    with (folder / "log").open("a") as log, background(command, cwd=folder, stderr=log) as process:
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
        return {value for (value,) in db.execute("SELECT value FROM readings")}
    return set()


def rename_table(folder, old, new):
    with closing(sqlite3.connect(folder / "readings.db", timeout=TIMEOUT_S)) as db:
        db.execute(f"ALTER TABLE {old} RENAME TO {new}")


def failed(folder):
    """Whether the handler has failed on a good reading."""
    return "has raised OperationalError" in (folder / "log").read_text()


@pytest.mark.timeout(120 + 30 * KILLS)
def test_every_good_reading_is_stored(tmp_path):
    mqtt_port, http_port, chance = free_port(), free_port(), random.Random(1)  # noqa: S311
    (tmp_path / EXAMPLE.name).write_text(EXAMPLE.read_text().replace("1883", str(mqtt_port)))
    acknowledged, total = [], KILLS * READINGS_PER_KILL
    with ExitStack() as stack:
        devices = [stack.enter_context(device(n, mqtt_port, acknowledged)) for n in range(DEVICES)]
        for first in range(0, total, READINGS_PER_KILL):
            with application(tmp_path, http_port):
                wait_until(lambda: all(one.is_connected() for one in devices))
                if is_outage := first == 0:
                    rename_table(tmp_path, "readings", "hidden")
                devices[0].publish("sensors/bad", chance.choice(["n/a", "", b"\xff"]), qos=1)
                for number in range(first, first + READINGS_PER_KILL):
                    devices[number % DEVICES].publish("sensors/reading", number, qos=1)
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
            wait_until(lambda: is_listening(http_port))
            with urlopen(f"http://{HOST}:{http_port}/counts") as response:
                counts = json.load(response)
            assert counts.keys() == {"sensors/reading"}
            assert counts["sensors/reading"] >= total
            process.terminate()
            process.wait(TIMEOUT_S)
