"""Deliveries a second while each broker process is held to a share of a core."""

import time
from collections.abc import Callable
from typing import Final

from interop.bench.client import Lost
from interop.bench.fleet import shapes
from interop.bench.fleet.compare import Figures
from interop.bench.fleet.load import Client, Fleet
from interop.bench.shards.governor import cpu_s, held
from interop.bench.shards.rig import Rig, ShardedFleet

MEMBERS: Final = 16
WARM_UP_PART: Final = 4
"""The idle phase and the warm-up each last the run's length divided by this number."""


def _fanin(fleet: ShardedFleet, devices: int) -> shapes.Start:
    """All devices report to a shared subscription, whose members are spread evenly."""
    for n in range(MEMBERS):
        Client(fleet, fleet.id_on(n % fleet.shards, f"backend{n}"), "$share/g/f/#")
    return shapes.reporting(fleet, devices)


def _wake(fleet: ShardedFleet, devices: int) -> shapes.Start:
    return shapes.wake(fleet, devices, shapes.AWAKE * fleet.shards)


_SHAPES: Final[dict[str, Callable[[ShardedFleet, int], shapes.Start]]] = {
    "p2p": shapes.p2p,
    "fanout": shapes.fanout,
    "wake": _wake,
    "fanin": _fanin,
}


def _run_for(fleet: Fleet, seconds: float) -> None:
    """Handle packets for so long, and then until the next delivery. Raises Lost."""
    end_s, delivered = time.monotonic() + seconds, fleet.delivered
    fleet.until(
        lambda: not fleet.is_running or (time.monotonic() > end_s and fleet.delivered > delivered)
    )


def _idle_load(rig: Rig, seconds: float) -> float:
    """Return the part of a core that a shard takes with its clients connected and silent."""
    began_s, before_s = time.monotonic(), sum(rig.cpu_s())
    time.sleep(seconds)
    return (sum(rig.cpu_s()) - before_s) / len(rig.pids) / (time.monotonic() - began_s)


def measure(rig: Rig, shape: str, devices: int, seconds: float, share: float) -> Figures:
    """Run a shape at the highest rate. Raises Lost if a message is missing.

    devices: for each shard.
    """
    fleet = rig.fleet
    start = _SHAPES[shape](fleet, devices * fleet.shards)
    idle_load = _idle_load(rig, seconds / WARM_UP_PART)
    with held(rig.pids, share):
        start()
        _run_for(fleet, seconds / WARM_UP_PART)
        began_s, delivered_before = time.monotonic(), fleet.delivered
        shards_before, helpers_before = rig.cpu_s(), sum(map(cpu_s, rig.helpers))
        _run_for(fleet, seconds)
        took_s, delivered = time.monotonic() - began_s, fleet.delivered - delivered_before
        used_s = [now - before for now, before in zip(rig.cpu_s(), shards_before, strict=True)]
        helpers_s = sum(map(cpu_s, rig.helpers)) - helpers_before
    if not delivered:
        raise Lost(f"{shape}: the load ended while it warmed up; choose a smaller share")
    fleet.drain()
    return {
        "per_s": delivered / took_s,
        "cpu_us": sum(used_s) * 1e6 / delivered,
        "helpers_us": helpers_s * 1e6 / delivered,
        "busiest_percent": max(used_s) / took_s / share * 100,
        "without_load_percent": idle_load / share * 100,
        "idlest_percent": min(used_s) / took_s / share * 100,
    }
