"""Replays the saved plans. Regressions must pass; mutations and open faults must be caught."""

import itertools
import time
from dataclasses import replace
from pathlib import Path

from tests.simulation import campaign
from tests.simulation.known import KNOWN
from tests.simulation.mutations import MUTATIONS
from tests.simulation.plan import Plan

PLANS = Path(__file__).with_name("plans")
SHRINK_RUNS = 30
TIMINGS = 40
"""The number of seeds to try per plan, because a code change can shift the timing of a race."""


def _read(folder, name):
    return Plan.from_json((PLANS / folder / f"{name}.json").read_text())


def _timings(plan):
    for number in range(TIMINGS if plan.kind != "crowd" else 1):
        yield replace(plan, seed=plan.seed + number)


def _broken_rule(plan, mutation):
    rules = (one.rule for one in campaign.run(plan).findings)
    return next((rule for rule in rules if rule in mutation.rules.split()), "")


def _is_caught(name):
    mutation = MUTATIONS[name]
    with mutation.applied():
        return any(_broken_rule(plan, mutation) for plan in _timings(_read("mutations", name)))


def problems(kinds):
    """Replay the plans of these kinds of deployment, and yield what is wrong."""
    for file in sorted([*PLANS.glob("regressions/*.json"), *PLANS.glob("mutations/*.json")]):
        plan = Plan.from_json(file.read_text())
        if plan.kind in kinds:
            for finding in campaign.run(plan).findings[:1]:
                yield f"{file.stem} fails: {finding.rule}: {finding.text}"
    for name, mutation in MUTATIONS.items():
        if mutation.kind in kinds and not _is_caught(name):
            yield f"the plan of the mutation {name} does not catch it"
    for name in KNOWN:
        if _read("open", name).kind not in kinds:
            continue
        worlds = map(campaign.run, _timings(_read("open", name)))
        if not any(one.known == name for world in worlds for one in world.known):
            yield f"{name} is listed as open, and its plan passes"


def find(name, minutes):
    """Search seeds for a mutation, and keep the shrunk plan. Returns the seed, or 0."""
    mutation, end_s = MUTATIONS[name], time.process_time() + minutes * 60
    having = set(filter(None, mutation.having.split(",")))
    for seed in itertools.count(1):
        plan = campaign.plan_of(mutation.kind, seed)
        if time.process_time() > end_s:
            break
        if not having.issubset(plan.features):
            continue
        with mutation.applied():
            if not (rule := _broken_rule(plan, mutation)):
                continue
            plan = (
                plan if mutation.kind == "crowd" else campaign.shrunk(plan, rule, SHRINK_RUNS).plan
            )
        if not campaign.run(plan).findings:
            (PLANS / "mutations" / f"{name}.json").write_text(plan.to_json())
            return seed
    return 0
