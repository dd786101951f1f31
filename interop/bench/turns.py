"""Compares stacks that all keep running, and get their load in short turns.

The speed of a shared machine can halve within a minute. So a ratio is taken within each round,
where that change mostly cancels out, and the table has the median and the quartiles of the ratios.
"""

import statistics
from collections.abc import Callable, Sequence

from interop.bench.stacks import Stack
from interop.bench.table import median, number, table

type Figures = dict[str, float]
"""The results of one turn, by their headings. The first figure is the one that is compared."""


def compare_in_turns(
    title: str, stacks: Sequence[Stack], turns: Sequence[Callable[[], Figures]], rounds: int
) -> str:
    """Run one round as a warm-up and then ``rounds`` more, and return a table.

    turns: for each stack, a function that applies a load, and returns when the stack is idle again.
    """
    _, *results = [[turn() for turn in turns] for _ in range(1 + rounds)]
    headings = list(results[0][0])
    names = [stack.name for stack in stacks]

    def ratio(index: int, other: str | None) -> str:
        if other is None:
            return "-"
        compared, base = headings[0], names.index(other)
        return _with_quartiles([one[index][compared] / one[base][compared] for one in results])

    bases: dict[str, list[str | None]] = {names[0]: [names[0]] * len(stacks)}
    if any(stack.variant_of for stack in stacks):
        bases["embedded"] = [stack.variant_of for stack in stacks]
    rows = []
    for index, stack in enumerate(stacks):
        medians = [number(median(one[index][name] for one in results)) for name in headings]
        rows.append([stack.name, *medians, *(ratio(index, one[index]) for one in bases.values())])
    return table([title, *headings, *(f"÷ {label} (quartiles)" for label in bases)], rows)


def _with_quartiles(ratios: Sequence[float]) -> str:
    if len(ratios) == 1:
        return f"{ratios[0]:.2f}"
    low, middle, high = statistics.quantiles(ratios, method="inclusive")
    return f"{middle:.2f} ({low:.2f} to {high:.2f})"
