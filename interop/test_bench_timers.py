"""A smoke test of ``interop.bench.timers``."""

import subprocess
import sys
from pathlib import Path

import pytest

from interop.bench.timers import GOALS

pytestmark = [pytest.mark.campaign, pytest.mark.nightly, pytest.mark.linux("reads /proc")]


def test_the_timers_benchmark_reports_each_figure():
    sizes = ["--stores", "sqlite", "--sizes", "200", "--seconds", "0.1"]
    command = [sys.executable, "-m", "interop.bench.timers", *sizes]
    printed = subprocess.check_output(command, cwd=Path(__file__).parents[1], text=True)
    rows = (line.strip("|").split("|") for line in printed.splitlines()[2:])
    figures = {name.strip(): float(cell.replace(",", "")) for name, cell, _ in rows}
    assert figures.keys() == GOALS.keys()
    assert 0 < figures["lateness p50, ms"] <= figures["lateness p99, ms"]
    assert figures["due together: longest live delay, ms"] > 0
