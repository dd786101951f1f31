"""One broker inside a program with handlers."""

from __future__ import annotations

from tests.simulation.deployment import Single
from tests.simulation.facts import Called, Noted
from tests.simulation.handlers import reports, rules, script
from tests.simulation.handlers.calls import HandlerCalls, offset_of
from tests.simulation.handlers.program import COLLECTOR, HANG_S, Program
from tests.simulation.oracle.dead_letters import PAGE

IDLE_S = HANG_S + 1
"""Longer than any call, and than any delay of a retry."""
FINISH_S = 600.0
"""Enough for a backlog of bad messages to pass through a tiny retry queue."""
TRACED_MAX = 8


class Hosted(Single):
    """Starts the program again whenever it has ended."""

    kind = "handlers"
    states = (*rules.STATES, *reports.STATES)

    def __init__(self, world):
        super().__init__(world)
        self._program = Program(world, self.kill)
        self.node.before_start = self._program.add_to

    @classmethod
    def draw(cls, plan):
        script.draw(plan)

    def heal(self):
        super().heal()
        self._program.outage_ends_s = 0.0

    def drain(self, seconds):
        loop, program = self.world.loop, self._program
        if not loop.run(FINISH_S, lambda: loop.time() > program.busy_s + IDLE_S):
            self.world.fail("no-progress", "the calls of the handlers never end")
        super().drain(seconds)

    def audit(self):
        self.ask("outbox_backlog")
        for name in self._program.handlers:
            self.ask("outbox_dead_letters", queue=f"$inline/{name}", limit=PAGE)
        self.trace(TRACED_MAX)

    def findings(self, evidence):
        for name, traits in self._program.handlers.items():
            handler = HandlerCalls(evidence, name, traits)
            if name == COLLECTOR:
                yield from rules.of_collector(handler)
            else:
                yield from rules.findings(evidence, handler)
                yield from reports.findings(evidence, handler)

    # ------------------------------------------------------------------------------------- steps

    def outage(self, seconds):
        self._facts.add(Noted, f"the program's database is down for {seconds} s")
        self._program.outage_ends_s = self.world.loop.time() + seconds

    def trace(self, count):
        """Trace the messages of some calls. A message with many calls is chosen more often."""
        calls = [one for one in self._facts if type(one) is Called and one.qos and one.publisher]
        chance = self.world.plan.chance(f"trace {len(self._facts)}")
        chosen = chance.sample(calls, min(count, len(calls)))
        for topic, offset in dict.fromkeys((one.topic, offset_of(one.id)) for one in chosen):
            self.ask("trace", topic=topic, offset=offset)

    def reissue(self, *, repairs=False):
        """Reissue some dead letters of each handler. With ``repairs``, bad messages now succeed."""
        self._program.is_repaired |= repairs

        def listed(status, page):
            for letter in page["dead_letters"] if status == 200 else ():
                self.ask("outbox_reissue", message_id=letter["id"], actor="the operator")

        for name in self.world.plan.handlers:
            self.node.ask("outbox_dead_letters", {"queue": f"$inline/{name}", "limit": 3}, listed)
