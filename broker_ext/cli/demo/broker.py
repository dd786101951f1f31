"""The broker of the demo: a real `amqtt -c broker.yaml` process, to be killed and started again."""

import contextlib
import random
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final, Self

import yaml

HOST: Final = "127.0.0.1"
UP_S: Final = 20.0
"""How long a start may take: less than a second usually, more on a busy machine."""
LOG_TAIL_LINES: Final = 15
CONNECT: Final = b"\x10\x16\x00\x04MQTT\x04\x02\x00\x05\x00\x0ademo-probe"  # 3.1.1, clean session
CONNACK: Final = b"\x20\x02\x00\x00"


class DemoFailed(Exception):
    """The demo could not be carried out; the text is for a person."""


def free_ports(count: int) -> list[int]:
    """Return unused ports below the ephemeral range.

    A client that dials an unused ephemeral port can connect to itself, and so occupy the broker's
    port.
    """
    found: list[int] = []
    for port in random.SystemRandom().sample(range(20_000, 32_000), k=100):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((HOST, port))
            found.append(port)
    return found[:count]


class BrokerProcess:
    """One broker on one directory and port, across restarts.

    As a context manager it leaves no process behind.

    folder: The directory of broker.yaml and broker.log.
    plugins: The `plugins` section, as a user of amqtt writes it.
    """

    def __init__(self, folder: Path, plugins: dict[str, Any]) -> None:
        self.log = folder / "broker.log"
        (self.port,) = free_ports(1)
        self._config = folder / "broker.yaml"
        self._plugins = plugins
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    @property
    def pid(self) -> int | None:
        """The id of the running process, or None if the broker is not running."""
        return self._process.pid if self._process and self._process.poll() is None else None

    def start(self) -> None:
        """Start a process, and wait until it answers. Raises DemoFailed with the end of its log."""
        listeners = {"default": {"type": "tcp", "bind": f"{HOST}:{self.port}"}}
        config = {"listeners": listeners, "plugins": self._plugins}
        self._config.write_text(yaml.safe_dump(config, sort_keys=False), encoding="utf-8")
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(  # noqa: S603 - our own interpreter and file
                [sys.executable, "-m", "amqtt.scripts.broker_script", "-c", str(self._config)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self._config.parent,
                start_new_session=True,  # Ctrl-C must reach only the demo
            )
        self.wait()

    def wait(self) -> None:
        """Wait until the process answers a CONNECT. Raises DemoFailed."""
        end_s = time.monotonic() + UP_S
        while not self._answers():
            if self.pid is None:
                raise DemoFailed(f"the broker ended at once; {self._log_tail()}")
            # amqtt's script lives on after a failed start, without a listener
            if time.monotonic() > end_s or "Broker startup failed" in self._log_tail():
                self.kill()
                raise DemoFailed(f"the broker does not answer; {self._log_tail()}")
            time.sleep(0.01)

    def _answers(self) -> bool:
        """Return whether the broker answers a CONNECT.

        A successful TCP connect is not enough, because a process that is being killed may close its
        listening socket last.
        """
        try:
            with socket.create_connection((HOST, self.port), timeout=1) as probe:
                probe.sendall(CONNECT)
                with probe.makefile("rb") as answer:
                    return answer.read(len(CONNACK)) == CONNACK
        except OSError:
            return False

    def kill(self) -> None:
        """Kill the process, and wait until it is gone."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def _log_tail(self) -> str:
        lines = self.log.read_text(encoding="utf-8", errors="replace").splitlines()
        return "its log ends:\n" + "\n".join(lines[-LOG_TAIL_LINES:])
