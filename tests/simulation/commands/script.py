"""Adds the feature ``commands`` to a finished script."""

from tests.simulation.oracle.command_calls import AUDITOR, LOCKS, REPLIES, SWEEP_S, topic_of
from tests.simulation.oracle.timeline import GRACE_S, QUIET_S
from tests.simulation.plan import Step
from tests.simulation.timers.script import AddedScript

RETURN_S = 0.3
"""How often a lock that wants to be online tries to connect."""
IDLE_S = QUIET_S + 0.8
"""After this time, a lock that has returned has had all that the broker is going to send."""
BACKLOG_MAX = 60
"""Far more than the commands of a world, which the rules for limits cannot count."""


class CommandScript(AddedScript):
    """Two locks get commands and plain messages. An auditor may see all that is published."""

    def write(self):
        chance, has = self.chance, self.script.has
        self._sent = {}
        is_single = self.plan.kind == "single"
        resumes = "on_generation_change" not in self.plan.options
        for lock in LOCKS:
            traits = {
                "listens": [[f"{topic_of(lock)}/#", chance.choice([0, 1, 1, 1, 1, 2, 2, 2])]],
                "replies": chance.choice([None, 0, 1, 1, 2]),
                "expiry_s": 0 if self.maybe(0.25) else 3600,
                "window": chance.choice([0, 1, 1, 2]),
            }
            self.listen(lock, traits, chance.choice([RETURN_S, RETURN_S, 4]))
        if self.maybe(0.6):
            self.listen(AUDITOR, {"listens": [[topic_of("#"), 2]]}, RETURN_S)
        self.accompany(self._any_call)
        moves = {
            self.race_the_return: 3,
            self.race_the_due_time: 2,
            self.repeat_in_fault: 3,
            self.kill_at_send: 3,
            self.wait_offline: 3,
            self.overtake: 3,
            self.look_online: 2,
            self.forge: 2,
            self.answer_birth: 3,
            self.visit: 3,
            self.order_with_delays: 3,
            self.repeat_late: 2 * (not has("clock")),
            self.lose_backlog: 3,
            self.deny: 3 * is_single,
            self.move_store: 2 * (is_single and resumes and not has("followers")),
            self.restore: 4 * has("restore"),
            self.ask_handlers: 12 * bool(self.plan.handlers),
        }
        for move in chance.choices(list(moves), list(moves.values()), k=4):
            lock = chance.choice(LOCKS)
            self.add(lock, "stay", 0.3, every_s=RETURN_S)
            self.script.wait(0.3)
            move(lock)

    def _new_command(self, lock, **given):
        chance, command_id = self.chance, f"c{len(self._sent) + 1}"
        is_5 = self.plan.clients[lock]["version"] == 5
        command = {
            "command_id": command_id,
            "device": lock,
            "topic": topic_of(lock) + chance.choice(["", "", "", "/light"]),
            "expiry_s": chance.choice([1, 3, 12, 12]),
            "delay_s": chance.choice([0, 0, 0, 0, 0.5, 3]),
        }
        if self.maybe(0.3) and not self.script.has("clock"):
            command["is_dated"] = True
        if self.maybe(0.5):
            is_shared = is_5 and self.maybe(0.5)
            command["response_topic"] = REPLIES if is_shared else f"{REPLIES}/{command_id}"
        self._sent[command_id] = command | given
        return self._sent[command_id]

    def _call_about(self, command):
        """Return a call that repeats a command, perhaps with another payload, or asks about it."""
        verbs = ["send", "send", "send", "cancel", "cancel", "status", "status", "outcome"]
        verb = self.chance.choice(verbs + ["reply"] * ("response_topic" in command))
        if verb == "send":
            return verb, command | {"variant": self.chance.choice([0, 0, 1])}
        return "command", {"verb": verb, "command_id": command["command_id"]}

    def _any_call(self):
        if self._sent and self.maybe(0.5):
            return self._call_about(self.chance.choice(list(self._sent.values())))
        return "send", self._new_command(self.chance.choice(LOCKS))

    def _soon(self):
        return self.script.within_a_commit()

    def _send(self, lock, after_s=None, **given):
        """Send a new command. A second worker may do the same, and a third wait for the outcome."""
        command = self._new_command(lock, **given)
        self.step(self._soon() if after_s is None else after_s, "send", command)
        if self.maybe(0.3):
            self.step(self._soon(), "send", command | {"variant": self.chance.choice([0, 1])})
        if self.maybe(0.4):
            is_for_reply = "response_topic" in command and self.maybe(0.5)
            self._ask("reply" if is_for_reply else "outcome", command, self._soon())
        return command

    def _ask(self, verb, command, after_s):
        self.step(after_s, "command", {"verb": verb, "command_id": command["command_id"]})

    def _follow_up(self, command):
        for _ in range(self.chance.choice([1, 2])):
            self.step(self.chance.choice([self._soon(), 0.6]), *self._call_about(command))

    def _leave(self, lock, how="closed"):
        self.add(lock, "stay", 0, every_s=60)
        self.add(lock, "hang_up", 0.1, how=how)
        self.script.wait(0.1)

    def _return(self, lock, after_s):
        self.plan.steps.append(Step(after_s, lock, "stay", {"every_s": RETURN_S}))

    def _kill_soon(self):
        self.add("operator", "kill", 0, commits=self.chance.choice([1, 1, 2, 3]))

    # -------------------------------------------------------------------------------------- moves

    def race_the_return(self, lock):
        """A cancel comes while the lock connects, and a kill may follow."""
        self._leave(lock)
        command = self._send(lock, delay_s=0, expiry_s=12)
        self._return(lock, 0.2)
        self._ask("cancel", command, self._soon())
        if self.maybe(0.4):
            self.add("operator", "kill", self._soon())
        self._ask("cancel", command, 0.6)

    def race_the_due_time(self, lock):
        command = self._send(lock, delay_s=0.5)
        self._ask("cancel", command, self.near(0.5))
        if self.maybe(0.4):
            self.add("operator", "kill", self._soon())
        self._follow_up(command)

    def repeat_in_fault(self, lock):
        command = self._send(lock)
        for _ in range(2):
            self.fault()
            self._follow_up(command)

    def kill_at_send(self, lock):
        """The broker is killed after a commit of a command, or after its packet."""
        if self.plan.kind != "cluster" and self.maybe(0.5):
            self.add("operator", "kill_after", 0, packet="PUBLISH", client=lock)
        else:
            self._kill_soon()
        command = self._send(lock, delay_s=0)
        self.step(self.chance.choice([0.6, 3]), "send", command)

    def wait_offline(self, lock):
        """Commands wait through a fault or the end of the session, and some expire."""
        self._leave(lock)
        commands = [self._send(lock) for _ in range(self.chance.choice([1, 3]))]
        if self.maybe(0.2):
            self.add("operator", "ask", name="forget", client_id=lock)
            self._ask_all(commands)
        elif self.maybe(0.6):
            self.fault()
        self._follow_up(self.chance.choice(commands))
        self._return(lock, self.chance.choice([0.1, self.near(1), 3]))
        if self.maybe(0.3):
            self._kill_soon()

    def overtake(self, lock):
        """A plain message follows commands of its topic, before or after a fault."""
        if self.maybe(0.8):
            self._leave(lock)
        topic = topic_of(lock)
        for _ in range(self.chance.choice([1, 2])):
            command = self._send(lock, topic=topic, expiry_s=12)
        if self.maybe(0.4):
            self.fault()
        self.publish_plain(lock, topic, self.chance.choice([0, self._soon(), 0.7]))
        self._follow_up(command)
        self._return(lock, 0.2)

    def look_online(self, lock):
        """A lock has vanished, or acknowledges late, rejects or begins a new session."""
        how = self.chance.choice(["vanishes", "withholds", "withholds", "rejects"])
        if how == "vanishes":
            self._leave(lock, "vanished")
        elif how == "withholds":
            self.add(lock, "pace", 0, pace="withholding")
        else:
            self.add(lock, "reject", 0)
        commands = [self._send(lock, delay_s=0) for _ in range(self.chance.choice([1, 2]))]
        self._ask("status", commands[0], self.chance.choice([0.2, 3.2]))
        self._follow_up(commands[-1])
        if self.maybe(0.3):
            self.add(lock, "connect", clean=self.maybe(0.5))
        elif self.maybe(0.3):
            self.fault()
        self.add(lock, "pace", pace="prompt")
        self._return(lock, 0)

    def forge(self, lock):
        """The other lock replies to a command that is queued, or is sent and unanswered."""
        self._leave(lock, self.chance.choice(["closed", "vanished", "vanished"]))
        topic = f"{REPLIES}/c{len(self._sent) + 1}"
        command = self._send(lock, delay_s=0, response_topic=topic)
        (other,) = set(LOCKS) - {lock}
        self.add(other, "reply", 0.1, command_id=command["command_id"], topic=topic)
        self._ask("status", command, 0.2)
        self._return(lock, 0.1)

    def _ask_all(self, commands, after_s=0.1):
        for at, command in enumerate(commands):
            self._ask("status", command, 0 if at else after_s)

    def answer_birth(self, lock):
        """Commands come between the lock's CONNECT and its SUBSCRIBE."""
        if self.maybe(0.3):
            self.fault()
        after_s = self.chance.choice([self._soon(), self._soon(), 0.2, 2]) or 0.001
        if self.maybe(0.3):
            self.add(lock, "unsubscribe", filters=[f"{topic_of(lock)}/#"])
            commands = [self._send(lock, 0.1, delay_s=0, expiry_s=12)]
            self._ask_all(commands)
            self.add(lock, "listen", after_s)
        else:
            self.add(lock, "announce", subscribes_after_s=after_s)
            commands = [self._send(lock, delay_s=0) for _ in range(self.chance.choice([1, 3]))]
            self._ask_all(commands)
        self._ask_all(commands, after_s + IDLE_S)

    def visit(self, lock):
        """More commands wait than the lock's window takes. It visits briefly, and then stays."""
        self._leave(lock)
        self.script.wait(self.chance.choice([0.1, GRACE_S]))
        given = {"topic": topic_of(lock), "delay_s": 0, "expiry_s": 12}
        commands = [self._send(lock, 0.05, **given) for _ in range(self.chance.choice([3, 5]))]
        self.add(lock, "connect", 0.1, pace=self.chance.choice(["prompt", *["withholding"] * 3]))
        self._ask_all(commands)
        self._follow_up(commands[-1])
        if self.maybe(0.5):
            self.add(lock, "pace", 0.1, pace="prompt")
        else:
            self._leave(lock)
        self._return(lock, 0.1)
        self._ask_all(commands, IDLE_S)

    def deny(self, lock):
        """The ACL denies the lock's subscription, or one of its topics, for a while."""
        self.plan.options.setdefault("access", {"acl_file": "acl"})
        denied = topic_of(lock) + self.chance.choice(["/#", "/light"])
        self.add("operator", "deny", rules=[[lock, denied]])
        self.script.wait(self.chance.choice([self._soon(), 0.2, 2.2]))
        topics = [f"{topic_of(lock)}/light", topic_of(lock)][: self.chance.choice([1, 2])]
        commands = [self._send(lock, topic=topic, delay_s=0) for topic in topics]
        self._ask_all(commands)
        if self.maybe(0.3):
            self.chance.choice([self.fault, lambda: self.add(lock, "connect")])()
        elif self.maybe(0.2):
            self.publish_plain(lock, topics[0], 0.1)
        self.add("operator", "deny", self.chance.choice([0.2, 1.5]), rules=[])
        self._ask_all(commands, GRACE_S + IDLE_S)

    def order_with_delays(self, lock):
        """Commands and delayed messages of one topic become due together, or during a fault."""
        chance, topic = self.chance, topic_of(lock)
        if self.maybe(0.7):
            self._leave(lock)
        delays_s = chance.choice([[0], [0, 0.5], [0.5, 1]])
        for _ in range(chance.choice([1, 2])):
            self._send(lock, topic=topic, delay_s=chance.choice(delays_s), expiry_s=12)
            message = {"device": lock, "topic": topic, "delay_s": chance.choice(delays_s)}
            self.step(chance.choice([0, self._soon(), 0.1]), "publish", message)
        if self.maybe(0.5):
            self.add("operator", chance.choice(["kill", "stop"]), 0.1, down_s=1.5)
        self._return(lock, chance.choice([0.1, 2]))

    def repeat_late(self, lock):
        """An order comes again after its deadline, and perhaps after its id is forgotten."""
        if restores := self.maybe(0.7, "restore"):
            self.add("operator", "back_up", 0.1)
        command = self._send(lock, expiry_s=1, delay_s=0, is_dated=True)
        if restores:
            self.add("operator", "restore", 0.3)
        may_forget = "keep_commands_for" in self.plan.options
        self.step(16 if may_forget else self.chance.choice([self.near(1), 2]), "send", command)
        self._ask("status", command, 0.1)

    def lose_backlog(self, lock):
        """A plain message moves commands into the lock's backlog, which then loses them."""
        self._leave(lock)
        topic, options = topic_of(lock), self.plan.options
        causes = ["forget", "clean start", *["latest", "limit"] * (self.plan.kind == "single")]
        cause = self.chance.choice(causes)
        late_s = SWEEP_S * (cause in ("latest", "limit"))
        commands = [self._send(lock, topic=topic, delay_s=0, expiry_s=20 if late_s else 12)]
        if cause == "latest":  # a plain message would supersede the command before it is sent
            commands.append(self._send(lock, topic=f"{topic}/light", delay_s=0, expiry_s=20))
            self.publish_plain(lock, f"{topic}/light", 0.1)
        self.publish_plain(lock, topic, 0.1)
        self._ask_all(commands)
        match cause:
            case "forget":
                self.add("operator", "ask", name="forget", client_id=lock)
            case "clean start":
                self.add(lock, "connect", clean=True)
            case "latest":
                options["filters"] = options.get("filters", {}) | {topic: {"keep": "latest"}}
            case "limit":
                options["max_held_messages"] = BACKLOG_MAX
                self.add(self.sender, "publish", 0.1, topic=f"{topic}/news", count=BACKLOG_MAX + 1)
        self._ask_all(commands, IDLE_S)
        self._return(lock, 0.1)
        self._ask_all(commands, IDLE_S + late_s)

    def move_store(self, lock):
        """Commands wait through a planned move, and are repeated after it."""
        self._leave(lock)
        commands = [self._send(lock, expiry_s=12) for _ in range(self.chance.choice([1, 2]))]
        self.add("operator", "move_store")
        self.script.wait(0.6)
        self._follow_up(commands[0])
        self._return(lock, 0.1)
        self._ask_all(commands, IDLE_S)

    def restore(self, lock):
        if self.maybe(0.7):
            self._leave(lock)
        older = self._send(lock, expiry_s=12)
        self.add("operator", "back_up", 0.1)
        newer = self._send(lock)
        self._follow_up(older)
        self._return(lock, 0.1)
        self.add("operator", "restore")
        self.script.wait(0.6)
        self._follow_up(older)
        self._follow_up(newer)

    def ask_handlers(self, _lock):
        """Messages tell the handlers to send a command, and perhaps to cancel it."""
        command_id = self._new_command(LOCKS[0])["command_id"]
        order = f"send:{command_id}:{self.chance.choice([0, 0, 4])}"
        for _ in range(self.chance.choice([1, 2])):
            self.order_handlers([order])
        if self.maybe(0.5):
            self.order_handlers([f"recall:{command_id}"])
        self._ask("status", self._sent[command_id], 0.6)
