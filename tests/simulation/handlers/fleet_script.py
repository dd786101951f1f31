"""Draws a plan with canaries, leftovers and processes without a database (``fleet``)."""

import itertools

from tests.simulation import swarm
from tests.simulation.handlers.script import FAULTS, FEATURES, HandlerScript, draw_traits
from tests.simulation.script import SENDER

SHARE = 0.3
"""The share of the seeds that have the feature "fleet"."""
TOPICS = ("cmd/a", "cmd/a", "cmd/b", "dash/t")
NARROW = (["dash/#"], ["cmd/b", "dash/#"], ["cmd/a"])
"""The filters of the release "narrow". The good release has ``cmd/#`` and ``dash/#``."""
SPANS_S = (0.5, 3, 24, 36)
"""How long an odd process stays. The last is longer than a deploy."""


class FleetScript(HandlerScript):
    """release: that of the program's own process, which restarts by itself."""

    def __init__(self, plan):
        super().__init__(plan)
        self.release = "narrow" if self.has("narrow_start") else ""
        self._numbers = itertools.count(1)

    def write_moves(self):
        moves = [self.canary, self.canary, self.leftover, self.without_database]
        for _ in range(self.chance.choice([1, 2, 3])):
            self.chance.choice(moves)()
            if self.maybe(0.5):
                self.add("operator", "trace", count=3)

    @property
    def other_release(self):
        return "" if self.release else "narrow"

    def start(self, role, release, **traits):
        name = f"process {next(self._numbers)}"
        self.add("operator", "start_process", name=name, role=role, release=release)
        self.plan.steps[-1].arguments.update(traits)
        return name

    def end(self, name):
        """Messages arrive during the handover, and so race with those that return."""
        self.readings(0.05)
        self.add("operator", "end_process", 0, name=name, how=self.ending())
        self.readings(0)

    def ending(self):
        return self.chance.choice(["stopped", "stopped", "killed"])

    def readings(self, after_s=0.4):
        for topic in self.chance.sample(TOPICS, 2):
            qos = 0 if self.maybe(0.3, "qos0") else self.chance.choice([1, 1, 2])
            count = self.chance.choice([1, 2, 4])
            self.add(SENDER, "publish", after_s, topic=topic, qos=qos, count=count)
            after_s = self.within_a_commit()

    def go_on(self):
        """Time passes with readings, and perhaps with flawed messages or a fault."""
        self.readings()
        if self.maybe(0.6):
            self.chance.choice([self.burst, self.burst, self.outage, self.kick, self.restart])()
        self.wait(self.chance.choice(SPANS_S))
        self.readings()

    def restart(self):
        self.add("operator", "restart_broker", how=self.ending())

    def canary(self):
        """A canary comes, gets its chance while the program is away, and is rolled back."""
        role = "wide canary" if self.release else "narrow canary"
        names = [self.start(role, self.other_release) for _ in range(self.chance.choice([1, 1, 2]))]
        self.chance.choice([self.readings, self.burst])()
        self.add("operator", "drain_program", 0.3, how=self.ending())
        self.go_on()
        self.add("operator", "resume_program")
        self.chance.choice([self.readings, self.go_on])()
        for name in names:
            self.end(name)

    def leftover(self):
        """A deploy that adds or removes a filter leaves an old process behind."""
        name = self.start("leftover", self.release)
        self.release = self.other_release
        self.add("operator", "deploy", 0.3, release=self.release)
        self.go_on()
        if self.maybe(0.5):  # the new release has more processes
            worker = self.start("worker", self.release)
            self.chance.choice([self.restart, self.readings])()
            self.go_on()
            self.end(worker)
        self.end(name)

    def without_database(self):
        name = self.start("process without its database", self.release, has_database=False)
        self.add("operator", "drain_program", 0.3, how=self.ending())
        self.add("operator", "resume_program", 0.5)
        self.go_on()
        if self.release or self.maybe(0.5):
            self.end(name)


def is_drawn(plan):
    return plan.chance("fleet").random() < SHARE


def draw(plan):
    """The one handler has no output, because another process could run the collector."""
    swarm.draw(plan, without=swarm.FEATURES.keys() - (FEATURES - {"restore"}))
    chance = plan.chance("handlers")
    plan.features += ["fleet", *(["narrow_start"] if chance.random() < 0.4 else [])]
    faults = (name for name, share in FAULTS.items() if chance.random() < share)
    plan.features += (name for name in faults if name != "deploys")
    own = {"filters": ["cmd/#", "dash/#"], "narrow": chance.choice(NARROW), "output": None}
    plan.handlers["first"] = draw_traits(chance) | own
    if chance.random() < 0.5:
        plan.constants["broker_ext.inline.retries.CLAIM_MAX"] = chance.choice([1, 2])
        plan.constants["broker_ext.inline.returns.STEP"] = chance.choice([1, 3])
    FleetScript(plan).write()
