"""The manual's programs beside Flask and in an image.

Only paths and ports are replaced. The test runs the command of the image itself.
"""

import json
import os
import re
import sys
from pathlib import Path
from urllib.request import Request, urlopen

import pytest
import yaml

from tests.broker_ext.access.deployment import printed, users, write
from tests.support.device import Device
from tests.support.manual import sh
from tests.support.ports import free_port, is_listening
from tests.support.processes import START_S, background, run, serving
from tests.support.waiting import wait_until

INTEROP = Path(__file__).parent

pytestmark = pytest.mark.campaign


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def localized(text, port):
    """Move all files into the working directory, and all listeners to loopback."""
    text = re.sub(r"/var/lib/amqtt-durable|/data", "data", text)
    text = re.sub(r"/(etc|opt|app)/(amqtt-durable/)?(bin/)?", "", text)
    text = re.sub(r":(8883|8080)", ":0", text.replace("0.0.0.0:", "127.0.0.1:"))
    return text.replace(":1883", f":{port}")


def test_the_program_of_the_image_passes_the_health_check(monkeypatch):
    port = free_port()
    dockerfile = localized(printed("containers", "Dockerfile"), port)
    write("backend.py", printed("embedding", "backend.py"))
    write("broker.yaml", localized((INTEROP / "deploy" / "container.yaml").read_text(), port))
    Path("data").mkdir()
    write("data/passwd", users("dev-1"))
    monkeypatch.setenv("AMQTT_DURABLE_DATA", "data")  # as the base image does
    monkeypatch.setenv(*re.search("ENV (.+)=(.+)", dockerfile).groups())
    interpreter, *arguments = json.loads(re.search("ENTRYPOINT (.+)", dockerfile)[1])
    assert interpreter == "python"
    with background([sys.executable, *arguments]) as process:
        wait_until(lambda: is_listening(port), timeout_s=START_S)
        device = Device(port, "dev-1")
        device.paho.username_pw_set("dev-1", "pw")
        with device:
            device.subscribe("cmd/dev-1")
            device.deliver("sensors/dev-1", "21.5")
            assert device.take(1) == [b"off"]
        assert run("health", "--data", str(Path("data").absolute())).code == 0
        process.terminate()
        assert process.wait(START_S) == 0


def test_the_backend_of_compose_attaches_with_only_the_secret(tmp_path, monkeypatch):
    """Each service has a folder for its volume, and the variables of `compose.backend.yaml`."""
    port, admin_port = free_port(), free_port()
    deploy, own_folder = tmp_path / "interop/deploy", tmp_path / "backend"
    for folder in (deploy, own_folder, tmp_path / "data"):
        folder.mkdir(parents=True)
    sh(f"cd {deploy}\n" + printed("containers", "Add the backend").rpartition("docker ")[0])
    compose = yaml.safe_load((INTEROP / "deploy/compose.backend.yaml").read_text())

    def environment(service):
        text = json.dumps(compose["services"][service]["environment"])
        for name in compose["services"][service]["secrets"]:
            file = deploy / compose["secrets"][name]["file"]
            text = text.replace(f"/run/secrets/{name}", str(file))
        return json.loads(text.replace("broker:8080", f"127.0.0.1:{admin_port}"))

    statement = printed("remote", "backend.py, in place of broker = DurableBroker")
    source = re.sub("(?m)^broker = .*", statement, printed("embedding", "backend.py"))
    write(own_folder / "backend.py", source)
    write("broker.yaml", localized((INTEROP / "deploy/container.yaml").read_text(), port))
    write("data/passwd", users("dev-1"))
    variables = os.environ | environment("backend")
    for name, value in environment("broker").items():
        monkeypatch.setenv(name, value)
    device = Device(port, "dev-1")
    device.paho.username_pw_set("dev-1", "pw")
    at = "--data", "data", "--config", "broker.yaml", "--admin", f"127.0.0.1:{admin_port}"
    with serving(*at), device:
        device.subscribe("cmd/dev-1")
        for value, answer in ((21.5, b"off"), (18.5, b"on")):  # the second round is a deploy
            command = [sys.executable, "backend.py"]
            with background(command, cwd=own_folder, env=variables) as process:
                wait_until(lambda: "readings" in run("outbox", "backlog", "--data", "data").out)
                device.deliver("sensors/dev-1", value)
                assert device.take(1) == [answer]
                process.terminate()
                assert process.wait(START_S) == 0


def test_flask_publishes_and_lists_clients_and_retained_messages():
    pytest.importorskip("flask")
    port, http_port = free_port(), free_port()
    text = printed("frameworks", "panel.py").replace("=8000", f"={http_port}")
    write("panel.py", localized(text, port))
    with background([sys.executable, "panel.py"]) as process:
        wait_until(lambda: is_listening(http_port), timeout_s=START_S)
        with Device(port, "lamp") as lamp:
            lamp.subscribe("lamps/7")
            urlopen(Request(f"http://127.0.0.1:{http_port}/lamps/7", b"on", method="PUT")).close()
            assert lamp.take(1) == [b"on"]
            with urlopen(f"http://127.0.0.1:{http_port}/lamps") as answer:
                assert json.load(answer) == {"online": ["lamp"], "states": {"lamps/7": "on"}}
        process.terminate()
        assert process.wait(START_S) == 0
