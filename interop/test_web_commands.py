"""`examples/web_commands.py` sends each command once, while its workers and the broker are killed.

WEB_COMMANDS in the environment sets the number of commands.
"""

import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from interop.support.commander import broker
from interop.support.fleet import FLEET_TIMEOUT_S, FleetDevice, running
from tests.support.cases import nightly_except
from tests.support.manual import blocks
from tests.support.ports import free_port
from tests.support.processes import COMMAND, ProcessGroup
from tests.support.waiting import wait_until

pytestmark = pytest.mark.campaign

EXAMPLE = Path(__file__).parent / "examples" / "web_commands.py"
COMMANDS = int(os.environ.get("WEB_COMMANDS", "160"))
COMMANDS_PER_KILL, DEVICES, WORKERS = 40, 10, 4
SERVERS = {
    "uvicorn": "--port {} --no-access-log",
    "gunicorn": "--bind 127.0.0.1:{} --preload -k uvicorn_worker.UvicornWorker",
}
NAMING_ITS_WORKER = """
import os
from web_commands import app

@app.get("/worker")
async def worker():
    return os.getpid()
"""


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))  # for gunicorn's control socket


class ReplyingDevice(FleetDevice):
    """Replies with the payload of each command."""

    def _received(self, client, userdata, message):
        super()._received(client, userdata, message)
        reply = Properties(PacketTypes.PUBLISH)
        reply.CorrelationData = message.properties.CorrelationData
        client.publish(message.properties.ResponseTopic, message.payload, 1, properties=reply)


def connect(port):
    return closing(http.client.HTTPConnection("127.0.0.1", port, timeout=FLEET_TIMEOUT_S))


def ask(connection, method, path, body=None):
    headers = {"Content-Type": "application/json"}
    connection.request(method, path, body and json.dumps(body), headers)
    response = connection.getresponse()
    return response.status, json.loads(response.read() or "null")


def request(port, *what):
    """Repeat a request until a worker answers."""
    deadline_s = time.monotonic() + FLEET_TIMEOUT_S
    while time.monotonic() < deadline_s:
        with suppress(OSError, http.client.HTTPException), connect(port) as connection:
            return ask(connection, *what)
        time.sleep(0.05)
    raise TimeoutError(what)


def connected_process():
    """Return the process that holds the journal's connection lock."""
    inode = f":{Path('commands.db-lock').stat().st_ino} "
    while True:
        for line in Path("/proc/locks").read_text().splitlines():
            # the lock of an open file description names no process: its pid is -1
            if inode in line and "WRITE" in line and line.split()[1] == "POSIX":
                return int(line.split()[4])
        time.sleep(0.05)


def result_of(n):
    return 200, {"state": "delivered", "reason": "", "reply": f"job {n}"}


def check_every_worker(port):
    checked = set()
    while len(checked) < WORKERS:
        with connect(port) as connection:  # all its requests reach the same worker
            if (worker := ask(connection, "GET", "/worker")) not in checked:
                checked.add(worker)
                for n in range(COMMANDS):
                    assert ask(connection, "GET", f"/commands/{n}") == result_of(n)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc/locks")
@pytest.mark.timeout(300 + COMMANDS // 2)
@pytest.mark.parametrize("server", nightly_except(["gunicorn"], SERVERS))
def test_each_command_arrives_once_and_every_worker_reports_it(server):
    shutil.copy(EXAMPLE, ".")
    Path("served.py").write_text(NAMING_ITS_WORKER)
    Path("broker.yaml").write_text(
        blocks("commander", "yaml")[0] + "    access: {allow_anonymous: true}\n"
    )
    mqtt_port, port = free_port(), free_port()
    serve = f"serve --config broker.yaml --bind 127.0.0.1:{mqtt_port} --admin off".split()
    web = f"-m {server} served:app --workers {WORKERS} {SERVERS[server].format(port)}".split()
    devices = [ReplyingDevice(number, mqtt_port, qos=2) for number in range(DEVICES)]

    def send(n):
        command = {"device": f"dev-{n % DEVICES}", "payload": f"job {n}"}
        assert request(port, "PUT", f"/commands/{n}", command) == (202, {"id": str(n)})

    def kill(pid):
        assert os.getpgid(pid) == website.process.pid
        if pid == website.process.pid:  # with --preload, the first process holds the connection
            website.restart()
        else:
            os.kill(pid, signal.SIGKILL)

    with ExitStack() as stack:
        mqtt_broker = stack.enter_context(closing(ProcessGroup(*COMMAND, *serve)))
        website = ProcessGroup(sys.executable, *web, MQTT_PORT=str(mqtt_port))
        stack.enter_context(closing(website))
        stack.enter_context(running(devices))
        wait_until(
            lambda: all(device.is_subscribed for device in devices), timeout_s=FLEET_TIMEOUT_S
        )
        pool = stack.enter_context(ThreadPoolExecutor(8))
        faults = [
            lambda: kill(request(port, "GET", "/worker")[1]),
            lambda: kill(connected_process()),
            mqtt_broker.restart,
        ]
        for turn, first in enumerate(range(0, COMMANDS, COMMANDS_PER_KILL)):
            numbers = range(COMMANDS)[first : first + COMMANDS_PER_KILL]
            sent_twice = [pool.submit(send, n) for n in numbers for _ in range(2)]
            sent_twice[len(numbers)].result()
            faults[turn % len(faults)]()
            for future in sent_twice:
                future.result()
            for n in numbers:
                assert request(port, "GET", f"/commands/{n}?wait=60") == result_of(n)
        check_every_worker(port)
    assert sum((device.seen for device in devices), Counter()) == Counter(map(str, range(COMMANDS)))


def test_the_example_runs_as_the_manual_prints_it(monkeypatch):
    mqtt_port, port = free_port(), free_port()
    start, use = (text.replace("8000", str(port)) for text in blocks("commander", "sh")[:2])
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with (
        broker(mqtt_port),
        closing(ProcessGroup("sh", "-ec", start, MQTT_PORT=str(mqtt_port))) as shell,
    ):
        assert shell.process.stdout.readline() == b"subscribed\n"
        path = "/commands/order-17"
        assert request(port, "GET", path)[0] == 404
        printed = subprocess.check_output(["sh", "-ec", use], text=True)
        assert printed == blocks("commander", "json")[0].replace("\n", "")
        assert request(port, "PUT", path, {"device": "dev-1", "payload": "close"})[0] == 409
        assert request(port, "PUT", path, {"device": "#", "payload": "open"})[0] == 422
        assert request(port, "DELETE", path)[0] == 204
        assert request(port, "GET", path)[0] == 404
