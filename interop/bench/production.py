"""Measures what the production page's setup costs: `python -m interop.bench.production`.

The broker has that page's configuration and certificate, and the manual's backend is attached.
1,000 devices each send one reading a minute, which the backend stores and answers with a command.
The devices either stay connected, or wake for each reading. Needs Linux and openssl.
"""

import argparse
import itertools
import resource
import socket
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from broker_ext.wire import (
    DISCONNECT,
    Connack,
    Connect,
    Decoder,
    Puback,
    Publish,
    Suback,
    encode,
)
from interop.bench.brokers import cpu_seconds
from interop.bench.client import ANSWER_S, HOST, RECV_BYTES, Lost, subscribe_packet
from interop.bench.table import median, number, table
from interop.bench.week.deployment import Deployment
from interop.bench.week.history import DEVICES, INTERVAL_MS
from tests.support.manual import blocks

READING: Final = b"18.5".ljust(200)
QOS_1_FLAGS: Final = 0x02
READINGS_PER_S: Final = 1000 / INTERVAL_MS
DAY_S: Final = 86_400
KEYS: Final = {"rsa": ["rsa:2048"], "p256": ["ec", "-pkeyopt", "ec_paramgen_curve:P-256"]}


class Heater:
    """A device with TLS, a password and a persistent session. Each method waits for the broker."""

    def __init__(self, deployment: Deployment, name: str) -> None:
        self._deployment, self._name = deployment, name

    def connect(self) -> None:
        deployment, name = self._deployment, self._name
        plain = socket.create_connection((HOST, deployment.port), ANSWER_S)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket = deployment.tls.wrap_socket(plain, server_hostname="localhost")
        self._decoder = Decoder(server=False, version=4)
        user, password = name.encode(), deployment.passwords[name].encode()
        self._exchange(encode(Connect(4, user, False, 3600, user, password)), Connack)
        self._exchange(subscribe_packet(f"cmd/{name}", 1), Suback)

    def report(self) -> None:
        reading = Publish(QOS_1_FLAGS, f"sensors/{self._name}".encode(), 1, READING)
        self._exchange(encode(reading), Puback, Publish)

    def leave(self) -> None:
        with self._socket:
            self._socket.sendall(DISCONNECT)

    def wake(self) -> None:
        self.connect()
        self.report()
        self.leave()

    def _exchange(self, data: bytes, *answers: type) -> None:
        self._socket.sendall(data)
        missing = set(answers)
        while missing:
            if not (received := self._socket.recv(RECV_BYTES)):
                raise Lost("closed by the broker")
            for packet in self._decoder.feed(received):
                missing.discard(type(packet))
                if isinstance(packet, Publish):
                    self._socket.sendall(encode(Puback(packet.packet_id)))


def _prepare(folder: Path, key: str) -> Deployment:
    deployment = Deployment(folder)
    deployment.handlers = ["readings"]
    backend = next(text for text in blocks("embedding", "python") if "# backend.py\n" in text)
    attached = backend.replace("DurableBroker(", "DurableBroker(attach=True, ")
    (folder / "backend.py").write_text(attached, "utf-8")
    request = ["openssl", "req", "-x509", "-nodes", "-subj", "/CN=localhost", "-newkey", *KEYS[key]]
    files = ["-keyout", "key.pem", "-out", "cert.pem"]
    subprocess.run([*request, *files], cwd=folder, check=True, capture_output=True)
    deployment.tls = ssl.create_default_context(cafile=folder / "cert.pem")
    return deployment


def _usage(deployment: Deployment) -> tuple[float, int]:
    """Return the CPU seconds and the written bytes of the broker and the program together."""
    pids = [process.pid for process in deployment.processes.values()]
    counters = (Path(f"/proc/{pid}/io").read_text("ascii") for pid in pids)
    written = sum(int(text.partition("write_bytes:")[2].split()[0]) for text in counters)
    return sum(map(cpu_seconds, pids)), written


def _turn(
    deployment: Deployment, heaters: Iterator[Heater], act: Callable[[Heater], None], readings: int
) -> tuple[float, float]:
    """Return the percentage of a core, and the GB that a day at this rate writes."""
    cpu_before_s, written_before = _usage(deployment)
    due_s = time.monotonic()
    for heater in itertools.islice(heaters, readings):
        act(heater)
        due_s += 1 / READINGS_PER_S
        time.sleep(max(due_s - time.monotonic(), 0))
    cpu_s, written = _usage(deployment)
    seconds = readings / READINGS_PER_S
    return 100 * (cpu_s - cpu_before_s) / seconds, (
        written - written_before
    ) / seconds * DAY_S / 1e9


def _measure(deployment: Deployment, devices: int, readings: int) -> list[list[str]]:
    heaters = [Heater(deployment, name) for name in DEVICES[:devices]]
    in_turns = itertools.cycle(heaters)

    def row(title: str, act: Callable[[Heater], None]) -> list[str]:
        turns = [_turn(deployment, in_turns, act, readings) for _ in range(3)]
        return [title, *(number(median(column)) for column in zip(*turns, strict=True))]

    for heater in heaters:
        heater.connect()
        heater.report()
    connected = row("stay connected", Heater.report)
    for heater in heaters:
        heater.leave()
    return [connected, row("wake for each reading", Heater.wake)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--key", choices=KEYS, default="rsa", help="the certificate's key")
    parser.add_argument("--tiny", action="store_true", help="a smoke test, with 10 devices")
    options = parser.parse_args()
    devices, readings = (10, 10) if options.tiny else (len(DEVICES), 200)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with TemporaryDirectory() as folder:
        deployment = _prepare(Path(folder), options.key)
        try:
            deployment.start()
            rows = _measure(deployment, devices, readings)
        finally:
            deployment.stop()
    print(table(["the devices", "% of a core", "GB written per day"], rows))


if __name__ == "__main__":
    main()
