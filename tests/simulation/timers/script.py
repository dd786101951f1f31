"""Adds the features ``delays`` and ``silence`` to a finished script, whose draws stay the same.

Timers accompany the script's steps and faults, and then have episodes of their own.
"""

from tests.simulation.oracle.delayed import LAMP, OF_LAMP, OF_VALVE, VALVE
from tests.simulation.oracle.silence import ALARMS
from tests.simulation.plan import Step

FAULTS = ("kill", "stop", "disk", "back_up", "restore", "deploy", "pause", "unplug", "move", "log")
"""The verbs near which most steps are inserted."""
SENSORS = ("s1", "s2")


class AddedScript:
    """What the scripts of ``additions`` share."""

    def __init__(self, script, sender):
        self.script, self.sender, self.plan = script, sender, script.plan
        self.add, self.maybe, self.chance = script.add, script.maybe, script.chance

    def listen(self, name, traits, every_s):
        self.plan.clients[name] = {"version": self.chance.choice([4, 5])} | traits
        self.plan.steps.insert(0, Step(0, name, "stay", {"every_s": every_s}))

    def fault(self):
        """Kills and stops come in each plan, and the other faults only with their features."""
        script = self.script
        moves = [script.kill, script.kill, script.stop] + [script.disk] * script.has("disk_faults")
        if self.plan.kind == "cluster":
            moves += [script.hang, script.unplug, script.move]
        self.chance.choice(moves)()

    def accompany(self, draw):
        """Insert steps of the operator. draw: returns the verb and the arguments of one."""
        steps, chance = self.plan.steps, self.chance
        for _ in range(chance.choice([2, 6])):
            faults = [at for at, step in enumerate(steps) if step.verb in FAULTS]
            at = chance.choice(faults if faults and self.maybe(0.7) else range(len(steps)))
            # the other steps keep their times
            before_s = min(chance.choice([self.script.within_a_commit(), 1]), steps[at].after_s)
            after_s = round(steps[at].after_s - before_s, 5)
            steps[at : at + 1] = (
                Step(after_s, "operator", *draw()),
                steps[at]._replace(after_s=before_s),
            )

    def step(self, after_s, verb, arguments):
        self.plan.steps.append(Step(after_s, "operator", verb, arguments))

    def near(self, seconds):
        return round(seconds + self.chance.choice([-1, 1]) * self.script.within_a_commit() / 2, 5)

    def publish_plain(self, device, topic, after_s):
        """A client or the program publishes without a delay."""
        if self.maybe(0.5):
            self.add(self.sender, "publish", after_s, topic=topic)
        else:
            self.step(after_s, "publish", {"device": device, "topic": topic})

    def order_handlers(self, words):
        """Publish a message with these words. Its call may fail or be killed."""
        chance = self.chance
        flaws = [chance.choice(self.script.flaws)] * self.maybe(0.3)
        after_s = chance.choice([0.1, 1, self.near(1)])
        message = {"topic": "cmd/a", "flaw": " ".join(flaws + words)}
        self.add(self.sender, "publish", after_s, **message)
        if self.maybe(0.4):
            self.add("operator", "kill", 0, commits=chance.choice([1, 2, 3]))
        elif self.maybe(0.3):
            self.fault()


