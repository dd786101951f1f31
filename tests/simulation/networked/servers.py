"""Base classes for deployments of several brokers, which can each be killed, paused or full."""

from contextlib import ExitStack
from math import inf
from typing import NamedTuple
from unittest.mock import patch

from tests.simulation import seams, swarm
from tests.simulation.deployment import START_AGAIN_S, Deployment
from tests.simulation.facts import Answering, Asked, Denied, Trouble
from tests.simulation.loop import CURRENT
from tests.simulation.machine import Disk
from tests.simulation.networked import nats
from tests.simulation.script import RESTARTED_WITH, Script


class Span(NamedTuple):
    """The duration of a fault. ``where`` is a ``Node``, or None for a shared part such as NATS."""

    where: object
    what: str
    begin: float
    end: float = inf


class ServersScript(Script):
    """The moves that shards and a cluster share.

    ``moves_of``: a further feature -> its moves.
    restarted_with: the features whose options a restart may change.
    """

    restarted_with = RESTARTED_WITH

    def __init__(self, plan):
        super().__init__(plan)
        for feature, moves in self.moves_of().items():
            self.moves |= {move: self.chance.choice([1, 4]) for move in moves if self.has(feature)}
        if self.has("stops") and any(map(self.has, self.restarted_with)):
            self.moves[self.reconfigure] = 2

    def moves_of(self):
        raise NotImplementedError

    def add(self, who, verb, after_s=None, /, **arguments):
        verb = "reconfigure" if "options" in arguments else verb
        super().add(who, verb, after_s, **arguments)

    def reconfigure(self):
        feature = self.chance.choice([name for name in self.restarted_with if self.has(name)])
        options = dict.fromkeys(swarm.FEATURES[feature][1])
        if feature != "webhook" and self.maybe(0.7):
            options |= swarm.draw_options(feature, self.chance)
        self.add("operator", "reconfigure", options=options)
        self.add(self.device(), "connect", 2.5)

    def log_fault(self):
        state = self.chance.choice(["DOWN", "FROZEN", "FULL", "LOSSY"])
        self.add("operator", "log", state=state, seconds=self.chance.choice([0.1, 1, 5, 12]))


def restart_process():
    """Take the place of ``broker_ext.plugin.process.restart_process``."""
    process = CURRENT.get()
    process.pause()
    process.loop.later(0, process.machine.replace_process, process)


