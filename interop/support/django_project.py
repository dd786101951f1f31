"""A Django project in the current folder, with the manual's model, command and view."""

import subprocess
import sys
from pathlib import Path

from interop.support.sqlite import Sqlite
from tests.broker_ext.access.deployment import printed, write

MANAGE = sys.executable, "-m", "django"
"""Needs DJANGO_SETTINGS_MODULE=settings in the environment."""
COMMAND = "fleet/management/commands/mqtt.py"

SETTINGS = """
SECRET_KEY = "test"
USE_TZ = True
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "fleet"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DATABASES = dict(default=dict({connection}, CONN_MAX_AGE=600, CONN_HEALTH_CHECKS=True))
"""
SET_UP = """
from django.contrib.auth.models import Group, User
from django.core.management import call_command

call_command("migrate", run_syncdb=True)
User.objects.create_user("sensor", password="pw").groups.add(Group.objects.create(name="devices"))
User.objects.create_user("customer", password="pw")
"""


def connection_to(database):
    if isinstance(database, Sqlite):
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": database.file}
    host = database.address.partition("host=")[2]
    engine = "django.db.backends.postgresql"
    return {"ENGINE": engine, "NAME": "postgres", "USER": "tester", "HOST": host}


def create_project(database):
    """Create the files, the tables, the device `sensor` and the user `customer`."""
    Path(COMMAND).parent.mkdir(parents=True)
    for file in ("fleet/models.py", "fleet/views.py", COMMAND):
        write(file, printed("frameworks", file).replace("1883", "0"))
    write("settings.py", SETTINGS.format(connection=connection_to(database)))
    subprocess.run([*MANAGE, "shell", "-c", SET_UP], check=True)
