"""Draws a plan with handlers, which share their topics with the devices of an ordinary script."""

from tests.simulation import additions, swarm
from tests.simulation.handlers.program import RECEIVER
from tests.simulation.oracle.dead_letters import PAGE
from tests.simulation.script import SENDER, Script

FEATURES = {
    *("retain_for", "windows", "pacing", "budgets", "groups", "encryption", "restore"),
    *("clock", "expiry", "qos0", "no_local", "slow_clients", "clean_sessions", "operators"),
}
"""The features of ``swarm.FEATURES`` that these worlds may have, apart from FAULTS. A webhook is
left out, because the many crashes would use up its few attempts."""
FAULTS = {"kills": 0.6, "stops": 0.4, "disk_faults": 0.35, "deploys": 0.4}
"""The share of the seeds that have each fault."""
FLAWS = ("bad", "bad", "unwanted", "flaky", "flaky", "slow", "fatal", "flaky fatal")
RELEASES = ("raises", "rejects", "crashes", "mistypes")
LIMITS = {
    "max_held_messages": [4, 10, 20],
    "max_messages": [10, 20],
    "max_age": [2, 5],
    "max_dead_letters": [2, 10],
}
TRAITS = {
    "filters": [["cmd/#", "dash/#"], ["cmd/#", "dash/#"], ["cmd/+", "cmd/a", "+/t"]],
    "retry": [[], [0.1], [1, 1], [0.5, 2, 3], [10]],
    "concurrency": [1, 1, 2, 8],
    "by_topic": [False, True],
    "batch": [None, None, None, 1, 4, 50],
    "timeout": [None, 0.5, 2],
    "reject_on": [[], ["ValueError"], ["ValueError", "ConnectionError", "TimeoutError"]],
    "wait_on": [[], ["ConnectionError"], ["ConnectionError", "StoreUnavailable", "TimeoutError"]],
    "call_s": [0, 0, 0.003, 0.1],
    "output": [None, {"wait": True}, {"wait": False}, {"wait": False, "qos": 2}],
    "answers": [0, 0, 1, 2],
}


