"""Runs Mosquitto, imports its files, and serves the result."""

import re
import shlex
import signal
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.manual import PAGES
from tests.support.ports import free_port, is_listening
from tests.support.processes import background, run, serving
from tests.support.waiting import wait_until


@pytest.fixture
def port(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return free_port()


@contextmanager
def mosquitto(port, more):
    conf = f"user root\npersistence true\nset_tcp_nodelay true\n{more}\nlistener {port} 127.0.0.1\n"
    Path("mosquitto.conf").write_text(conf)
    with background(["mosquitto", "-c", "mosquitto.conf"], stop=signal.SIGTERM):
        wait_until(lambda: is_listening(port))
        yield


def import_and_serve():
    """Run the commands of the manual."""
    page = (PAGES / "mosquitto.md").read_text().replace("/etc/mosquitto/", "")
    *imports, serve = (shlex.split(line) for line in re.findall(r"(?m)^amqtt-durable (.*)", page))
    for arguments in imports:
        ended = run(*arguments)
        assert ended.code == 0, ended
    print(ended.out)
    return serving(*serve[1:], "--log-level", "error")  # nobody reads the pipe of its log
