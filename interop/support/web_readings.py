"""Runs `examples/web_readings.py` under uvicorn, as its docstring says."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import mkdtemp
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import paho.mqtt.client as mqtt

from tests.support.device import Device
from tests.support.ports import HOST, free_port, is_listening
from tests.support.processes import background, run
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 90


def install_wheel(target: Path) -> Path:
    """Install the package without its dependencies into a folder, and return that folder."""
    wheel = os.environ.get("TESTS_WHEEL", ROOT)  # `.ci/run` has built the wheel already
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps"]
    subprocess.run([*pip, "--target", target, wheel], check=True)
    where = [sys.executable, "-c", "import broker_ext; print(broker_ext.__file__)"]
    environment = os.environ | {"PYTHONPATH": str(target)}
    found = subprocess.check_output(where, cwd=target.parent, env=environment, text=True)
    assert found.startswith(str(target))
    return target


def keep_qos_2_state(client: mqtt.Client) -> None:
    """Work around a fault of paho, which the manual's page `libraries` lists.

    After a failed attempt to reconnect, paho publishes a message again that has had its PUBREC.
    """
    reconnect = client.reconnect

    def reconnect_with_state() -> mqtt.MQTTErrorCode:
        for message in list(client._out_messages.values()):
            if message.state == mqtt.mqtt_ms_resend_pubrel:
                message.state = mqtt.mqtt_ms_wait_for_pubcomp
        return reconnect()

    client.reconnect = reconnect_with_state


class Backend:
    """The example in a folder of its own, on free ports.

    packages: a folder from ``install_wheel``, or None for the package of this environment.
    """

    def __init__(self, folder: Path, database_url: str, packages: Path | None = None) -> None:
        self.log = folder / "log"
        self._folder = folder
        self._mqtt_port, self._http_port = free_port(), free_port()
        self._environment = os.environ | {"DATABASE_URL": database_url}
        examples = ROOT / "interop" / "examples"
        if packages is not None:
            self._environment["PYTHONPATH"] = str(packages)
            examples = packages / "broker_ext" / "docs" / "examples"
        for name in ("web_readings.py", "web_readings.acl", "web_readings.yaml"):
            text = (examples / name).read_text()
            (folder / name).write_text(text.replace("1883", str(self._mqtt_port)))

    @contextmanager
    def broker(self) -> Iterator[None]:
        """Run the broker of the attached example during a block."""
        command = [Path(sys.executable).with_name("amqtt-durable"), "serve", "--admin", "off"]
        command += ["--config", "web_readings.yaml"]
        with background(command, cwd=self._folder, env=self._environment):
            wait_until(lambda: is_listening(self._mqtt_port), timeout_s=TIMEOUT_S)
            yield

    @contextmanager
    def running(self, attached_workers: int = 0) -> Iterator[subprocess.Popen[bytes]]:
        """Run the example during a block, and then kill all its processes."""
        command = [sys.executable, "-m", "uvicorn", "web_readings:app", "--no-access-log"]
        command += ["--port", str(self._http_port), "--app-dir", str(self._folder)]
        command += ["--workers", str(attached_workers or 1)]
        environment = self._environment | {"BROKER_ATTACH": "1" if attached_workers else ""}
        elsewhere = mkdtemp(dir=self._folder)  # the working directory must not matter
        with (
            self.log.open("a") as log,
            background(
                command, cwd=elsewhere, env=environment, stderr=log, start_new_session=True
            ) as process,
        ):
            try:
                wait_until(
                    lambda: is_listening(self._http_port) or process.poll() is not None,
                    timeout_s=TIMEOUT_S,
                )
                assert process.poll() is None, self.log.read_text()
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        wait_until(lambda: not is_listening(self._http_port))

    def request(self, method: str, path: str) -> Any:
        """Return the JSON of a response, or the status code of an error."""
        request = Request(f"http://{HOST}:{self._http_port}{path}", method=method)
        try:
            with urlopen(request, timeout=TIMEOUT_S) as response:  # noqa: S310
                return json.loads(response.read() or "null")
        except HTTPError as error:
            with error:
                return error.code

    def device(self, name: str, password: str, *, reconnects: bool = False) -> Device:
        """Return a device that is not connected yet."""
        device = Device(self._mqtt_port, name, reconnects=reconnects)
        device.paho.username_pw_set(name, password)
        device.paho.reconnect_delay_set(0.1, 0.1)
        keep_qos_2_state(device.paho)
        return device

    def register(self, name: str, *, reconnects: bool = False) -> Device:
        """Create a login, and return its device."""
        password = self.request("POST", f"/devices/{name}")["password"]
        return self.device(name, password, reconnects=reconnects)

    def dead_letters(self) -> list[dict[str, Any]]:
        data = str(self._folder / "amqtt-durable-data")
        ended = run("outbox", "dead-letters", "--json", "--limit", "100000", "--data", data)
        assert ended.code == 0, ended.err
        return json.loads(ended.out)
