"""The shape "outage": a fleet with queued commands returns at once, after a broker restart."""

import multiprocessing
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

from interop.bench.brokers import Broker, Kind
from interop.bench.client import Lost
from interop.bench.fleet.load import Client, Fleet

DEVICES: Final = 5000
QUEUED: Final = 100
"""Messages for each device."""
UNACKNOWLEDGED_MAX: Final = 400
"""The publisher's window. It fits into the buffer of a socket."""
IDLE_S: Final = 3.0
IDLE_SHARE: Final = 0.03
"""Compaction is over when the broker has used less than this share of a core for so long."""
LIVE_PER_S: Final = 25
"""Messages between two clients that are online all the time."""
LATE_S: Final = 0.02
"""Live messages above this latency are counted. A percentile would favour a slow recovery."""


def measure(kind: Kind, devices: int) -> dict[str, float]:
    """Run the shape once.

    Raises Lost if a message is missing, out of order or repeated, or a session is reset.
    """
    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        broker = Broker(kind, Path(directory))
        try:
            with closing(Fleet(broker.port)) as fleet:
                _queue_commands(fleet, devices)
                broker.stop()  # not a kill: Mosquitto writes its database at exit
                broker = Broker(kind, Path(directory))
                fleet.port = broker.port
                return _return_at_once(broker, fleet, devices)
        finally:
            broker.kill()


def _queue_commands(fleet: Fleet, devices: int) -> None:
    """Publish to the offline devices in turn, so that their backlogs are interleaved."""
    for client in fleet.connect("device", devices, "f/{n}/cmd"):
        client.leave()
    (backend,) = fleet.connect("backend", 1)
    for number in range(devices * QUEUED):
        backend.publish(b"f/%d/cmd" % (number % devices), number % devices)
        if fleet.answers_due >= UNACKNOWLEDGED_MAX:
            fleet.until(lambda: fleet.answers_due <= UNACKNOWLEDGED_MAX // 2)
    fleet.until(lambda: not fleet.answers_due)
    backend.leave()


def _send_live(port: int, parent: Connection) -> None:
    """Publish at a steady rate until the parent says stop, and answer with the latencies."""
    with closing(Fleet(port)) as fleet:
        fleet.connect("watcher", 1, "live")
        (sensor,) = fleet.connect("sensor", 1)
        latencies_s: list[float] = []
        fleet.on_message = lambda _, sent_s: latencies_s.append(time.monotonic() - sent_s)
        parent.send(None)
        began_s = time.monotonic()
        while not parent.poll() or fleet.published < 2:
            if fleet.published <= (time.monotonic() - began_s) * LIVE_PER_S:
                sensor.publish(b"live")
            fleet.poll(0.01)
        fleet.drain()
        parent.send(latencies_s)


@contextmanager
def _live_traffic(port: int) -> Iterator[list[float]]:
    """Yield a list that gets the latencies of live messages at the end. Raises Lost.

    They have a process of their own, because the fleet keeps this one busy.
    """
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=_send_live, args=(port, theirs))
    process.start()
    theirs.close()
    latencies_s: list[float] = []
    try:
        ours.recv()
        yield latencies_s
        ours.send(None)
        latencies_s += ours.recv()
    except EOFError, BrokenPipeError:
        raise Lost("live messages did not arrive") from None
    finally:
        ours.close()
        process.kill()
        process.join()


def _return_at_once(broker: Broker, fleet: Fleet, devices: int) -> dict[str, float]:
    """Connect all devices, and wait until they have their messages."""
    last_sent_s = [0.0] * devices

    def check_order(device: int, sent_s: float) -> None:
        if sent_s < last_sent_s[device]:
            raise Lost(f"device{device} got its messages out of order")
        last_sent_s[device] = sent_s

    fleet.on_message = check_order
    with _live_traffic(broker.port) as live_s:
        cpu_s, began_s = broker.cpu_s(), time.monotonic()
        # all sockets first: a broker that already delivers would let its listen backlog overflow
        sockets = [fleet.dial() for _ in range(devices)]
        for n, dialled in enumerate(sockets):
            Client(fleet, f"device{n}", dialled=dialled)
        fleet.until(lambda: not fleet.answers_due)
        connected_s = time.monotonic() - began_s
        fleet.drain()
        drained_s = time.monotonic() - began_s
    if fleet.duplicates:
        raise Lost(f"{broker.kind.name}, outage: {fleet.duplicates} messages arrived twice")
    drained_cpu_s, memory_bytes = broker.cpu_s(), broker.rss()[1]
    return {
        "per_s": fleet.delivered / drained_s,
        "cpu_us": (drained_cpu_s - cpu_s) * 1e6 / fleet.delivered,
        "compacted_cpu_us": (_cpu_s_when_idle(broker) - cpu_s) * 1e6 / fleet.delivered,
        "start_s": broker.start_s,
        "connected_s": connected_s,
        "drained_s": drained_s,
        "memory_mb": memory_bytes / 1e6,
        "p50_ms": statistics.median(live_s) * 1e3,
        "p90_ms": statistics.quantiles(live_s, n=10, method="inclusive")[-1] * 1e3,
        "late": sum(latency_s > LATE_S for latency_s in live_s),
    }


def _cpu_s_when_idle(broker: Broker) -> float:
    while True:
        cpu_s = broker.cpu_s()
        time.sleep(IDLE_S)
        if broker.cpu_s() - cpu_s < IDLE_S * IDLE_SHARE:
            return cpu_s
