"""A smoke test of ``interop.bench.commands``."""

import subprocess
import sys
from pathlib import Path

import pytest

from interop.bench.commands import GOALS

pytestmark = [pytest.mark.campaign, pytest.mark.nightly, pytest.mark.linux("reads /proc")]


def test_the_commands_benchmark_reports_each_figure():
    sizes = ["--stores", "sqlite", "--commands", "10", "--finished", "200", "--rounds", "1"]
    command = [sys.executable, "-m", "interop.bench.commands", *sizes]
    printed = subprocess.check_output(command, cwd=Path(__file__).parents[1], text=True)
    rows = (line.strip("|").split("|") for line in printed.splitlines()[2:])
    figures = {name.strip(): float(cell.replace(",", "")) for name, cell, _ in rows}
    assert figures.keys() == {name for goals in GOALS.values() for name in goals}
    assert all(figures[name] > 0 for name in GOALS["cpu"])
    assert figures["deletion: longest live delay, ms"] > 0