class HandlerScript(Script):
    """Adds the moves that trouble handlers."""

    def __init__(self, plan):
        super().__init__(plan)
        for topic, names in self.filters.items():  # no device subscribes to the outputs
            self.filters[topic] = [topic if name == "#" else name for name in names]
        self.flaws = self.chance.sample(FLAWS, self.chance.choice([1, 2, 4]))

    def write(self):
        chance, clients = self.chance, self.plan.clients
        clients[SENDER] = {"version": chance.choice([4, 5])}
        clients |= {name: self.traits(name) for name in self.devices}
        if any(traits["answers"] for traits in self.plan.handlers.values()):
            clients[RECEIVER] = {"version": chance.choice([4, 5])}
            self.add(RECEIVER, "subscribe", 0, filters=[["answer/#", 2]])
        self.begin_episode()
        self.write_moves()

    def write_moves(self):
        chance, clients = self.chance, self.plan.clients
        moves = [self.burst, self.burst, self.outage, self.outage, self.reissue, self.kick]
        moves += [self.deploy] * 4 * self.has("deploys") + [self.stop_in_call] * self.has("stops")
        moves += [self.replay] * 4 * self.has("replays")
        moves += [self.fill_disk] * 4 * self.has("small_disk")
        for _ in range(chance.choice([2, 4, 6])):
            if RECEIVER in clients and self.maybe(0.3):
                self.add(RECEIVER, "connect", 0)
            chance.choice(moves)()
            if self.maybe(0.5):
                self.add("operator", "trace", count=3)
            if self.maybe(0.5):
                chance.choices(list(self.moves), list(self.moves.values()))[0]()
        if self.maybe(0.7, "qos0"):
            self.restart_in_outage()

    def restart_in_outage(self):
        """QoS 0 arrives while a handler may be waiting, and then the program ends."""
        self.add("operator", "outage", 3, seconds=6)
        self.add(SENDER, "publish", 0, topic=self.topic)
        self.add(SENDER, "publish", 0.5, topic=self.topic, qos=0, count=3)
        self.add("operator", self.chance.choice(["kill", "stop"]), 2.5)

    def stop_in_call(self):
        """The program stops while a call hangs or fails, and further messages are queued."""
        qos = 0 if self.maybe(0.7, "qos0") else 1
        flaw = self.chance.choice(["slow", "bad"])
        self.add(SENDER, "publish", topic=self.topic, qos=qos, flaw=flaw)
        self.add(SENDER, "publish", 0, topic=self.topic, qos=qos, count=3)
        self.publish(SENDER, 0)
        self.add("operator", "stop", self.chance.choice([0.03, 0.2]))
        self.wait(self.chance.choice([0.5, 6]))

    def deploy(self):
        """A bad release gets good messages, perhaps through further faults, and is rolled back."""
        chance = self.chance
        self.publish()
        self.add("operator", "deploy", release=chance.choice(RELEASES))
        self.publish(after_s=0.4)
        chance.choice([self.publish, self.publish, self.burst])()
        self.add("operator", "deploy", chance.choice([0.1, 1, 3]))
        self.publish(after_s=0.4)
        if self.maybe(0.3):
            self.add("operator", "reissue", limit=PAGE)

    def replay(self):
        """A replay follows some trouble, and meets new messages, faults or a cancellation."""
        chance = self.chance
        chance.choice([self.publish, self.deploy if self.has("deploys") else self.burst])()
        handler, age_s = chance.choice(list(self.plan.handlers)), chance.choice([0.5, 3, 1000])
        flags = {"partial": self.maybe(0.3), "answers": self.maybe(0.2)}
        after_s = chance.choice([0.01, 0.3, 2])
        flags["cancels"] = self.maybe(0.3)
        self.add("operator", "replay", after_s, handler=handler, age_s=age_s, **flags)
        chance.choice([self.publish, self.publish, self.burst, self.outage])()

    def fill_disk(self):
        """Kept messages have to give way, beside backlogs, faults or a replay."""
        self.publish()
        self.add("operator", "disk", state="SMALL", seconds=self.chance.choice([1.5, 4, 12]))
        moves = [self.publish, self.burst, self.outage] + [self.replay] * 2 * self.has("replays")
        self.chance.choice(moves)()

    def burst(self):
        """Good and flawed messages arrive together, and a fault may interrupt their calls."""
        chance = self.chance
        for _ in range(chance.choice([1, 2, 3])):
            if self.maybe(0.6):
                flaw = chance.choice(self.flaws)
                self.add(
                    SENDER,
                    "publish",
                    self.within_a_commit(),
                    topic=chance.choice(self.topics),
                    qos=0 if self.maybe(0.2, "qos0") else chance.choice([1, 2]),
                    count=chance.choice(self.counts) if flaw in ("bad", "flaky") else 1,
                    flaw=flaw,
                )
            self.publish(after_s=self.within_a_commit())
        faults = {"kills": self.kill, "stops": self.stop, "disk_faults": self.disk}
        for feature in chance.choices(list(faults), k=chance.choice([0, 1, 2, 4])):
            if self.has(feature):
                faults[feature]()

    def outage(self):
        self.add("operator", "outage", seconds=self.chance.choice([0.1, 1, 4, 10]))
        self.publish()
        self.burst()

    def reissue(self):
        self.burst()
        self.add("operator", "reissue", self.chance.choice([0.2, 3]), repairs=self.maybe(0.5))

    def kick(self):
        """A handler's session may have to open again while its calls are running."""
        self.burst()
        if self.has("operators"):
            name = self.chance.choice(list(self.plan.handlers))
            self.add("operator", "ask", name="kick", client_id=f"$inline/{name}")


def _draw_replays(plan):
    chance = plan.chance("replays")
    if chance.random() < 0.3:
        plan.features.append("replays")
        plan.options["retain_for"] = chance.choice([2, 3600, 3600])
        plan.options["history_filters"] = chance.choice([[], ["#"], ["#"]])
        plan.constants["broker_ext.inline.replay.AHEAD_MAX"] = chance.choice([1, 1000])


def _draw_limit(plan):
    """These handlers publish nothing, because the common rules cannot count such backlogs."""
    chance = plan.chance("handler limits")
    if chance.random() < 0.3 and "replays" not in plan.features:
        option = chance.choice(list(LIMITS))
        plan.features.append("limits")
        plan.options[option] = chance.choice(LIMITS[option])
        plan.constants["broker_ext.handlers.trimmed.BURST_LETTERS"] = 1
        for traits in plan.handlers.values():
            traits |= {"output": None, "answers": 0}


def draw_traits(chance):
    traits = {trait: chance.choice(values) for trait, values in TRAITS.items()}
    return traits | ({"concurrency": 1, "by_topic": False} if traits["batch"] else {})


def draw(plan):
    swarm.draw(plan, without=swarm.FEATURES.keys() - FEATURES)
    chance = plan.chance("handlers")
    plan.features += (name for name, share in FAULTS.items() if chance.random() < share)
    for name in ("first", "second")[: chance.choice([1, 1, 2])]:
        plan.handlers[name] = draw_traits(chance)
    for constant, values in swarm.OF_HANDLERS.items():
        if chance.random() < 0.3:
            plan.constants[constant] = chance.choice(values)
    _draw_replays(plan)
    _draw_limit(plan)
    if plan.options.get("retain_for") == 3600 and plan.chance("small disk").random() < 0.4:
        plan.features.append("small_disk")
    script = HandlerScript(plan)
    script.write()
    additions.draw(script, SENDER)