class DelayScript(AddedScript):
    """A valve with a persistent session and a lamp with a clean session get delayed messages."""

    def write(self):
        chance, has = self.chance, self.script.has
        self.accompany(lambda: self._change(chance.choice("ab")))
        self.listen(VALVE, {"listens": [[OF_VALVE, 2]]}, chance.choice([0.2, 0.2, 5]))
        self.listen(LAMP, {"listens": [[OF_LAMP, 1]], "expiry_s": 0}, chance.choice([0.4, 0.7, 4]))
        moves = {
            self.race: 3,
            self.fall_due_in_fault: 3,
            self.change_in_fault: 2,
            self.kill_at_due_time: 3,
            self.miss_the_lamp: 2,
            self.follow_the_overdue: 3,
            self.expire_a_value: 1 * (not has("retained")),
            self.restore: 3 * has("restore"),
            self.ask_handlers: 12 * bool(self.plan.handlers),
        }
        for move in chance.choices(list(moves), list(moves.values()), k=4):
            self.script.wait(0.5)
            move()

    def _message(self, key, **given):
        chance = self.chance
        message = {
            "key": key,
            "topic": chance.choice([OF_VALVE] * 4 + [OF_LAMP]),
            "delay_s": chance.choice([0, 0.1, 1, 2.5, 8]),
            "qos": chance.choice([0, 1, 1, 2, 2]),
        }
        if self.maybe(0.2):
            message["expiry_s"] = chance.choice([1, 6])
        if self.maybe(0.1) and not self.script.has("retained"):  # whose limits count clients
            message["retain"] = True
        if self.maybe(0.15):
            message["wait"] = False
        return message | given

    def _change(self, key):
        return ("cancel", {"key": key}) if self.maybe(0.35) else ("delay", self._message(key))

    def _delay(self, key, **given):
        self.step(self.script.within_a_commit(), "delay", self._message(key, **given))

    def _new_key(self):
        return f"k{len(self.plan.steps)}"

    # -------------------------------------------------------------------------------------- moves

    def race(self):
        """A cancel or a replacement comes when the message is due, and a kill may follow."""
        key = self._new_key()
        self._delay(key, delay_s=0.5)
        self.step(
            self.near(0.5), *self.chance.choice([("cancel", {"key": key}), self._change(key)])
        )
        if self.maybe(0.4):
            self.add("operator", "kill", self.script.within_a_commit())
        self.step(0.6, "cancel", {"key": key})

    def fall_due_in_fault(self):
        for _ in range(self.chance.choice([1, 3, 5])):
            self._delay(self.chance.choice(["", self._new_key()]))
        self.fault()

    def change_in_fault(self):
        key = self._new_key()
        self._delay(key, delay_s=self.chance.choice([2.5, 8]))
        for _ in range(2):
            self.step(self.script.pause(), *self._change(key))
            self.fault()

    def kill_at_due_time(self):
        """The broker is killed after the commit that routes messages, or after their packet."""
        for _ in range(self.chance.choice([1, 3])):
            self._delay("", topic=OF_VALVE, delay_s=0.5)
        if self.plan.kind != "cluster" and self.maybe(0.5):
            self.add("operator", "kill_after", 0.4, packet="PUBLISH", client=VALVE)
        else:
            self.add("operator", "kill", 0.4, commits=self.chance.choice([1, 1, 2]))
        self.script.wait(1)

    def miss_the_lamp(self):
        """A message is overdue at a start, before the lamp has reconnected."""
        self._delay("", topic=OF_LAMP, delay_s=1, qos=self.chance.choice([0, 1, 1]))
        self.add("operator", self.chance.choice(["kill", "stop"]), 0.3, down_s=1.5)
        self.script.wait(self.chance.choice([2, 9]))

    def follow_the_overdue(self):
        """A newer message comes around a start, before or after its subscriber has reconnected."""
        chance = self.chance
        client, topic = chance.choice([(LAMP, OF_LAMP), (LAMP, OF_LAMP), (VALVE, OF_VALVE)])
        for _ in range(chance.choice([1, 3])):
            self._delay("", topic=topic, delay_s=chance.choice([0.6, 1]))
        self.add(client, "stay", 0.1, every_s=60)
        if self.maybe(0.2, "disk_faults"):
            self.add("operator", "disk", 0.2, state=chance.choice(["STALLED", "FULL"]), seconds=1.7)
        else:
            self.add("operator", chance.choice(["kill", "stop"]), 0.2, down_s=1.5)
        self.script.wait(2.5 if self.plan.kind == "cluster" else 1.75)
        is_early = self.maybe(0.6)
        if is_early:
            self.add(client, "stay", 0, every_s=0.4)
        if self.maybe(0.25):
            self._delay("", topic=topic, delay_s=0)
        else:
            self.publish_plain(client, topic, chance.choice([self.script.within_a_commit(), 0.03]))
        if self.maybe(0.2):
            self.add("operator", "kill", 0, commits=chance.choice([1, 2]))
        self.add(client, "stay", 0.1, every_s=0.4)

    def expire_a_value(self):
        """A retained message expires while the broker is down, and then the lamp subscribes."""
        value = {"topic": OF_LAMP, "retain": True, "qos": 1}
        self._delay("", delay_s=0, expiry_s=0, **value)
        self._delay("", delay_s=0.5, expiry_s=1, **value)
        self.add("operator", self.chance.choice(["kill", "stop"]), 0.2, down_s=2)
        self.add(LAMP, "connect", 5)

    def restore(self):
        key = self._new_key()
        self._delay(key)
        self.add("operator", "back_up")
        self.step(self.script.pause(), *self._change(key))
        self.add("operator", "restore")
        self.step(0.6, *self._change(key))

    def ask_handlers(self):
        """Messages tell the handlers to delay and cancel, in calls that may fail or be killed."""
        chance, key = self.chance, self._new_key()
        delays = [f"delay:{key}:{seconds}" for seconds in (0, 1, 4)]
        orders = [*delays, "delay::1", f"cancel:{key}", f"cancel:{key}"]
        for words in ([chance.choice(delays)], chance.sample(orders, chance.choice([1, 1, 2]))):
            self.order_handlers(words)


class SilenceScript(AddedScript):
    """Sensors report, fall silent and return, while the broker has faults."""

    def write(self):
        chance, steps = self.chance, self.plan.steps
        for name in SENSORS:
            self.plan.clients[name] = {"listens": [], "version": chance.choice([4, 5])}
            steps.insert(chance.randrange(len(steps)), self._report(name, 0.1))
        filters = [["$events/active/#", 2], ["$events/silent/#", 2]]
        self.listen(ALARMS, {"listens": filters}, chance.choice([0.2, 5]))
        for _ in range(chance.choice([2, 4])):
            name = chance.choice(SENSORS)
            steps.append(Step(self.script.pause(), name, "stay", {"every_s": 60}))
            for _ in range(chance.choice([0, 1, 1, 3])):
                self.fault()
            steps.append(self._report(name, chance.choice([0.1, 1.5, 2.2, 3.2, 9])))
            if self.maybe(0.5):
                self.fault()

    def _report(self, name, after_s):
        chance = self.chance
        topic = chance.choice([f"beat/{name}"] * 3 + [f"beat/{name}/t"])
        report = {"every_s": chance.choice([1, 1.8, 2.4]), "qos": chance.choice([0, 1, 1, 2])}
        return Step(after_s, name, "stay", report | {"topic": topic})
