"""The manual's Django management command, as printed except for its port, with real PostgreSQL."""

import subprocess
import sys
from pathlib import Path

import pytest

from interop.support.postgresql import postgresql
from tests.broker_ext.access.deployment import printed, write
from tests.broker_ext.hosting.programs import listening_port
from tests.support.device import Device
from tests.support.processes import START_S, background
from tests.support.waiting import wait_until

pytestmark = pytest.mark.campaign

SETTINGS = """
SECRET_KEY = "test"
USE_TZ = True
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "fleet"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DATABASES = dict(default=dict(
    ENGINE="django.db.backends.postgresql", NAME="postgres", USER="tester", HOST={host!r},
    CONN_MAX_AGE=600, CONN_HEALTH_CHECKS=True,
))
"""
SET_UP = """
from django.contrib.auth.models import Group, User
from django.core.management import call_command

call_command("migrate", run_syncdb=True)
User.objects.create_user("sensor", password="pw").groups.add(Group.objects.create(name="devices"))
User.objects.create_user("customer", password="pw")
"""
MANAGE = sys.executable, "-m", "django"
SERVER_UNAVAILABLE = 0x88


def create_project(database):
    Path("fleet/management/commands").mkdir(parents=True)
    for file in ("fleet/models.py", "fleet/management/commands/mqtt.py"):
        write(file, printed("frameworks", file).replace("1883", "0"))
    write("settings.py", SETTINGS.format(host=database.address.partition("host=")[2]))
    subprocess.run([*MANAGE, "shell", "-c", SET_UP], check=True)


def test_logins_and_readings_recover_from_a_restart_of_the_database(tmp_path, monkeypatch):
    pytest.importorskip("django")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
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
            assert refusal("sensor", "wrong") == refusal("customer", "pw") != SERVER_UNAVAILABLE
            with device("sensor", "pw") as sensor:
                sensor.deliver("sensors/1", "n/a", "0")
                wait_until(stored)
                database.crash()
                sensor.deliver("sensors/1", *map(str, range(1, 11)))
                during_outage = refusal("sensor", "pw")
                database.start()
                assert during_outage == SERVER_UNAVAILABLE
                sensor.connect().deliver("sensors/1", *map(str, range(11, 21)))
            wait_until(lambda: stored() == list(range(21)))
            process.terminate()
            assert process.wait(START_S) == 0
