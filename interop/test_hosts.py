"""The programs in hosts/ embed amqtt in different styles. Each runs on plain amqtt as a control.

With the plugin, a program delivers a queued message to paho after SIGKILL, or refuses to start.
"""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from paho.mqtt import MQTTException, publish
from pwdlib.hashers.argon2 import Argon2Hasher

from tests.support.device import Device
from tests.support.ports import HOST, free_port
from tests.support.processes import background
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.campaign]

HOSTS = Path(__file__).with_name("hosts")

DURABLE = [
    "own_server",
    "own_checks",
    "relay_by_plugin",
    "old_config",
    "session_db",
    "background_thread",
    "eager_tasks",
]


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_users("device", "backend")


def write_users(*names):
    hashed = Argon2Hasher(time_cost=1, memory_cost=8, parallelism=1).hash("pw")
    Path("passwd").write_text("".join(f"{name}:{hashed}\n" for name in names), encoding="utf-8")


def command(name, port, *flags):
    return [sys.executable, HOSTS / f"{name}.py", str(port), *flags]


@contextmanager
def running(name, *flags):
    """Run a host program, and kill it at the end of the block."""
    port = free_port()
    with background(command(name, port, *flags), stdout=subprocess.PIPE) as process:
        assert process.stdout.readline().strip() == b"ready"
        yield SimpleNamespace(name=name, port=port)


def refusal(name):
    started = command(name, free_port(), "--durable")
    ended = subprocess.run(started, capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, ended.stdout) == (1, "")
    return ended.stderr


@contextmanager
def connected(host, user):
    client = Device(host.port, user, reconnects=True)
    client.paho.username_pw_set(user, "pw")
    with client:
        yield client


def send_command(host):
    """Send one command that must arrive, after trying what the host has to refuse."""
    if host.name != "old_config":
        wrong = {"username": "backend", "password": "wrong"}
        with pytest.raises(MQTTException, match="Not authorized"):
            publish.single("commands/door", "forged", 1, hostname=HOST, port=host.port, auth=wrong)
    with connected(host, "backend") as backend:
        if host.name == "own_checks":
            backend.publish_all("commands/forbidden", [b"forbidden"], lambda _: 1)
        if host.name.startswith("relay"):
            backend.subscribe("relayed", qos=1).publish("requests", b"open", 1)
            wait_until(lambda: backend.received, "the request is not relayed")
        else:
            backend.publish_all("commands/door", [b"open"], lambda _: 1)


def expect_command(device):
    wait_until(lambda: device.received, "no command")
    device.settle()
    assert device.payloads == [b"open"]


def run_control(name):
    with running(name) as host, connected(host, "device") as device:
        device.subscribe("commands/#", qos=1)
        send_command(host)
        expect_command(device)


@pytest.mark.parametrize("name", [*DURABLE, "relay_by_override"])
def test_the_program_works_on_plain_amqtt(name):
    run_control(name)


@pytest.mark.parametrize("name", DURABLE)
def test_with_the_plugin_a_queued_message_survives_a_kill(name):
    with running(name, "--durable") as host:
        with connected(host, "device") as device:
            device.subscribe("commands/#", qos=1)
        send_command(host)
    with running(name, "--durable") as host, connected(host, "device") as device:
        assert device.session_present_flags == [True]
        expect_command(device)


def test_files_are_read_again_after_the_main_thread_has_returned():
    with running("background_thread", "--durable") as host:
        write_users("newcomer")
        with connected(host, "newcomer") as newcomer:
            assert newcomer.is_online


def test_overriding_broadcast_message_is_refused_with_the_advice_to_use_a_plugin():
    said = refusal("relay_by_override")
    assert "overrides Broker._broadcast_message()" in said
    assert "use a plugin with on_broker_message_broadcast()" in said


def test_amqtt_0_11_is_refused_with_the_command_that_upgrades_it(tmp_path, monkeypatch):
    pip = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--target", tmp_path / "old"]
    subprocess.run([*pip, "amqtt==0.11.3", "passlib"], check=True)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "old"), prepend=os.pathsep)
    run_control("old_config")
    assert 'amqtt 0.11.3: run `pip install "amqtt>=0.12.2,<0.13"`' in refusal("old_config")
