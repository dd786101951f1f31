"""Runs successive broker processes on one data directory, with paho clients.

The broker starts as a user would start it, with ``amqtt -c broker.yaml``. While the broker is down,
a test can change, copy or restore the data directory.
"""

import contextlib
import json
import shutil
import signal
import socket
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

import yaml

from tests.storage.engine.raw import Files, Kind
from tests.support.device import Device
from tests.support.ports import HOST, free_port
from tests.support.processes import AMQTT, Program
from tests.support.waiting import REPLY_TIMEOUT_S, wait_until

PROBE: Final = Path(__file__).with_name("probe.py")


class Deployment:
    """A broker process and its folder: configuration, data, log and the probe's output."""

    def __init__(self, folder: Path, kind: Kind, **options: Any) -> None:
        self.folder = folder
        self.kind: Kind = kind
        self.options = options
        self.port = free_port()
        self.devices: list[Device] = []
        self._process: Program | None = None
        shutil.copy(PROBE, folder / "probe.py")

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for device in self.devices:
            device.disconnect()
        self.kill()

    # ------------------------------------------------------------------------ the process

    def start(self, **options: Any) -> Self:
        """Start the broker, and wait until it listens. The options override earlier options."""
        self.options |= options
        amqtt = {k: v for k, v in self.options.items() if k == "session_expiry_interval"}
        probe = {k: v for k, v in self.options.items() if k == "prune_often"}
        durable = {k: v for k, v in self.options.items() if k not in amqtt | probe}
        config = self.folder / "broker.yaml"
        config.write_text(
            yaml.safe_dump(
                {
                    "listeners": {"default": {"type": "tcp", "bind": f"{HOST}:{self.port}"}},
                    "plugins": {
                        "amqtt.plugins.authentication.AnonymousAuthPlugin": {
                            "allow_anonymous": True
                        },
                        "broker_ext.DurableSessionPlugin": {
                            "data": str(self.data),
                            "store": self.kind,
                            **durable,
                        },
                        "probe.Probe": probe,
                    },
                    **amqtt,
                }
            )
        )
        (self.folder / "metrics.json").unlink(missing_ok=True)
        with self.log_file.open("ab") as log:
            fd = log.fileno()
            self._process = Program(AMQTT, "-c", str(config), out=fd, err=fd, folder=self.folder)
        wait_until(self._listens, "the broker does not listen")
        return self

    def _listens(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, self.log()
        with contextlib.suppress(OSError), socket.create_connection((HOST, self.port), 1):
            return (self.folder / "metrics.json").exists()
        return False

    def stop(self) -> Self:
        """Stop the broker gracefully with SIGINT, the only signal that amqtt's script handles."""
        return self._end(signal.SIGINT)

    def kill(self) -> Self:
        """SIGKILL."""
        return self._end(signal.SIGKILL)

    def _end(self, number: signal.Signals) -> Self:
        if self._process is not None:
            self._process.send_signal(number)
            self._process.wait(REPLY_TIMEOUT_S)
            self._process = None
        return self

    def restart(self, **options: Any) -> Self:
        return self.stop().start(**options)

    # --------------------------------------------------------------------------- the data

    @property
    def data(self) -> Path:
        return self.folder / "data"

    @property
    def files(self) -> Files:
        """Direct access to the database files. The broker must be down."""
        assert self._process is None
        return Files(self.kind, self.data)

    def back_up(self) -> Path:
        """Copy the data directory of a stopped broker."""
        assert self._process is None
        copy = self.folder / "copy"
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(self.data, copy)
        return copy

    def restore(self, copy: Path) -> None:
        """Replace the database with a copy, as ``cp`` would, and keep the current sidecar file."""
        assert self._process is None
        sidecar = self.files.sidecar.read_bytes()
        shutil.rmtree(self.data)
        shutil.copytree(copy, self.data)
        self.files.sidecar.write_bytes(sidecar)

    # ---------------------------------------------------------------------- log and metrics

    @property
    def log_file(self) -> Path:
        return self.folder / "broker.log"

    def log(self) -> str:
        return self.log_file.read_text(errors="replace")

    def logged(self, *words: str) -> int:
        """Count the log lines that contain all these words."""
        return sum(all(word in line for word in words) for line in self.log().splitlines())

    @property
    def metrics(self) -> dict[str, Any]:
        """Counters of the process that runs."""
        metrics: dict[str, Any] = json.loads((self.folder / "metrics.json").read_text())
        return metrics

    def resets(self) -> list[dict[str, Any]]:
        """What ``on_durable_session_reset`` was called with, over all processes."""
        file = self.folder / "resets.jsonl"
        lines = file.read_text().splitlines() if file.exists() else []
        return [json.loads(line) for line in lines]

    def counted(self, **expected: Any) -> None:
        """Wait until the counters are as expected."""
        wait_until(
            lambda: expected.items() <= self.metrics.items(),
            f"{self.metrics} is not {expected}",
        )

    # ------------------------------------------------------------------------- the clients

    def device(self, client_id: str, *, clean: bool = False) -> Device:
        device = Device(self.port, client_id, clean=clean)
        self.devices.append(device)
        return device

    def offline_session(self, client_id: str, *filters: str, qos: int = 1) -> Device:
        """Create a persistent session with these subscriptions, and disconnect its client."""
        device = self.device(client_id).connect()
        device.subscribe(*filters, qos=qos)
        return device.disconnect()

    def publish(self, topic: str, *payloads: str, qos: int = 1) -> None:
        """Publish, and wait for every acknowledgement."""
        with self.device("sensor", clean=True) as sensor:
            sensor.deliver(topic, *payloads, qos=qos)
