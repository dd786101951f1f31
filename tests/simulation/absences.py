"""Episodes about checked resume: a device leaves, something happens to its session, and it returns.

Random moves seldom line up a backup, a half-finished QoS 2 handshake, a restore and a lost CONNACK.
An absence has that outline, and draws the details.
"""


class Absence:
    """Adds one episode to a ``Script``, with a new device and a subscriber to its messages."""

    def __init__(self, script, sender):
        self.script, self.sender = script, sender
        self.add, self.maybe, self.chance = script.add, script.maybe, script.chance
        self.options = script.plan.options
        number = len(script.plan.steps)
        self.who, self.witness = f"away{number}", f"witness{number}"
        self.commands, self.reports = f"cmd/{self.who}", f"report/{self.who}"
        traits = script.traits(self.who) | {"expiry_s": 3600, "pace": "prompt"}
        script.plan.clients[self.who] = traits | {"reuses_ids": self.maybe(0.8)}
        script.plan.clients[self.witness] = {"expiry_s": 0}

    def write(self):
        has = self.script.has
        events = {
            self.delete: 1,
            self.restore: 4 * has("restore"),
            self.restore_without_the_session: 2 * has("restore"),
            self.expire: 3 * has("session_expiry"),
            self.outlast_max_age: 5 * has("max_age"),
            self.exceed_limit: 3 * bool(self.script.limit),
        }
        self.chance.choices(list(events), list(events.values()))[0]()
        self._maybe_restart()
        self._return()

    # ---------------------------------------------------------------- what happens to the session

    def delete(self):
        self._visit()
        self.add("operator", "ask", name="forget", client_id=self.who)

    def restore(self):
        self._visit()
        self.add("operator", "back_up", self.chance.choice([0.1, 2.1]))
        if self.maybe(0.7):  # the device finishes what the backup has as unfinished
            self._visit(may_break_off=False)
        self.add("operator", "restore")
        self.script.wait(0.5)

    def restore_without_the_session(self):
        self.add("operator", "back_up")
        self._visit()
        self.add("operator", "restore")
        self.script.wait(0.5)

    def expire(self):
        self._visit(expiry_s=2)
        self.script.wait(self._around(2))

    def outlast_max_age(self):
        self._visit()
        self.script.wait(self._around(self.options["max_age"]))
        self._command()

    def exceed_limit(self):
        self._visit()
        self._command(self.script.limit)
        self.script.wait(self._around(0.2))

    # -------------------------------------------------------------------------------------- parts

    def _around(self, due_s):
        """Return a time at which the broker may just be acting, or has certainly acted."""
        return round(due_s + self.chance.choice([self.chance.uniform(-0.2, 1.2), 4.5, 4.5]), 3)

    def _command(self, count=1):
        qos = self.chance.choice([1, 2])
        self.add(self.sender, "publish", 0.1, topic=self.commands, qos=qos, count=count)

    def _report(self, *, breaks_off=False):
        """Publish with QoS 2. If the connection breaks off, the broker keeps the packet id."""
        self.script.wait(0.1)
        if breaks_off:
            self.add(self.who, "hang_up", 0, packets=2)
        self.add(self.who, "publish", 0, topic=self.reports, qos=2)

    def _visit(self, *, may_break_off=True, **traits):
        """The device subscribes, publishes and leaves. Then it gets a backlog."""
        self.add(self.who, "connect", 0.1, **traits)
        self.add(self.who, "subscribe", 0.1, filters=[[self.commands, self.chance.choice([1, 2])]])
        self._command()
        self._report(breaks_off=may_break_off and self.maybe(0.7))
        self.add(self.who, "disconnect", 0.1)
        self.script.wait(self.chance.choice([0, 2.1, 2.1]))
        self._command(self.chance.choice([1, 3]))

    def _maybe_restart(self):
        if self.maybe(0.25):
            self.add("operator", self.chance.choice(["kill", "stop"]), down_s=0.05)
            self.script.wait(0.5)

    def _return(self):
        """The device may miss some CONNACKs, uses its packet ids again, and reconnects."""
        who = self.who
        for _ in range(self.chance.choice([0, 0, 1, 1, 2])):
            self.add(who, "miss_connack", 0.1)
            self.add(who, "hang_up", 0.1, how=self.chance.choice(["reset", "vanished"]))
            self._maybe_restart()
        self.add(self.witness, "subscribe", 0.1, filters=[[self.reports, 2]])
        for breaks_off in self.chance.choice([[False], [True, False], [False, False]]):
            self.add(who, "connect", 0.1)
            if self.maybe(0.4):  # a reset is then repeated with Session Present 1
                self.add(who, "subscribe", 0.1, filters=[[self.commands, 1]])
            self._report(breaks_off=breaks_off)
        if self.maybe(0.6):  # an acknowledgement proves that the device has read its CONNACK
            self.add(who, "subscribe", 0.1, filters=[[self.commands, 1]])
            self._command()
            self.script.wait(2.2)
        self.script.leave(who, 0.1)
