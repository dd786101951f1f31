"""A pytest plugin that hides the user's settings from the tests and the programs that they start.

Tests run the manual's commands as printed. With AMQTT_DURABLE_DATA, for example, these commands
would change the user's own store. pyproject.toml loads this plugin, so it also covers interop/.
"""

import os
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

SETTINGS = (
    # the broker
    "AMQTT_DURABLE_",
    "NOTIFY_SOCKET",
    "WATCHDOG_",
    # the examples, and their servers
    "BROKER_ATTACH",
    "DATABASE_URL",
    "DJANGO_",
    "GUNICORN_",
    "MAX_BYTES",
    "MQTT_",
    "PG",
    "SESSION_EXPIRY",
    "UVICORN_",
    "WEB_CONCURRENCY",
    # the output of commands
    "COLUMNS",
    "FORCE_COLOR",
    "TTY_COMPATIBLE",
)
"""Environment variables that begin with one of these names are removed."""

FOR_TESTS = {"AMQTT_DURABLE_LONG", "AMQTT_DURABLE_REPLAY", "AMQTT_DURABLE_SEED"}
"""These variables configure the tests themselves, and stay."""


def pytest_configure(config):
    patch, empty = pytest.MonkeyPatch(), TemporaryDirectory(ignore_cleanup_errors=True)
    config.add_cleanup(patch.undo)
    config.add_cleanup(empty.cleanup)
    for name in os.environ.keys() - FOR_TESTS:
        if name.startswith(SETTINGS):
            patch.delenv(name)

    # mosquitto_pub and mosquitto_sub read a default host and login from this folder. The tests that
    # install packages still need pip's settings, and the proxy.
    users = Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config").expanduser()
    Path(empty.name, "pip").symlink_to(users / "pip")
    patch.setenv("XDG_CONFIG_HOME", empty.name)
    direct = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if direct != "*":
        patch.setenv("no_proxy", ",".join(filter(None, (direct, "localhost", "127.0.0.1"))))
