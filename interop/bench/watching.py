"""``python -m interop.bench page``: how much an open dashboard slows the broker.

Under constant load, turns with and without a dashboard alternate. Offline sessions queue every
message, so the dashboard has backlogs to count. The order within each pair of turns alternates too,
because the history grows.
"""

from __future__ import annotations

import http.client
import json
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from typing import Final, TypeAlias

from interop.bench.brokers import Broker, free_port, fresh, kind_of_store
from interop.bench.client import HOST, make_sessions
from interop.bench.comparing import tell
from interop.bench.scenarios import TOPIC, Sizes, live_for
from interop.bench.table import median, number, table

FULL: Final = (4.0, 1000)
TINY: Final = (0.5, 10)
"""The seconds per turn, and the number of offline sessions."""
LOAD_S: Final = 3600.0
PAIRS: Final = 4
"""Pairs of turns per repetition. A single pair is too noisy."""

Every: TypeAlias = "dict[str, list[float]]"


def run(
    stores: Sequence[str], repeat: int, size: tuple[float, int]
) -> tuple[list[str], dict[str, Every]]:
    """Return the table and the raw throughput and CPU time, with and without the dashboard."""
    rows: list[list[str]] = []
    every: dict[str, Every] = {}
    for store in stores:
        found = every[store] = _measure(store, repeat * PAIRS, size)
        for name in ("delivered/s", "us"):
            pairs = zip(found[f"{name} watched"], found[name], strict=True)
            ratio = median(watched / alone for watched, alone in pairs)
            medians = [number(median(found[key])) for key in (name, f"{name} watched")]
            rows.append([f"{store}: {name}", *medians, f"{ratio:.3f}"])
    head = ["with 1 page open", "without", "with", "median ratio"]
    return [table(head, rows), f"{size[1]:,} sessions sleep and wait for every message"], every


def _measure(store: str, pairs: int, size: tuple[float, int]) -> Every:
    seconds, sessions = size
    found: Every = {}
    port = free_port()
    options = {"admin": {"bind": f"{HOST}:{port}"}}
    with ThreadPoolExecutor() as threads, fresh(kind_of_store(store), options) as broker:
        make_sessions(broker.port, [(f"asleep{n}", TOPIC.decode()) for n in range(sessions)])
        has_begun = threading.Event()
        # The load continues until the broker is killed.
        threads.submit(live_for, broker, Sizes(limit_s=LOAD_S), LOAD_S, has_begun.set)
        has_begun.wait()
        with _page(port):
            time.sleep(seconds)  # files grow, and modules are imported
        for number_of in range(pairs):
            for is_watched in (False, True) if number_of % 2 else (True, False):
                with _page(port) if is_watched else nullcontext():
                    figures = _turn(broker, port, seconds)
                for name, value in figures.items():
                    found.setdefault(f"{name}{' watched' * is_watched}", []).append(value)
                words = ", ".join(f"{value:,.1f} {name}" for name, value in figures.items())
                tell(f"{store}, {'with a page' if is_watched else 'alone'}: {words}")
    return found


def _turn(broker: Broker, port: int, seconds: float) -> dict[str, float]:
    began, settled, cpu_s = time.monotonic(), _settled(port), broker.cpu_s()
    time.sleep(seconds)
    cpu_s, settled = broker.cpu_s() - cpu_s, _settled(port) - settled
    return {
        "delivered/s": settled / (time.monotonic() - began),
        "us": cpu_s * 1e6 / max(settled, 1),
    }


def _settled(port: int) -> int:
    """How many messages the broker has delivered."""
    connection = http.client.HTTPConnection(HOST, port, timeout=60)
    connection.request("POST", "/api/figures")
    settled: int = json.load(connection.getresponse())["result"]["counts"]["settled"]
    connection.close()
    return settled


@contextmanager
def _page(port: int) -> Iterator[None]:
    """Read the stream of updates, as an open dashboard does."""
    connection = http.client.HTTPConnection(HOST, port, timeout=60)
    connection.request("GET", "/updates")
    answer = connection.getresponse()

    def read() -> None:
        while answer.readline():
            pass

    reader = threading.Thread(target=read)
    reader.start()
    try:
        yield
    finally:
        assert connection.sock is not None
        connection.sock.shutdown(socket.SHUT_RDWR)
        reader.join()
        connection.close()
