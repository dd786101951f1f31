"""Measures a shard's CPU time for other shards' messages, and predicts how shards scale."""

import os
import signal
import time
from typing import Final

from interop.bench.fleet.compare import Figures
from interop.bench.fleet.load import Client
from interop.bench.shards.governor import cpu_s
from interop.bench.shards.rig import Rig

BURST: Final = 500
"""Messages of a full record. They fit into the buffer of a socket."""
TOPICS: Final = 10_000
RECORDS_PER_S: Final = 800
"""The most records of all shards together: each of N shards writes one in N times 1.25 ms."""


def measure(rig: Rig, sessions: int, seconds: float) -> Figures:
    """Publish on shard 0, and take the CPU of shard 1, whose sessions want none of the messages."""
    fleet = rig.fleet
    for n in range(sessions):
        Client(fleet, fleet.id_on(1, f"reader{n}"), f"f/{n}/+")
    publisher = Client(fleet, fleet.id_on(0, "publisher"))
    fleet.until(lambda: not fleet.answers_due)
    idle, single, full = (_bursts(rig, publisher, size, seconds / 3) for size in (0, 1, BURST))
    single_s, full_s = ((load - idle[0]) * each_s for load, each_s in (single, full))
    foreign_s = (full_s - single_s) / (BURST - 1)
    return {"foreign_us": foreign_s * 1e6, "record_us": (single_s - foreign_s) * 1e6}


def _bursts(rig: Rig, publisher: Client, size: int, seconds: float) -> tuple[float, float]:
    """Publish one burst after the other. Returns the load of shard 1, and the seconds of a burst.

    Shard 0 is stopped while a burst is sent, so that it reads it at once and writes one record.
    """
    fleet, (writer, bystander) = rig.fleet, rig.pids[:2]
    began_s, before_s, bursts = time.monotonic(), cpu_s(bystander), 0
    while not bursts or time.monotonic() < began_s + seconds:
        if not size:
            fleet.poll(seconds)
        else:
            os.kill(writer, signal.SIGSTOP)
            try:
                for _ in range(size):
                    publisher.publish(b"f/other%d/up" % (fleet.published % TOPICS))
            finally:
                os.kill(writer, signal.SIGCONT)
            fleet.until(lambda: not fleet.answers_due)
        bursts += 1
    took_s = time.monotonic() - began_s
    return (cpu_s(bystander) - before_s) / took_s, took_s / bursts


def predicted_per_s(shards: int, costs: Figures) -> float:
    """Return the messages a second of so many shards with a core each, if nothing else limits.

    A shard pays for every record, for its own part of the messages, and for skipping the others.
    """
    left_us = 1e6 - RECORDS_PER_S * costs["record_us"]
    return shards * left_us / (costs["own_us"] + (shards - 1) * costs["foreign_us"])
