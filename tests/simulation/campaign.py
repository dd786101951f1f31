"""Turns seeds into plans, runs and shrinks plans, and counts the rare states that they reach."""

import gc
import itertools
from collections import Counter

from tests.simulation.crowds import Crowd
from tests.simulation.deployment import Single
from tests.simulation.handlers.attached import Attached
from tests.simulation.handlers.deployment import Hosted
from tests.simulation.handlers.remote import Remote
from tests.simulation.networked.bridges import Bridged
from tests.simulation.networked.cluster import Cluster
from tests.simulation.networked.shards import Shards
from tests.simulation.plan import Plan
from tests.simulation.shrink import shrink

KINDS = {
    one.kind: one for one in (Single, Hosted, Attached, Remote, Crowd, Bridged, Shards, Cluster)
}
"""Each kind of deployment."""
INEXACT_RULES = ("out-of-order", "wrong-sequence", "not-swept", "false-trace")
"""A long search often finds a rare inexactness of these rules, which loses no message."""
INEXACT_PERCENT_MAX = 1
"""The nightly search tolerates this share of worlds that break only INEXACT_RULES."""


def plan_of(kind, seed):
    plan = Plan(kind, seed)
    KINDS[kind].draw(plan)
    return plan


def run(plan):
    """Run a plan, and return its world with the oracle's findings."""
    gc.collect()
    return KINDS[plan.kind].live(plan)


def shrunk(plan, rule, runs_max=250):
    """Return the world of a smaller plan that breaks the same rule. Only that rule is reported."""

    def fails(smaller):
        try:
            findings = run(smaller).findings
        except LookupError, ValueError:  # its steps or options no longer fit together
            return False
        return any(one.rule == rule for one in findings)

    world = run(shrink(plan, fails, runs_max))
    world.findings = [one for one in world.findings if one.rule == rule]
    return world


def is_only_inexact(world):
    """Return whether a world has findings, and all of them belong to INEXACT_RULES."""
    return bool(world.findings) and all(one.rule in INEXACT_RULES for one in world.findings)


class Reach:
    """In how many worlds each rare state, and each pair of features, occurred."""

    def __init__(self):
        self.worlds = 0
        self.states = Counter()
        self.pairs = Counter()
        self.features = set()

    def add(self, world):
        self.worlds += 1
        self.states.update(name for name, count in world.reached.items() if count)
        self.features.update(world.plan.features)
        self.pairs.update(itertools.combinations(sorted(world.plan.features), 2))

    def missed(self, kind):
        return [state for state in KINDS[kind].states if not self.states[state]]

    def report(self, kind):
        names = sorted({*self.states, *KINDS[kind].states})
        lines = [f"states, in {self.worlds} worlds:"]
        lines += (f"{self.states[name]:7}  {name}" for name in names)
        lines.append(f"features: {', '.join(sorted(self.features))}")
        pairs = sorted(itertools.combinations(sorted(self.features), 2), key=self.pairs.__getitem__)
        met = sum(bool(self.pairs[pair]) for pair in pairs)
        lines.append(f"{met} of {len(pairs)} pairs of features met; the rarest:")
        lines += (f"{self.pairs[pair]:7}  {' + '.join(pair)}" for pair in pairs[:10])
        return "\n".join(lines)
