"""Runs the code blocks of the README's quick start and of the page on containers."""

import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from amqtt.broker import Broker
from paho.mqtt import publish, subscribe

from interop.support.terminals import Terminals
from tests.broker_ext.access.deployment import printed
from tests.support.manual import blocks, made_by, sh
from tests.support.ports import free_port
from tests.support.processes import run, serving
from tests.support.waiting import TIMEOUT_S, wait_until

ROOT = Path(__file__).parents[1]
DEPLOY = ROOT / "interop" / "deploy"

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(180)]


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


def compose_config(folder):
    """Return what Docker Compose reads in a folder. That needs no engine."""
    commands = [["docker-compose"], ["docker", "compose"]]
    for command in (one for one in commands if shutil.which(one[0])):
        version = subprocess.run([*command, "version"], capture_output=True, check=False).stdout
        if version.startswith(b"Docker Compose"):  # version 1 has another name, and no `name`
            break
    else:
        pytest.skip("there is no Docker Compose here")
    return yaml.safe_load(subprocess.check_output([*command, "config"], cwd=folder))


def test_docker_compose_accepts_the_compose_file():
    service = compose_config(DEPLOY)["services"]["broker"]
    assert Path(service["build"]["context"], service["build"]["dockerfile"]).is_file()
    assert Path(service["volumes"][0]["source"]).is_file()


def test_the_backend_of_compose_shares_a_secret_and_no_volume_with_the_broker(tmp_path):
    folder = shutil.copytree(DEPLOY, tmp_path / "interop/deploy")
    sh(f"cd {folder}\n" + printed("containers", "Add the backend").rpartition("docker ")[0])
    config = compose_config(folder)
    broker, backend = config["services"]["broker"], config["services"]["backend"]
    assert broker["secrets"] == backend["secrets"]
    (secret,) = (Path(one["file"]) for one in config["secrets"].values())
    assert secret.is_file()
    assert not secret.is_relative_to(folder), "the build would copy the secret into the image"
    volumes = [{one["source"] for one in service["volumes"]} for service in (broker, backend)]
    assert not set.intersection(*volumes)


def outside_a_container(text):
    """The commands that Compose would run in the container, with `data` for its volume."""
    inside = r"^docker compose (?:exec broker|run --entrypoint (\S+) --rm broker) (.*)$"
    commands = re.findall(inside, text, re.MULTILINE)
    assert commands
    return "\n".join(" ".join(command) for command in commands).replace("/data", "data")


@pytest.mark.campaign
def test_the_compose_commands_and_configuration_work_outside_a_container():
    first_start, operating = map(outside_a_container, blocks("containers", "sh")[:2])
    port = free_port()
    config = (DEPLOY / "container.yaml").read_text().replace("/data", "data")
    config = config.replace("0.0.0.0:1883", f"127.0.0.1:{port}")
    Path("broker.yaml").write_text(config.replace("0.0.0.0:8080", "127.0.0.1:0"))
    files = [yaml.safe_load(file.read_text()) for file in DEPLOY.glob("compose*.yaml")]
    variables = {name for file in files for name in file["services"]["broker"]["environment"]}
    assert variables == set(re.findall(r"\$\{(\w+)", config))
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
