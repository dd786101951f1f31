"""Adds the faults of a program's link to a finished script, and gives the program its clocks."""

from math import inf

from tests.simulation.handlers.program import LONG_S
from tests.simulation.plan import Step
from tests.simulation.script import SENDER

CLOCKS = {
    "uptime_s": [5, 100, 3_000_000],
    "wrong_by_s": [0, -86_400, -30, 30, 86_400],
    "rate": [1, 0.9996, 1.0004],
}
FAULTS = (
    *[("cut", {"noticed_by": "both"})] * 6,
    *[("cut", {"noticed_by": "program"})] * 2,
    ("cut", {"noticed_by": "nobody"}),
    *(("part", {"seconds": seconds}) for seconds in (0.5, 2, 4, 14, 45)),
    *(("slow_down", {"delay_s": delay_s, "seconds": 4}) for delay_s in (0.015, 0.015, 0.3, 1.5)),
)
BUSY = ("publish", "send", "delay", "cancel", "command", "kill_program", "stop_program")
"""The verbs of the steps at which most faults come."""


def draw(plan):
    chance, steps = plan.chance("link faults"), plan.steps
    plan.speeds["program_clock"] = {name: chance.choice(some) for name, some in CLOCKS.items()}
    span_s = 2 * (plan.speeds["commit_s"] + plan.speeds["delay_s"])
    for _ in range(chance.choice([1, 3, 6])):
        busy = [at for at, step in enumerate(steps) if step.verb in BUSY]
        at, fault = chance.choice(busy), chance.choice(FAULTS)
        if chance.random() < 0.5:  # just before the step
            steps[at : at + 1] = (
                Step(steps[at].after_s, "operator", *fault),
                steps[at]._replace(after_s=0),
            )
        else:
            after_s = round(chance.choice([span_s, 0.1]) * chance.random(), 5)
            steps.insert(at + 1, Step(after_s, "operator", *fault))
    if chance.random() < 0.5:
        may_be_long = all((one["timeout"] or inf) > LONG_S for one in plan.handlers.values())
        steps += _cuts_in_a_row(chance, chance.choice(["", "", "fatal", "long" * may_be_long]))


def _cuts_in_a_row(chance, flaw):
    """A proxy ends each connection during a call, which may be a fatal or a long one."""
    cuts = {
        "count": chance.choice([2, 3, 6]),
        "noticed_by": chance.choice(["both", "both", "program"]),
        "after_s": 1.3 if flaw == "long" else chance.choice([0.005, 0.02]),
    }
    yield Step(1, "operator", "slow_down", {"delay_s": 0.015, "seconds": 8})
    yield Step(0, "operator", "cut_calls", cuts)
    yield Step(0, SENDER, "publish", {"topic": "cmd/a", "flaw": flaw})
    yield Step(0, SENDER, "publish", {"topic": "cmd/a", "count": 3})
    yield Step(12, "operator", "wait", {})
