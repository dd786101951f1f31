"""Checks that the work per transaction, and of an idle broker, does not grow with the load.

Work is measured in database rows accessed. Each plan runs twice, the second time with GROWTH times
the sessions or messages. The broker's pages and batches are so small that the first run already
fills them.
"""

from dataclasses import replace

from tests.simulation import known, swarm
from tests.simulation.clients import Client
from tests.simulation.deployment import Single
from tests.simulation.oracle import Finding
from tests.simulation.plan import Step
from tests.simulation.world import World

GROWTH = 5
SESSIONS, MESSAGES = 10, 20
ROWS_SLACK, IDLE_ROWS_SLACK = 60, 30
SETTLE_S, IDLE_S = 20, 4
"""The messages expire, and their receipts are made one by one. Then the broker is idle."""

PAGES = {
    "broker_ext.admin.session_scan.READ_MAX": 4,
    "broker_ext.retention.history_limit.CANDIDATES_MIN": 2,
    "broker_ext.retention.urgent_sessions.URGENT_MAX": 2,
    "broker_ext.retention.compaction.PRUNE_TOPICS_MIN": 4,
    "storage.engine.consumers.largest_backlogs.LOOKS_MAX": 4,
    "storage.engine.deletion.compaction.TASKS_MAX": 4,
    "storage.engine.deletion.compaction.RELEASE_ENTRIES_MIN": 4,
    "storage.engine.deletion.compaction.YOUNG_BLOCKS_MAX": 4,
    "storage.engine.deletion.compaction.YOUNG_ENTRIES_MAX": 8,
}
"""Small values for limits that only these larger worlds reach."""


class _CrowdedWorld(World):
    """A world that measures ``work``: the rows accessed per transaction and per idle second."""

    def _end(self):
        machine = self.deployment.node.machine
        self.loop.run(SETTLE_S)
        rows = machine.rows
        self.loop.run(IDLE_S)
        self.work = {f"one transaction that {kind}": most for kind, most in machine.longest.items()}
        self.work["an idle second"] = (machine.rows - rows) // IDLE_S

    def _run_oracle(self):
        """Skip the oracle, because the other kinds of deployment check what clients see."""


class Crowd(Single):
    kind = "crowd"
    states = ("more sessions", "more messages")

    @classmethod
    def draw(cls, plan):
        chance = plan.chance("crowd")
        plan.constants = {name: values[0] for name, values in swarm.CONSTANTS.items()} | PAGES
        plan.speeds = {"commit_s": 0.001, "delay_s": 0.0002, "sessions": 1, "messages": 1}
        plan.features = [chance.choice(["sessions", "messages"])]
        plan.clients = {"app": {}}
        if chance.random() < 0.5:
            plan.options |= {"events": True, "receipts": ["cmd/#"]}
        stays, shares = chance.random() < 0.3, chance.random() < 0.7
        expiry_s = chance.choice([0, 0, 8])
        steps = [
            ("gather", {"stays": stays, "shares": shares}),
            ("flood", {"qos": chance.choice([0, 1, 1]), "expiry_s": expiry_s, "shares": shares}),
            *chance.sample(
                [
                    ("ask", {"name": "sessions", "limit": 2}),
                    ("ask", {"name": "session", "client_id": "d0"}),
                    ("ask", {"name": "forget", "client_id": "d1"}),
                ],
                chance.choice([0, 1, 2]),
            ),
        ]
        plan.steps = [Step(2, "operator", verb, arguments) for verb, arguments in steps]

    @classmethod
    def live(cls, plan):
        (grows,) = plan.features
        small = _CrowdedWorld(plan, cls).run()
        world = _CrowdedWorld(replace(plan, speeds=plan.speeds | {grows: GROWTH}), cls).run()
        world.plan = plan
        world.reached[f"more {grows}"] += 1
        for what, rows in world.work.items():
            is_idle = "idle" in what
            if rows > (
                small.work[what] + IDLE_ROWS_SLACK if is_idle else 2 * small.work[what] + ROWS_SLACK
            ):
                text = f"{what} takes {rows} rows instead of {small.work[what]}"
                rule = "busy-when-idle" if is_idle else "long-turn"
                finding = Finding(rule, f"with {GROWTH} times the {grows}, {text}", 0)
                name = known.name_of(finding, plan)
                (world.known if name else world.findings).append(finding._replace(known=name))
        return world

    def gather(self, stays, shares):
        """Sessions subscribe, one after the other. They stay without acknowledging, or leave."""
        world = self.world
        for number in range(SESSIONS * world.plan.speeds["sessions"]):
            client = Client(world, f"d{number}", {"pace": "withholding", "window": 2})
            client.subscribe([("cmd/all" if shares else f"cmd/{number}", 1)])
            world.loop.run(0.03)
            if not stays:
                client.disconnect()

    def flood(self, qos, expiry_s, shares):
        """Publish messages to one topic (``shares``), or to a topic per session."""
        world, speeds = self.world, self.world.plan.speeds
        topics = ["all"] if shares else range(SESSIONS * speeds["sessions"])
        for _ in range(MESSAGES * speeds["messages"] // (1 if shares else 5)):
            for topic in topics:
                world.clients["app"].publish(f"cmd/{topic}", qos, expiry_s=expiry_s)
                world.loop.run(0.1)  # a step of compaction grows with the rate
