"""The manual's Django command and view, as printed except for the port, with real PostgreSQL."""

import subprocess
from pathlib import Path

import pytest

from interop.support.django_project import COMMAND, MANAGE, create_project
from interop.support.postgresql import postgresql
from tests.broker_ext.access.deployment import printed, write
from tests.broker_ext.hosting.programs import listening_port
from tests.support.device import Device
from tests.support.ports import free_port
from tests.support.processes import START_S, background, serving
from tests.support.waiting import wait_until

pytestmark = pytest.mark.campaign

POST = """
from django.contrib.auth.models import User
from django.test import RequestFactory
from fleet.views import switch

request = RequestFactory().post("/", {"state": "on"})
request.user = User(is_superuser=True)
print(switch(request, "sensor").status_code)
"""
NOT_AUTHORIZED = 0x87


def post_to_the_view():
    return int(subprocess.check_output([*MANAGE, "shell", "--verbosity=0", "-c", POST]))


@pytest.fixture(autouse=True)
def _in_the_project(tmp_path, monkeypatch):
    pytest.importorskip("django")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")


def test_logins_and_readings_recover_from_a_restart_of_the_database():
    log = Path("log")

    def device(user, password):
        made = Device(port, user)
        made.paho.username_pw_set(user, password)
        return made

    def refusal(user, password):
        refused = device(user, password)
        try:
            return refused.connect_refused()
        finally:
            refused.disconnect()

    def stored():
        return sorted(value for (value,) in database.rows("SELECT value FROM fleet_reading"))

    with postgresql() as database:
        create_project(database)
        with log.open("w") as err, background([*MANAGE, "mqtt"], stderr=err) as process:
            port = listening_port(log.read_text)
            assert refusal("sensor", "wrong") == refusal("customer", "pw") == NOT_AUTHORIZED
            with device("sensor", "pw") as sensor:
                sensor.deliver("sensors/1", "n/a", "0")
                wait_until(stored)
                database.crash()
                sensor.deliver("sensors/1", *map(str, range(1, 11)))
                during_outage = device("sensor", "pw").connect_closed()
                database.start()
                assert during_outage.session_present_flags == []
                sensor.connect().deliver("sensors/1", *map(str, range(11, 21)))
            wait_until(lambda: stored() == list(range(21)))
            assert post_to_the_view() == 202
            process.terminate()
            assert process.wait(START_S) == 0


def test_a_device_stays_connected_and_gets_commands_while_the_attached_command_is_down(tmp_path):
    port = free_port()
    write("broker.yaml", printed("frameworks", "broker.yaml").replace("1883", str(port)))
    files = "--config", f"{tmp_path}/broker.yaml", "--data", f"{tmp_path}/amqtt-durable-data"
    sensor = Device(port, "sensor")
    sensor.paho.username_pw_set("sensor", "pw")
    with postgresql() as database:
        create_project(database)
        command = Path(COMMAND)
        command.write_text(command.read_text().replace('bind="127.0.0.1:0"', "attach=True"))
        with serving(*files), background([*MANAGE, "mqtt"], stderr=subprocess.PIPE) as first:
            assert any(b"attached to the broker" in line for line in first.stderr)
            with sensor:
                sensor.subscribe("cmd/sensor")
                first.kill()
                sensor.deliver("sensors/1", "7")
                assert post_to_the_view() == 202
                assert sensor.take(1) == [b"on"]
            with background([*MANAGE, "mqtt"]):
                wait_until(lambda: database.rows("SELECT value FROM fleet_reading") == [(7,)])
        assert post_to_the_view() == 503
