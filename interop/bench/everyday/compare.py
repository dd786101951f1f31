"""Runs the everyday scenarios on several brokers in turn, and makes the table."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

import yaml

from interop.bench.brokers import Broker, Kind, fresh
from interop.bench.comparing import Runs, tell
from interop.bench.fleet.load import raise_file_limit
from interop.bench.scenarios import Figures
from interop.bench.table import median, number, table

DEVICES: Final = 500
SECONDS: Final = {"everyday": 64.0, "waiting": 1.0}
"""The length of a run. With one commit a second, the store indexes its messages every 64 s."""


def with_gateway_recipe(kind: Kind) -> Kind:
    """Give our broker the options that the manual of its checkout recommends for a gateway."""
    page = (kind.checkout / "broker_ext/docs/gateway.md").read_text(encoding="utf-8")
    recipe = yaml.safe_load(page.partition("```yaml")[2].partition("```")[0])
    return replace(kind, options=recipe["plugins"]["broker_ext.DurableSessionPlugin"])


def run(
    kinds: Sequence[Kind],
    scenarios: Mapping[str, Callable[[Broker, int, float], Figures]],
    devices: int,
    seconds: float,
    repeat: int,
) -> tuple[list[str], Runs]:
    """Return a table of medians, and the figures of every run."""
    raise_file_limit()
    runs: Runs = {kind.name: {name: [] for name in scenarios} for kind in kinds}
    rows = []
    for name, measure in scenarios.items():
        for kind in [*kinds] * repeat:
            tell(f"{kind.name}: {name}")
            with fresh(kind) as broker:
                runs[kind.name][name].append(measure(broker, devices, seconds))
        columns = [runs[kind.name][name] for kind in kinds]
        for figure in dict.fromkeys(key for column in columns for key in column[0]):
            medians = [median(one.get(figure) for one in column) for column in columns]
            rows.append([f"{name}: {figure}", *map(number, medians)])
    return [table(["", *runs], rows)], runs
