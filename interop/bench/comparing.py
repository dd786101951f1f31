"""``python -m interop.bench brokers``: runs the scenarios on each broker, and makes the tables."""

import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from interop.bench.brokers import Kind, fresh
from interop.bench.client import Lost
from interop.bench.disk import sync_ms
from interop.bench.packets import BadStream
from interop.bench.processes import Failed
from interop.bench.scenarios import Figures, Sizes, scenarios
from interop.bench.starting import start
from interop.bench.table import median, number, table

type Runs = dict[str, dict[str, list[Figures]]]
"""Broker -> scenario -> the figures of each repetition; those that failed are left out."""


def tell(text: str) -> None:
    """Print progress to stderr."""
    print(text, file=sys.stderr, flush=True)


def is_chosen(name: str, chosen: Sequence[str]) -> bool:
    """Whether one of the words is in the name; without any, everything is chosen."""
    return not chosen or any(word in name for word in chosen)


def compare(kinds: Sequence[Kind], sizes: Sizes, repeat: int, chosen: Sequence[str]) -> Runs:
    """Run the scenarios that are chosen: each repetition of each goes through all brokers."""
    runs: Runs = {kind.name: defaultdict(list) for kind in kinds}
    for scenario in scenarios(sizes):
        if not is_chosen(scenario.name, chosen):
            continue
        for _ in range(repeat):
            for kind in kinds:
                began = time.monotonic()
                try:
                    with fresh(kind) as broker:
                        figures = {"sync ms": sync_ms(), **scenario.run(broker, sizes)}
                except (BadStream, Failed, Lost, OSError) as error:
                    tell(f"{kind.name}: {scenario.name} failed: {error}")
                    continue
                runs[kind.name][scenario.name].append(figures)
                _tell_figures(kind, scenario.name, began, figures)
    if is_chosen("start", chosen):
        for kind in kinds:
            began = time.monotonic()
            for figures in start(kind, sizes, repeat) if kind.store else ():
                runs[kind.name]["start"].append({"sync ms": sync_ms(), **figures})
                _tell_figures(kind, "start", began, figures)
    return runs


def _tell_figures(kind: Kind, scenario: str, began: float, figures: Figures) -> None:
    words = ", ".join(f"{key} {number(value)}" for key, value in figures.items())
    tell(f"{kind.name:18} {scenario:11} {time.monotonic() - began:5.1f} s  {words}")


def _of(runs: Runs, broker: str, figure: str) -> float | None:
    """The median of a figure over its repetitions."""
    return median(figures.get(figure) for times in runs[broker].values() for figures in times)


# --------------------------------------------------------------------------------- overview


def overview(kinds: Sequence[Kind], sizes: Sizes, runs: Runs) -> str:
    """Return the main table, with a row for each metric and a column for each broker.

    The last column is the disk's sync time just before the measurement. Rows with different sync
    times are not comparable.
    """
    names = [kind.name for kind in kinds]
    sessions, messages = sizes.start
    storm, each = sizes.storm
    rows: list[list[str]] = []

    def row(label: str, figure: str, cpu: str | None = None) -> None:
        values = [(_of(runs, name, figure), cpu and _of(runs, name, cpu)) for name in names]
        if any(value is not None for value, _ in values):
            beside = [f"  [{number(c)} µs]" if isinstance(c, float) else "" for _, c in values]
            cells = [number(v) + b for (v, _), b in zip(values, beside, strict=True)]
            rows.append([label, *cells, number(_sync(runs, figure))])

    for n in sizes.sessions:
        row(f"ingest QoS 1, {n:,} sleeping sessions, acked/s", f"ingest {n}", f"ingest {n} cpu")
    row("the same with window 1,000 and 1 session", "wide", "wide cpu")
    row("live QoS 1, publisher to acknowledged delivery, /s", "live 1", "live 1 cpu")
    row("live QoS 2, /s", "live 2", "live 2 cpu")
    row("live at 200/s: latency p50, ms", "latency p50")
    row("live at 200/s: latency p99, ms", "latency p99")
    row(f"drain of {sizes.backlog:,} queued, /s", "drain", "drain cpu")
    row(f"storm, {storm} sessions with {each} messages each, s", "storm", "storm cpu")
    row("memory of a sleeping session, bytes (RSS)", "session bytes")
    row("the same without mapped pages of files", "session bytes anonymous")
    row("memory of a message queued for a session, bytes", "message bytes")
    row("start, nothing stored, s", "start empty")
    behind = f"{sessions:,} sessions, {messages:,} messages"
    row(f"start, {behind}, s", "start")
    row("memory of each of these sessions, bytes (no mapped pages)", "start session bytes")
    row("one of them comes back: to its last message, ms", "start back")
    row("(data of this start was written in, s)", "start fill")
    for figure, label in (
        ("lost", "acknowledged and not delivered, of all of these"),
        ("again", "delivered again although acknowledged or under way"),
    ):
        sums = [_sum(runs, name, figure) for name in names]
        rows.append([label, *map(number, sums), ""])
    head = ["medians; in brackets: CPU of all its processes for each message", *names, "a sync, ms"]
    return table(head, rows)


