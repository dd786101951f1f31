"""The manual's commands that install with uv, as printed. They need a package index."""

import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import paho.mqtt.client as mqtt
import pytest
import yaml
from paho.mqtt import publish, subscribe

from tests.support.manual import blocks
from tests.support.ports import HOST, free_port
from tests.support.processes import background

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(600)]

PACKAGE = os.environ.get("TESTS_WHEEL", str(Path(__file__).parents[1]))
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
BASE_PYTHON = Path(sys.executable).resolve()


@pytest.fixture(autouse=True)
def _in_a_new_terminal(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS", "never")
    monkeypatch.setenv("UV_LINK_MODE", "symlink")  # the cache is on another file system


def localized(commands):
    return commands.replace("../amqtt-durable", shlex.quote(PACKAGE)).replace("3.15", PYTHON)


def output_of(commands):
    return subprocess.check_output(["sh", "-ec", localized(commands)], text=True)


def test_the_override_adds_the_package_beside_a_new_websockets():
    output_of(f"uv init --bare --name app --python {BASE_PYTHON}")
    Path(".python-version").write_text(str(BASE_PYTHON))
    with Path("pyproject.toml").open("a") as project:
        project.write(f"\n{blocks('install', 'toml')[0]}")
    output_of("uv add 'websockets>=17.4'")
    assert "amqtt-durable" in output_of(blocks("install", "sh")[0])
    assert "websockets==15.0.1" not in output_of("uv pip freeze")

    port = free_port()
    listeners = {"default": {"type": "ws", "bind": f"{HOST}:{port}"}}
    plugins = {"broker_ext.DurableSessionPlugin": {"access": {"allow_anonymous": True}}}
    Path("broker.yaml").write_text(yaml.safe_dump({"listeners": listeners, "plugins": plugins}))
    serve = [".venv/bin/amqtt-durable", "serve", "--config", "broker.yaml", "--admin", "off"]
    client = {"hostname": HOST, "port": port, "transport": "websockets", "protocol": mqtt.MQTTv5}
    with background(serve, stdout=subprocess.PIPE, text=True) as broker:
        assert broker.stdout.readline().startswith("listening on")
        publish.single("state", b"on", qos=1, retain=True, **client)
    with background(serve, stdout=subprocess.PIPE, text=True) as broker:
        assert broker.stdout.readline().startswith("listening on")
        assert subscribe.simple("state", qos=1, **client).payload == b"on"


def test_uvx_runs_the_broker():
    command = shlex.split(localized(blocks("install", "sh")[1]))
    command += ["--bind", f"{HOST}:0", "--admin", "off"]
    with background(command, stop=signal.SIGTERM, stdout=subprocess.PIPE, text=True) as broker:
        assert broker.stdout.readline().startswith("listening on")


def add_managed_python(folder):
    """Put this Python where uv would have downloaded one. Returns the new installation."""
    listed = output_of(f"uv python list --only-downloads --python-preference managed {PYTHON}")
    installation = folder / listed.split()[0]
    (installation / "bin").mkdir(parents=True)
    shutil.copy(BASE_PYTHON, installation / "bin" / f"python{PYTHON}")
    (installation / "lib").symlink_to(Path(sys.base_prefix, "lib"))
    return installation


@pytest.mark.linux("systemd")
def test_the_environment_of_the_service_has_no_python_from_a_home_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    in_home = add_managed_python(tmp_path / "home/uv/python")
    monkeypatch.setenv("PATH", str(in_home / "bin"), prepend=os.pathsep)
    in_opt = add_managed_python(tmp_path / "opt/uv-python")
    commands = blocks("production", "sh")[0].replace("/opt/", f"{tmp_path}/opt/")
    python, pip = output_of(f"{commands}command -v python\ncommand -v pip").splitlines()
    assert Path(python).resolve().is_relative_to(in_opt)
    assert Path(pip).parent == tmp_path / "opt/amqtt-durable/bin"
