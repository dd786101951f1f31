"""Only the nightly search tolerates a few worlds that are inexact.

No broker runs: each test chooses the findings of its worlds.
"""

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from tests.simulation import __main__ as command
from tests.simulation import campaign
from tests.simulation.oracle import Finding
from tests.simulation.plan import Plan

NIGHTLY = Path(__file__).parents[2] / ".github" / "workflows" / "nightly.yml"
INEXACT = ["out-of-order", "wrong-sequence", "not-swept", "false-trace"]


def nightly_arguments():
    step = yaml.safe_load(NIGHTLY.read_bytes())["jobs"]["seeds"]["steps"][-1]
    return step["run"].replace("${{ matrix.kind }}", "single").split()[3:]


@pytest.fixture
def search(monkeypatch):
    """Returns the exit code of a search. failing: the broken rules of each of the first worlds."""

    def run(arguments, worlds, failing):
        def world_of(plan):
            rules = failing[plan.seed].split() if plan.seed < len(failing) else []
            findings = [Finding(rule, "planted", 0) for rule in rules]
            return SimpleNamespace(plan=plan, findings=findings, known=[], reached={})

        monkeypatch.setattr(sys, "argv", ["simulation", f"0-{worlds - 1}", *arguments])
        monkeypatch.setattr(campaign, "plan_of", Plan)
        monkeypatch.setattr(campaign, "run", world_of)
        monkeypatch.setattr(command, "until_interrupted", iter)  # pytest keeps its Ctrl-C
        given = command.arguments()
        given.minutes = None  # the CPU time of this process includes other tests
        return command.run_seeds(given)

    return run


@pytest.mark.parametrize(("worlds", "code"), [(400, 0), (399, 1)])
def test_inexact_worlds_are_printed_and_fail_only_above_one_percent(search, capsys, worlds, code):
    assert search(nightly_arguments(), worlds, INEXACT) == code
    printed = capsys.readouterr().out
    for seed, rule in enumerate(INEXACT):
        assert f"seed {seed}: {rule}: planted" in printed


def test_the_limit_counts_worlds_and_not_findings(search):
    assert search(nightly_arguments(), 100, [" ".join(INEXACT)]) == 0


@pytest.mark.parametrize("failing", [["lost"], ["out-of-order lost"], ["out-of-order", "stalled"]])
def test_one_finding_of_another_rule_fails_the_nightly_search(search, failing):
    assert search(nightly_arguments(), 1000, failing) == 1


@pytest.mark.parametrize("rule", INEXACT)
def test_one_inexact_world_fails_any_other_run(search, rule):
    assert search([], 1000, [rule]) == 1
