"""Runs the code blocks of the README's quick start, the tutorial and the page on containers."""

import asyncio
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from amqtt.broker import Broker
from paho.mqtt import publish, subscribe

from tests.support.manual import PAGES, blocks, made_by, sh
from tests.support.ports import free_port
from tests.support.processes import run, serving
from tests.support.waiting import TIMEOUT_S, wait_until

ROOT = Path(__file__).parents[1]
DEPLOY = ROOT / "interop" / "deploy"

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(180)]


class Terminals:
    """The reader's two terminals. The programs in them default to a free port instead of 1883."""

    def __init__(self, folder):
        self.port = free_port()
        self.broker = None
        ours = shlex.quote(str(Path(sys.executable).with_name("amqtt-durable")))
        options = f"--bind 127.0.0.1:{self.port} --admin 127.0.0.1:0"
        scripts = {"amqtt-durable": f'[ $1 != serve ] || set -- "$@" {options}\nexec {ours} "$@"'}
        for name in ("mosquitto_pub", "mosquitto_sub"):
            program = shutil.which(name) or pytest.skip(f"there is no {name} here")
            scripts[name] = f'exec {program} -h 127.0.0.1 -p {self.port} "$@"'
        folder.mkdir()
        for name, script in scripts.items():
            (folder / name).write_text(f"#!/bin/sh\n{script}\n")
            (folder / name).chmod(0o755)
        path = os.pathsep.join((str(folder), str(Path(sys.executable).parent), os.environ["PATH"]))
        self._options = {"env": {**os.environ, "PATH": path}, "stdout": subprocess.PIPE}

    def type(self, commands):
        """Run commands and return their output. A final broker replaces the running broker."""
        *earlier, last = commands.splitlines()
        if last not in {"amqtt-durable serve", "python thermostat.py"}:
            arguments = ["sh", "-ec", commands]
            return subprocess.run(arguments, check=True, text=True, **self._options).stdout
        self.stop(signal.SIGINT)
        arguments = ["sh", "-ec", "\n".join((*earlier, f"exec {last} 2>&1"))]
        self.broker = subprocess.Popen(arguments, text=True, **self._options)
        return next(line for line in self.broker.stdout if re.search("listening on .*; data", line))

    def stop(self, number):
        if self.broker is not None:
            self.broker.send_signal(number)
            self.broker.communicate(timeout=TIMEOUT_S)


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def terminals(tmp_path):
    opened = Terminals(tmp_path / "bin")
    yield opened
    opened.stop(signal.SIGKILL)


def test_the_readme_quick_start_delivers_a_message_after_a_kill(terminals):
    readme = (ROOT / "README.md").read_text()
    install, _, crash, receive, *_ = re.findall(r"```sh\n(.*?)```", readme, re.DOTALL)
    serve = install.rpartition("&& ")[2]
    terminals.type(serve)
    terminals.type(crash)
    assert terminals.broker.wait(TIMEOUT_S) == -signal.SIGKILL
    terminals.type(serve)
    assert terminals.type(receive) == "open\n"


async def test_the_plugin_entry_of_the_readme_makes_a_program_durable(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    port = free_port()

    async def with_new_broker(client, *arguments, **options):
        config = made_by(str(ROOT / "README"), "config")
        config["listeners"]["default"]["bind"] = f"127.0.0.1:{port}"
        broker = Broker(config)
        await broker.start()
        try:
            return await asyncio.to_thread(client, *arguments, port=port, qos=1, **options)
        finally:
            await broker.shutdown()

    await with_new_broker(publish.single, "door", b"open", retain=True)
    assert (await with_new_broker(subscribe.simple, "door")).payload == b"open"


@pytest.mark.campaign
def test_the_tutorial_prints_the_documented_output(terminals):
    page = (PAGES / "tutorial.md").read_text()
    printed, compared = "", 0
    for language, text in re.findall(r"```(\w+)\n(.*?)```", page, re.DOTALL):
        if language == "python":
            program = text.replace("1883", str(terminals.port))
            name = text.splitlines()[0].removeprefix("# ")
            Path(name).write_text(program.replace('admin="on"', 'admin={"bind": "127.0.0.1:0"}'))
        elif language == "sh":
            printed = terminals.type(text)
        else:
            expected = ".*".join(map(re.escape, re.split(r" ?\.\.\.\s", text)))
            assert re.fullmatch(expected, printed, re.DOTALL), printed
            compared += 1
    assert compared == 5


def test_docker_compose_accepts_the_compose_file():
    commands = [["docker-compose"], ["docker", "compose"]]
    for command in (one for one in commands if shutil.which(one[0])):
        version = subprocess.run([*command, "version"], capture_output=True, check=False).stdout
        if version.startswith(b"Docker Compose"):  # version 1 has another name, and no `name`
            break
    else:
        pytest.skip("there is no Docker Compose here")
    read = subprocess.check_output([*command, "-f", DEPLOY / "compose.yaml", "config"])
    service = yaml.safe_load(read)["services"]["broker"]
    assert Path(service["build"]["context"], service["build"]["dockerfile"]).is_file()
    assert Path(service["volumes"][0]["source"]).is_file()


def outside_a_container(text):
    """The commands that Compose would run in the container, with `data` for its volume."""
    inside = r"^docker compose (?:exec broker|run --entrypoint (\S+) --rm broker) (.*)$"
    commands = re.findall(inside, text, re.MULTILINE)
    assert commands
    return "\n".join(" ".join(command) for command in commands).replace("/data", "data")


@pytest.mark.campaign
def test_the_compose_commands_and_configuration_work_outside_a_container():
    first_start, operating = map(outside_a_container, blocks("containers", "sh"))
    port = free_port()
    config = (DEPLOY / "container.yaml").read_text().replace("/data", "data")
    config = config.replace("0.0.0.0:1883", f"127.0.0.1:{port}")
    Path("broker.yaml").write_text(config.replace("0.0.0.0:8080", "127.0.0.1:0"))
    variables = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["broker"]
    assert set(variables["environment"]) == set(re.findall(r"\$\{(\w+)", config))
    Path("data").mkdir()
    sh(first_start, typed="one\n")
    at = ("--data", "data", "--config", "broker.yaml")
    with serving(*at, "--admin", "127.0.0.1:0"):
        sh(operating, typed="two\n")
        wait_until(lambda: "reloaded" in run("events", "--data", "data").out)
        publish.single(
            "t", hostname="127.0.0.1", port=port, auth={"username": "sensor-2", "password": "two"}
        )
    environment = {**os.environ, "SESSION_EXPIRY": "30d", "MAX_BYTES": "10GB"}
    check = [Path(sys.executable).with_name("amqtt-durable"), "serve", *at, "--check-config"]
    subprocess.run(check, env=environment, check=True)


def test_the_image_has_a_numeric_user_and_the_cluster_extra():
    text = (DEPLOY / "Containerfile").read_text()
    (user,) = re.findall(r"^USER ([1-9]\d*):\d+$", text, re.MULTILINE)
    assert f"--uid {user} " in text
    assert "'/source[cluster]'" in text
