"""A smoke test of ``interop.bench.commands``."""

import subprocess
import sys

import pytest

from interop.bench.commands import CHECKOUT_GOALS, GOALS, ROOT

pytestmark = [pytest.mark.campaign, pytest.mark.nightly, pytest.mark.linux("reads /proc")]


def test_the_commands_benchmark_reports_each_figure():
    sizes = ["--stores", "sqlite", "--commands", "10", "--finished", "200", "--rounds", "1"]
    sizes += ["--queued", "20", "--blocked", "30", "--checkout", ROOT]
    command = [sys.executable, "-m", "interop.bench.commands", *sizes]
    printed = subprocess.check_output(command, cwd=ROOT, text=True)
    rows = (line.strip("|").split("|") for line in printed.splitlines()[2:])
    figures = {name.strip(): float(cell.replace(",", "")) for name, cell, _ in rows}
    assert figures.keys() == {name for goals in (CHECKOUT_GOALS, *GOALS.values()) for name in goals}
    assert all(figures[name] > 0 for part in ("cpu", "queued", "blocked") for name in GOALS[part])
    assert figures["blocked, offline: commands"] == 30
    assert figures["deletion: longest live delay, ms"] > 0