def _sync(runs: Runs, figure: str) -> float | None:
    """Return the median sync time during the measurements of a metric."""
    return median(
        figures["sync ms"]
        for scenarios_ in runs.values()
        for times in scenarios_.values()
        for figures in times
        if figure in figures
    )


def _sum(runs: Runs, broker: str, figure: str) -> float | None:
    there = [f[figure] for times in runs[broker].values() for f in times if figure in f]
    return sum(there) if there else None


# ------------------------------------------------------------------------------------ goals


class _Goal(NamedTuple):
    """A performance target for the metric ``figure``.

    ``ram`` and ``durable`` are minimum ratios to in-memory and to durable Mosquitto. ``limit`` is
    an upper bound, or, if ``over`` names another metric, a lower bound for the ratio to that
    metric.
    """

    label: str
    figure: str
    over: str = ""
    ram: float | None = None
    durable: float | None = None
    limit: float | None = None


def _goals(sizes: Sizes) -> list[_Goal]:
    """Return the targets. The ratios to in-memory Mosquitto are derived from the ratios to durable
    Mosquitto, using the measured difference between the two.
    """
    one, most = f"ingest {sizes.sessions[1]}", f"ingest {sizes.sessions[-1]}"
    return [
        _Goal("ingest, 1 sleeping session", one, ram=0.56, durable=1.5),
        _Goal("ingest, most sleeping sessions", most, ram=119, durable=300),
        _Goal("ingest, most sleeping sessions ÷ with 1", most, over=one, limit=0.8),
        _Goal("live QoS 1", "live 1", ram=0.68, durable=2),
        _Goal("live QoS 2", "live 2", ram=0.71, durable=2),
        _Goal("drain", "drain", ram=0.18, durable=3),
        _Goal("latency p50 at 200/s, ms", "latency p50", limit=1),
        _Goal("latency p99 at 200/s, ms", "latency p99", limit=3),
        _Goal("storm, s", "storm", limit=0.3),
        _Goal("memory of a sleeping session, bytes", "session bytes", limit=200),
        _Goal("memory of a queued message, bytes", "message bytes", limit=1),
        _Goal("start with everything behind it, s", "start", limit=1),
    ]


RAM: Final = "mosquitto"
DURABLE: Final = "mosquitto sqlite"


def goals(kinds: Sequence[Kind], sizes: Sizes, runs: Runs) -> str:
    """Return the table that compares this run's results with the targets."""
    ours = [kind.name for kind in kinds if kind.store]
    rows: list[list[str]] = []
    for goal in _goals(sizes):
        if goal.limit is not None:
            sign = "≥" if goal.over else "≤"
            values = [_ratio(runs, name, goal.figure, name, goal.over) for name in ours]
            rows += _row(goal.label, f"{sign} {number(goal.limit)}", values)
        for other, wanted in ((RAM, goal.ram), (DURABLE, goal.durable)):
            if wanted is not None and other in runs:
                values = [_ratio(runs, name, goal.figure, other, goal.figure) for name in ours]
                rows += _row(f"{goal.label} ÷ {other}", f"≥ {number(wanted)}", values)
    return table(["goals, of this run", "aimed at", *ours], rows)


def cluster_goals(kinds: Sequence[Kind], runs: Runs) -> str:
    """Return the table of targets for a cluster, compared with a single broker on the same
    store.
    """
    alone = {kind.store: kind.name for kind in kinds if not kind.cluster}
    shared = [kind for kind in kinds if kind.cluster]
    ratios = [_ratio(runs, one.name, "wide", alone.get(one.store, ""), "wide") for one in shared]
    delays = [_of(runs, one.name, "latency p50") for one in shared]
    rows = [
        *_row("ingest with window 1,000 ÷ alone", "≥ 0.7", ratios),
        *_row("latency p50 at 200/s, ms", "≤ 3", delays),
    ]
    return table(["goals, of this run", "aimed at", *(one.name for one in shared)], rows)


def _row(label: str, aim: str, values: Sequence[float | None]) -> Iterable[list[str]]:
    if any(value is not None for value in values):
        yield [label, aim, *map(number, values)]


def _ratio(runs: Runs, name: str, figure: str, other: str, over: str) -> float | None:
    value = _of(runs, name, figure)
    if not over or value is None:
        return value
    divisor = _of(runs, other, over) if other in runs else None
    return value / divisor if divisor else None
