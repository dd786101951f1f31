"""``python -m interop.bench bulk`` runs each shape on fresh brokers, ``together`` all on one."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final

from interop.bench.brokers import Broker, Kind, fresh
from interop.bench.bulk.shapes import SHAPES, Scene
from interop.bench.client import Lost
from interop.bench.comparing import is_chosen, tell
from interop.bench.fleet.load import raise_file_limit
from interop.bench.processes import Process
from interop.bench.table import median, number, table

type Figures = dict[str, float]
type Load = Callable[[int], Awaitable[None]]
"""Puts the broker at a port under load."""
type Results = tuple[list[str], dict[str, dict[str, list[Figures]]]]

SLOW_S: Final = 8.0
TOGETHER_S: Final = 600.0
ROUND_S: Final = 300.0
"""In ``together`` all bursts begin at the same moment, once in this time."""
TIMEOUT_S: Final = 600.0
"""A message counts as lost if its shape takes this much longer than planned."""
SAMPLE_S: Final = 0.02
TINY_SCALE: Final = 0.02

_TITLES: Final = {
    "peak_mb": "peak memory, MB",
    "unmapped_mb": "without mapped files (sampled), MB",
    "cpu_s": "CPU time, s",
    "elapsed_s": "elapsed time, s",
}


async def _play(scene: Scene) -> None:
    async with asyncio.timeout(scene.slow_s + TIMEOUT_S):
        await SHAPES[scene.topic](scene)
        await scene.leave()


async def _alone(shape: str, scale: float, slow_s: float, port: int) -> None:
    await _play(Scene(port, shape, scale, slow_s))


async def _in_rounds(shape: str, scale: float, seconds: float, port: int) -> None:
    """The rollout and the telemetry last for the whole run. The other shapes come in rounds."""
    if shape in ("rollout", "telemetry"):
        await _alone(shape, scale, seconds, port)
        return
    rounds = math.ceil(seconds / ROUND_S)
    scene = Scene(port, shape, scale, seconds / rounds / 2)
    for _ in range(rounds):
        began_s = time.monotonic()
        await _play(scene)
        took_s = time.monotonic() - began_s
        tell(f"a round of {shape} took {took_s:.0f} s")
        await asyncio.sleep(seconds / rounds - took_s)


async def _all_together(scale: float, seconds: float, port: int) -> None:
    """Give each shape a process. On one event loop, a thousand devices would starve a backend."""

    def work(shape: str, _go: Callable[[], None]) -> None:
        asyncio.run(_in_rounds(shape, scale, seconds, port))

    with ExitStack() as stack:
        processes = [
            stack.enter_context(Process(partial(work, shape), timeout_s=seconds + TIMEOUT_S))
            for shape in SHAPES
        ]
        for process in processes:
            await asyncio.to_thread(process.result)


async def _measure(broker: Broker, load: Load) -> Figures:
    cpu_s, began_s, unmapped_bytes = broker.cpu_s(), time.monotonic(), 0
    running = asyncio.ensure_future(load(broker.port))
    while not running.done():
        await asyncio.wait([running], timeout=SAMPLE_S)
        unmapped_bytes = max(unmapped_bytes, broker.rss()[1])
    running.result()
    return {
        "peak_mb": broker.peak_bytes() / 1e6,
        "unmapped_mb": unmapped_bytes / 1e6,
        "cpu_s": broker.cpu_s() - cpu_s,
        "elapsed_s": time.monotonic() - began_s,
    }


def _compare(kinds: Sequence[Kind], loads: dict[str, Load], repeat: int) -> Results:
    raise_file_limit()
    runs: dict[str, dict[str, list[Figures]]] = {}
    notes = [f"{kind.name}: {kind.note}" for kind in kinds]
    for name, load in loads.items():
        runs[name] = {kind.name: [] for kind in kinds}
        # a broker that copies the firmware for each of 1,000 devices needs 8 GB
        able = [
            kind for kind in kinds if kind.is_this_source or name not in ("rollout", "together")
        ]
        for kind in able * repeat:
            tell(f"{name}: {kind.name}")
            try:
                with fresh(kind) as broker:
                    runs[name][kind.name].append(asyncio.run(_measure(broker, load)))
            except (Lost, OSError, EOFError) as error:
                if kind.is_this_source:
                    raise
                notes.append(f"{kind.name} has failed in {name}: {error!r}")
    tables = []
    for key, title in _TITLES.items():
        rows = [
            [name, *(number(median(one[key] for one in found)) for found in by_kind.values())]
            for name, by_kind in runs.items()
        ]
        tables.append(table([title, *(kind.name for kind in kinds)], rows))
    return [*tables, "\n".join(notes)], runs


def run(
    kinds: Sequence[Kind], chosen: Sequence[str], scale: float, slow_s: float, repeat: int
) -> Results:
    """Run each chosen shape alone. Returns tables of medians, and the figures of each run."""
    shapes = [shape for shape in SHAPES if is_chosen(shape, chosen)]
    return _compare(kinds, {one: partial(_alone, one, scale, slow_s) for one in shapes}, repeat)


def run_together(kinds: Sequence[Kind], scale: float, seconds: float) -> Results:
    """Run all shapes at the same time, once on each of our stores."""
    ours = [kind for kind in kinds if kind.is_this_source]
    return _compare(ours, {"together": partial(_all_together, scale, seconds)}, 1)
