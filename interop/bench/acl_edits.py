"""Measures how long an edit of a large ACL file holds up the other clients.

Each device has a user with three lines, a persistent session and one queued message. During each
edit, and the work that follows the edit, another client keeps publishing with QoS 1. The table has
that client's longest wait, and the CPU time of the longest turn of the event loop, including any
garbage collection. Only the CPU times mean something on a busy machine.
"""

import argparse
import asyncio
import gc
import json
import resource
import socket
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from itertools import batched
from pathlib import Path
from typing import Any, Final

from amqtt.broker import BrokerContext
from amqtt.plugins.base import BasePlugin

from broker_ext.admin.client import call
from broker_ext.wire import Connect, encode
from interop.bench.brokers import Broker, Kind, kind_of_store
from interop.bench.client import HOST, USER, Link, subscribe_packet
from interop.bench.packets import Shape
from interop.bench.table import table

WAIT_S_MAX: Final = 0.5
HEADINGS: Final = ("wait, s", "turn, CPU s", "collection, CPU s", "in all, CPU s")
AT_ONCE: Final = 100
PROBE: Final = Shape(b"probe", 1, 16)


class TurnMeter(BasePlugin[BrokerContext]):  # type: ignore[misc]
    """Runs in the broker, and appends the CPU time of each long turn and collection to a file."""

    @dataclass
    class Config:
        """The plugin's options."""

        file: str = ""

    async def on_broker_post_start(self) -> None:
        self._collection_s = 0.0
        gc.callbacks.append(self._collects)
        self._turn(time.thread_time())

    def _turn(self, before_s: float) -> None:
        self._note("turn", time.thread_time() - before_s)
        asyncio.get_running_loop().call_later(0.002, self._turn, time.thread_time())

    def _collects(self, phase: str, _: object) -> None:
        if phase == "stop":
            self._note("collection", time.thread_time() - self._collection_s)
        self._collection_s = time.thread_time()

    def _note(self, kind: str, cpu_s: float) -> None:
        if cpu_s > 0.005:
            with Path(self.config.file).open("a", encoding="utf-8") as file:
                print(kind, cpu_s, file=file)


class _Metered(Kind):
    def command(self, directory: Path, port: int, options: dict[str, Any]) -> Sequence[str]:
        command, file = super().command(directory, port, options), directory / "broker.yaml"
        config = json.loads(file.read_text())
        config["plugins"]["interop.bench.acl_edits.TurnMeter"] = {"file": str(directory / "turns")}
        file.write_text(json.dumps(config))
        return command


def _rules(devices: int, root: str = "to", spare: str = "spare") -> str:
    lines = [f"user u{n}\ntopic read {root}/u{n}/#\ntopic write from/u{n}" for n in range(devices)]
    return "\n".join([*lines, f"user {USER.decode()}\ntopic write #\nuser x\ntopic read {spare}\n"])


def _connect(port: int, numbers: Sequence[int], *, subscribes: bool) -> list[socket.socket]:
    links = [socket.create_connection((HOST, port), timeout=120) for _ in numbers]
    for link, number in zip(links, numbers, strict=True):
        name = b"u%d" % number
        subscribe = subscribe_packet(f"to/u{number}/#", 1) if subscribes else b""
        link.sendall(encode(Connect(4, name, False, 0, username=name)) + subscribe)
    for link in links:
        answers = b""
        while len(answers) < (9 if subscribes else 4):
            answers += link.recv(9) or _closed()
    return links


def _closed() -> bytes:
    raise SystemExit("the broker has closed a device's connection")


class _Fleet:
    def __init__(self, broker: Broker, directory: Path, devices: int) -> None:
        self._broker, self._directory, self._devices = broker, directory, devices
        self._pages = list(batched(range(devices), AT_ONCE, strict=False))
        self._online: list[socket.socket] = []

    def queue(self) -> None:
        """Create the sessions, and queue one message for each."""
        for page in self._pages:
            for link in _connect(self._broker.port, page, subscribes=True):
                link.close()
        self._wait_until(
            lambda: not call(self._broker.data, "sessions", state="online")["sessions"]
        )
        backend = Link(self._broker.port, "backend", clean=True)
        for page in self._pages:
            backend.send(b"".join(Shape(b"to/u%d/a" % n, 1, 16).packet(n) for n in page))
            backend.take(4 * len(page))
        backend.leave()

    def connect(self) -> None:
        for page in self._pages:
            self._online += _connect(self._broker.port, page, subscribes=False)

    def check_arrivals(self) -> None:
        """Wait for each device's message. Raises SystemExit or TimeoutError."""
        for link in self._online:
            with link:
                link.recv(100) or _closed()

    def edit(self, rules: str, affected: int) -> tuple[float, ...]:
        """Reload some rules. Returns the figures of HEADINGS."""

        def reload() -> None:
            call(self._broker.data, "reload", timeout_s=120)
            self._wait_until(lambda: counts()["acl_changed"] == affected)

        def counts() -> Any:
            return call(self._broker.data, "problems", limit=1)["counts"]

        turns = self._directory / "turns"
        (self._directory / "acl").write_text(rules)
        probe, waits, cpu_s = Link(self._broker.port, "probe", clean=True), [], self._broker.cpu_s()
        turns.write_text("")
        with ThreadPoolExecutor() as pool:
            reloading = pool.submit(reload)
            while not waits or not reloading.done():
                began = time.monotonic()
                probe.send(PROBE.packet(len(waits)))
                probe.take(4)
                waits.append(time.monotonic() - began)
                time.sleep(0.01)
            reloading.result()
        probe.leave()
        longest = {"turn": 0.0, "collection": 0.0}
        for kind, seconds in map(str.split, turns.read_text().splitlines()):
            longest[kind] = max(longest[kind], float(seconds))
        return max(waits), *longest.values(), self._broker.cpu_s() - cpu_s

    @staticmethod
    def _wait_until(condition: Callable[[], bool]) -> None:
        while not condition():
            time.sleep(1)


def measure(devices: int) -> dict[str, tuple[float, ...]]:
    """Return the result of ``_Fleet.edit`` for each edit."""
    with tempfile.TemporaryDirectory(prefix="bench-") as name:
        directory, results = Path(name), {}
        (directory / "acl").write_text(_rules(devices))
        access = {"acl_file": str(directory / "acl"), "allow_anonymous": True}
        broker = Broker(_Metered(**asdict(kind_of_store("sqlite"))), directory, {"access": access})
        try:
            fleet = _Fleet(broker, directory, devices)
            fleet.queue()
            results["one line, all offline"] = fleet.edit(_rules(devices, spare="a"), 0)
            results["a typo for all, all offline"] = fleet.edit(_rules(devices, "ot"), devices)
            fleet.connect()
            results["one line, all paused"] = fleet.edit(_rules(devices, "ot", "a"), devices)
            results["the correction, all paused"] = fleet.edit(_rules(devices), 0)
            fleet.check_arrivals()
        finally:
            broker.kill()
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=10_000)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    results = measure(parser.parse_args().devices)
    rows = [[name, *(f"{one:.2f}" for one in row)] for name, row in results.items()]
    print(table(["edit", *HEADINGS], rows))
    if any(wait_s >= WAIT_S_MAX for wait_s, *_ in results.values()):
        raise SystemExit(f"a client has waited for {WAIT_S_MAX} s or more")


if __name__ == "__main__":
    main()
