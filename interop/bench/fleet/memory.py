"""``python -m interop.bench memory``: what one more connection takes under load.

Each shape runs with a small and a large fleet. The slope between them is the memory of a
connection. The rest does not grow with the fleet: the interpreter, caches and the newest messages.
"""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from threading import Event
from typing import Final

from interop.bench.brokers import Broker, Kind, fresh
from interop.bench.comparing import is_chosen, tell
from interop.bench.fleet.compare import Figures, put_under_load
from interop.bench.fleet.load import Fleet, raise_file_limit
from interop.bench.table import number, table

GROWTH: Final = 5
"""The large fleet is this many times the size of the small fleet."""
SECONDS: Final = 8.0
"""Long enough for the caches to fill."""
SAMPLE_S: Final = 0.05

_SCENARIOS: Final = (
    *((shape, "tcp") for shape in ("p2p", "fanin", "fanout", "state", "steady")),
    ("steady", "tls"),
)
_TITLES: Final = {"connection_kb": "memory a connection, kB", "fixed_mb": "fixed memory, MB"}


def _peak_bytes(broker: Broker, is_done: Event) -> int:
    """Return the most memory that a broker takes until the event is set, without mapped files."""
    peak = 0
    while not is_done.wait(SAMPLE_S):
        peak = max(peak, broker.rss()[1])
    return max(peak, broker.rss()[1])


def _measure(kind: Kind, shape: str, devices: int, seconds: float) -> tuple[int, int]:
    """Return the number of connections, and the broker's peak memory. Raises Lost."""
    is_done = Event()
    with (
        fresh(kind) as broker,
        closing(Fleet(broker.port, broker.tls)) as fleet,
        ThreadPoolExecutor(1) as sampler,
    ):
        peak = sampler.submit(_peak_bytes, broker, is_done)
        try:
            put_under_load(broker, fleet, shape, devices, seconds)
        finally:
            is_done.set()
        return len(fleet.sessions), peak.result()


def _fit(kind: Kind, shape: str, devices: int, seconds: float) -> Figures:
    few, few_bytes = _measure(kind, shape, devices, seconds)
    many, many_bytes = _measure(kind, shape, GROWTH * devices, seconds)
    slope = (many_bytes - few_bytes) / (many - few)
    return {"connection_kb": slope / 1e3, "fixed_mb": (few_bytes - slope * few) / 1e6}


def run(
    kinds: Sequence[Kind], chosen: Sequence[str], devices: int, seconds: float
) -> tuple[list[str], dict[str, dict[str, Figures]]]:
    """Return tables, and the figures by scenario and broker.

    devices: the size of the small fleet.
    """
    raise_file_limit()
    runs: dict[str, dict[str, Figures]] = {}
    for shape, transport in _SCENARIOS:
        scenario = f"{shape} {transport}"
        if is_chosen(scenario, chosen):
            tell(scenario)
            runs[scenario] = {
                kind.name: _fit(replace(kind, tls=transport == "tls"), shape, devices, seconds)
                for kind in kinds
            }
    texts = [f"peak memory with {devices:,} and {GROWTH * devices:,} devices, {seconds:g} s a run"]
    for key, title in _TITLES.items():
        rows = [
            [scenario, *(number(figures[key]) for figures in by_broker.values())]
            for scenario, by_broker in runs.items()
        ]
        texts.append(table([title, *(kind.name for kind in kinds)], rows))
    return texts, runs
