"""The manual's programs beside Flask, under the systemd unit and in an image.

Only paths and ports are replaced. The tests run the commands of the unit and the image themselves.
"""

import json
import re
import signal
import socket
import sys
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from tests.broker_ext.access.deployment import Authority, printed, users, write
from tests.support.device import Device
from tests.support.ports import free_port, is_listening
from tests.support.processes import START_S, background, run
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


def install(page, config, command, port):
    """Write a page's program, its configuration and a user. Return the command that starts it."""
    write("backend.py", localized(printed(page, "backend.py"), port))
    write("broker.yaml", localized(config, port))
    Path("data").mkdir()
    write("data/passwd", users("dev-1"))
    interpreter, *arguments = (localized(word, port) for word in command)
    assert interpreter == "python"
    return [sys.executable, *arguments]


def assert_handles_a_reading(port):
    device = Device(port, "dev-1")
    device.paho.username_pw_set("dev-1", "pw")
    with device:
        device.deliver("sensors/dev-1", "21.5")
    wait_until(lambda: "sensors/dev-1 b'21.5'" in Path("output").read_text())


@pytest.mark.linux("systemd")
def test_the_program_under_the_unit_becomes_ready_and_survives_a_reload(monkeypatch):
    port = free_port()
    started = re.search("ExecStart=(.+)", printed("production", "override.conf"))[1].split()
    command = install("production", printed("production", "broker.yaml"), started, port)
    Authority("ca").issue("server")
    write("acl", (INTEROP / "examples" / "fleet.acl").read_text())
    write("denied", "")
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.settimeout(START_S)
        systemd.bind("notify")
        with Path("output").open("w") as output, background(command, stdout=output) as process:
            assert systemd.recv(4096).startswith(b"READY=1\n")
            process.send_signal(signal.SIGHUP)
            assert_handles_a_reading(port)
            process.terminate()
            assert process.wait(START_S) == 0


def test_the_program_of_the_image_passes_the_health_check():
    port = free_port()
    started = json.loads(re.search("ENTRYPOINT (.+)", printed("containers", "Dockerfile"))[1])
    config = (INTEROP / "deploy" / "container.yaml").read_text()
    command = install("containers", config, started, port)
    with Path("output").open("w") as output, background(command, stdout=output) as process:
        wait_until(lambda: is_listening(port), timeout_s=START_S)
        assert_handles_a_reading(port)
        assert run("health", "--data", str(Path("data").absolute())).code == 0
        process.terminate()
        assert process.wait(START_S) == 0


def test_flask_publishes_and_lists_clients_and_retained_messages():
    pytest.importorskip("flask")
    port, http_port = free_port(), free_port()
    text = printed("embedding", "panel.py").replace("=8000", f"={http_port}")
    write("panel.py", localized(text, port))
    with background([sys.executable, "panel.py"]):
        wait_until(lambda: is_listening(http_port), timeout_s=START_S)
        with Device(port, "lamp") as lamp:
            lamp.subscribe("lamps/7")
            urlopen(Request(f"http://127.0.0.1:{http_port}/lamps/7", b"on", method="PUT")).close()
            assert lamp.take(1) == [b"on"]
            with urlopen(f"http://127.0.0.1:{http_port}/lamps") as answer:
                assert json.load(answer) == {"online": ["lamp"], "states": {"lamps/7": "on"}}