class Servers(Deployment):
    """Several brokers, which restart whenever they end. A step selects one by its number, ``node``.

    stand_ins: what else is replaced while such a world runs, by its full name.
    options: those of all brokers, without their sections ``shards`` and ``cluster``.
    doomed: the brokers that are killed after some further commits.
    spans: the faults so far. To the oracle each is a ``Trouble``.
    """

    stand_ins = {}  # noqa: RUF012

    def __init__(self, world):
        super().__init__(world)
        self.nodes = []
        self.options = world.plan.options
        self.spans = []
        self.doomed = set()
        self.nats = nats.Server(world)
        self.facts = world.facts
        self._starts = {}
        self._is_ending_all = False

    @classmethod
    def live(cls, plan):
        seams.install()
        with ExitStack() as stack:
            for name, stand_in in cls.stand_ins.items():
                stack.enter_context(patch(name, stand_in))
            return super().live(plan)

    def add_node(self, node):
        node.machine.nats = self.nats
        node.machine.replace_process = lambda process: self._replace(node, process)
        if self.nodes:
            node.acl_file.write_text(self.nodes[0].acl_file.read_text())
            node.endpoint.answer = self.nodes[0].endpoint.answer
        self.nodes.append(node)

    # ---------------------------------------------------------------------------------- troubles

    def _open_span(self, where, what):
        return next((one for one in self.spans if (*one[:2], one.end) == (where, what, inf)), None)

    def _note(self, where, what, *, begins):
        self.facts.add(Trouble, f"{where.address[0]} {what}" if where else what, begins)
        return self.facts[-1].at

    def begin(self, where, what):
        if self._open_span(where, what) is None:
            self.spans.append(Span(where, what, self._note(where, what, begins=True)))

    def end(self, where, what):
        if (span := self._open_span(where, what)) is not None:
            end = self._note(where, what, begins=False)
            self.spans[self.spans.index(span)] = span._replace(end=end)

    # --------------------------------------------------------------------------------- processes

    def start(self):
        for node in self.nodes:
            self.start_node(node)

    def start_node(self, node):
        self.cancel_start(node)
        self.end(node, "is not running")
        node.start(lambda: self.serves(node), lambda: self._has_refused(node))

    def start_after(self, node, seconds):
        self.begin(node, "is not running")
        if not self._is_ending_all:
            self._starts[node] = self.world.loop.later(seconds, self.start_node, node)

    def cancel_start(self, node):
        if node in self._starts:
            self._starts.pop(node).cancel()

    def _has_refused(self, node):
        self.world.reached["refused start"] += 1
        self.start_after(node, START_AGAIN_S)

    def _replace(self, node, process):
        if process.is_alive:
            self.world.reached["gave way"] += 1
            self.kill_node(node)
            self.start_after(node, 0.1)

    def serves(self, node):
        """Record that a broker accepts clients."""
        self.end(node, "is killed")
        self.end(node, "is stopped")

    def ends(self, node, how):
        """Note that a broker is "killed" or "stopped"."""
        self.begin(node, f"is {how}")

    def kill_node(self, node):
        self.doomed.discard(node)
        node.machine.after_commit = lambda: None
        self.ends(node, "killed")
        node.kill()
        self.end(node, "is paused")

    def end_all(self, how):
        """Have all brokers "stopped" or "killed", until ``start``."""
        loop, end_s = self.world.loop, self.world.loop.time() + (10 if how == "stopped" else 0)
        self._is_ending_all = True
        for node in self.nodes:
            self.cancel_start(node)
        while loop.time() < end_s and any(node.is_alive for node in self.nodes):
            for node in self.nodes:
                if node.is_up and not node.process.is_paused:
                    self.stop_node(node, down_s=30)
            loop.run(0.1)
        for node in self.nodes:
            if node.is_alive:
                self.kill_node(node)
        loop.run(0.05)
        self._is_ending_all = False

    def stop_all(self):
        """Stop all brokers, to start them in another way."""
        self.end_all("stopped")

    def stop_node(self, node, down_s):
        self.ends(node, "stopped")
        node.stop(lambda: self.start_after(node, down_s))

    def heal(self):
        self._set_log(nats.State.SOUND)
        for node in self.nodes:
            node.machine.after_commit = lambda: None
            node.endpoint.answer = "accepted"
            self._set_disk(node, Disk.SOUND)
            self._resume(node, node.process)

    def inspect(self):
        for node in self.nodes:
            if node.is_up:
                node.inspect()

    def ask_node(self, node, name, **arguments):
        since = self.facts.tick()
        node.ask(
            name, arguments, lambda *answer: self.facts.add(Asked, since, name, arguments, *answer)
        )

    def answer_of(self, node, name, **arguments):
        """Wait for the result of an operation. None = there is none."""
        answers = []
        node.ask(name, arguments, lambda _, result: answers.append(result))
        return answers[0] if self.world.loop.run(5, lambda: answers) else None

    # ------------------------------------------------------------------------------------- steps

    def node_of(self, number):
        return self.nodes[number % len(self.nodes)]

    def kill(self, node=0, down_s=0.1, commits=0):
        """Kill a broker now, or right after ``commits`` more commits."""
        one = self.node_of(node)
        if self.world.is_healed:
            return
        if commits:
            self.doomed.add(one)
            later = self.world.loop.later
            one.machine.after_commit = lambda: later(0, self.kill, node, down_s, commits - 1)
        elif one.is_alive:
            self.kill_node(one)
            self.start_after(one, down_s)

    def stop(self, node=0, down_s=0.1):
        one = self.node_of(node)
        if one.is_up and not one.process.is_paused:
            self.stop_node(one, down_s)

    def reconfigure(self, options):
        """Restart all brokers with changed options. A value of None removes its option."""

        def changed(old):
            return {name: one for name, one in (old | options).items() if one is not None}

        self.stop_all()
        self.options = changed(self.options)
        for node in self.nodes:
            node.options = changed(node.options)
        self.start()

    def pause(self, node=0, seconds=1):
        one = self.node_of(node)
        if one.is_alive and not one.process.is_paused:
            self.begin(one, "is paused")
            one.process.pause()
            self.world.loop.later(seconds, self._resume, one, one.process)

    def _resume(self, node, process):
        if process.is_alive and self._open_span(node, "is paused"):
            self.end(node, "is paused")
            process.resume()

    def disk(self, state, seconds, node=0):
        one = self.node_of(node)
        if one.machine.disk is Disk.SOUND:
            self._set_disk(one, Disk[state])
            self.world.loop.later(seconds, self._set_disk, one, Disk.SOUND)

    def _set_disk(self, node, disk):
        self.end(node, f"has a disk that {node.machine.disk.value}")
        if disk is not Disk.SOUND:
            self.begin(node, f"has a disk that {disk.value}")
        node.machine.set_disk(disk)

    def log(self, state, seconds):
        if self.nats.state is nats.State.SOUND:
            self._set_log(nats.State[state])
            self.world.loop.later(seconds, self._set_log, nats.State.SOUND)

    def _set_log(self, state):
        """Set the health of NATS. A fault counts for one more second, while the brokers recover."""
        before = self.nats.state
        if before is not nats.State.SOUND:
            self.world.loop.later(1, self._end_log_fault, before)
        if state is not nats.State.SOUND:
            self.world.reached[f"NATS {state.value}"] += 1
            self.begin(None, f"NATS {state.value}")
        self.nats.set_state(state)

    def _end_log_fault(self, state):
        if self.nats.state is not state:
            self.end(None, f"NATS {state.value}")

    def deny(self, rules):
        """Rewrite the ACL of each broker, and reload it."""
        if self.is_up and "access" in self.world.plan.options:
            self.facts.add(Denied, tuple(map(tuple, rules)))
            for node in self.nodes:
                node.write_acl(rules)
                node.reload()

    def webhook(self, answer):
        self.facts.add(Answering, answer)
        for node in self.nodes:
            node.endpoint.answer = answer
