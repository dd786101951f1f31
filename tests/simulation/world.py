"""A *world* is one simulated run of a plan.

The world takes the plan's steps, ends all faults, and lets every client return for its backlog. The
oracle then checks the recorded facts.
"""

import gc
import hashlib
import itertools
import logging
import tempfile
from collections import Counter
from math import inf
from pathlib import Path

from tests.simulation import last_packets, seams
from tests.simulation.clients import SECRET, Client
from tests.simulation.commander import Commander
from tests.simulation.commands.locks import Lock
from tests.simulation.facts import Drained, Ended, Facts, Noted, Skipped
from tests.simulation.follower import Follower
from tests.simulation.loop import CURRENT, Loop, NeverRests
from tests.simulation.machine import Machine
from tests.simulation.network import Network
from tests.simulation.oracle import Finding, find_violations
from tests.simulation.oracle.command_calls import LOCKS
from tests.simulation.oracle.timeline import QUIET_S
from tests.simulation.script import COMMANDER, WATCHER
from tests.simulation.timers.devices import Device

MEMORY = Path("/dev/shm")  # noqa: S108 - only for speed
FLOW_S = 120.0
"""How much longer than TIMEOUT_S messages may keep coming: small limits make a backlog slow."""
TIMEOUT_S = 60.0
"""The longest wait for progress after the last fault."""
LIMITS_S = 2.5
"""Time for the limits to act, before anybody returns."""
OVERDUE_S = 11.0
"""Time for wills, expiry and their receipts to become due, before the clients return."""
DRAIN_S = 7.0


class _Log(logging.StreamHandler):  # any other handler gets its records one iteration later
    """Collects the brokers' log, and fails the world if the log has an exception or a payload."""

    def __init__(self, world):
        super().__init__()
        self._world = world

    def emit(self, record):
        process, world = CURRENT.get(), self._world
        if process is None or not process.is_alive:
            return
        text = record.getMessage()
        world.log.append((world.loop.time(), text))
        is_ours = not record.name.startswith("amqtt.")  # amqtt logs a refused start in this way
        if is_ours and record.exc_info and record.levelno >= logging.ERROR:
            world.log.append((world.loop.time(), logging.Formatter().format(record)))
            world.fail("exception", f"{text}: {record.exc_info[1]!r}")
        if text.startswith("skipped ") and "is lost through" in text:
            world.facts.add(Skipped, record.event.client_id)
        if SECRET.decode() in text:
            world.fail("payload-in-log", text)


def _client_type(name, traits):
    if name == COMMANDER:
        return Commander
    if name in LOCKS:
        return Lock
    if "listens" in traits:
        return Device
    return Follower if "follows" in traits else Client


class World:
    """The clients, network and deployment of one run, and its results.

    findings: what is wrong.

    known: what is wrong because of a fault that is known to be open.
    reached: how often each rare state occurred.
    serials: numbers the messages.
    """

    def __init__(self, plan, deployment_type):
        self.plan = plan
        self.loop = Loop()
        self.facts = Facts(self.loop.time)
        self.network = Network(self.loop, plan.chance("network"), plan.speeds["delay_s"])
        self.network.send_buffer_bytes = plan.speeds.get("send_buffer_bytes", 0)
        self.network.on_drained = lambda link, since: self.facts.add(Drained, link, since)
        self.clients = {
            name: _client_type(name, traits)(self, name, traits)
            for name, traits in plan.clients.items()
        }
        self.serials = itertools.count(1)
        self.machines = []
        self.findings = []
        self.known = []
        self.reached = Counter()
        self.log = []
        self.is_healed = False
        self.deployment = self.directory = None
        self._deployment_type = deployment_type

    def machine(self, name):
        chance, commit_s = self.plan.chance(f"disk of {name}"), self.plan.speeds["commit_s"]
        self.machines.append(Machine(self.loop, self.directory / name, chance, commit_s))
        return self.machines[-1]

    def fail(self, rule, text):
        self.findings.append(Finding(rule, text, self.loop.time()))

    @property
    def is_meant_to_idle(self):
        """Whether nothing is left that a broker has to do later."""
        return not self.plan.options.keys() & {"sinks", "retain_for", "history_filters"}

    @property
    def digest(self):
        """A hash of all packets and their times, which shows whether two runs were identical."""
        packets = ((fact.at, repr(fact.packet)) for fact in self.facts if hasattr(fact, "packet"))
        return hashlib.sha256(repr([*packets, self.loop.turns]).encode()).hexdigest()[:12]

    def run(self):
        log, root = _Log(self), logging.getLogger()
        root.addHandler(log)
        logging.getLogger("amqtt_durable").setLevel(logging.INFO)
        gc.disable()  # it would finalize objects at moments of its own
        try:
            with (
                tempfile.TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None) as directory,
                seams.seeded(self.plan.seed, self.plan.constants),
                self.loop.running(),
            ):
                self.directory = Path(directory)
                self._live()
        finally:
            root.removeHandler(log)
            gc.enable()
        for error in self.loop.errors:
            self.fail("exception", error)
        self._run_oracle()
        return self

    def _run_oracle(self):
        for finding in find_violations(self.facts, self.reached, self.deployment):
            (self.known if finding.known else self.findings).append(finding)

    def _live(self):
        try:
            self.deployment = self._deployment_type(self)
            self.deployment.start()
            if self._wait_for("the broker to start", lambda: self.deployment.is_up):
                self._take_steps()
                self._end()
        except NeverRests:
            self.fail("never-idle", "the broker never rests")
        finally:
            for process in self.loop.processes:
                process.kill()
            for client in self.clients.values():
                client.close()

    def _take_steps(self):
        for step in self.plan.steps:
            self.loop.run(step.after_s)
            actor = self.deployment if step.who == "operator" else self.clients[step.who]
            getattr(actor, step.verb)(**step.arguments)

    def _wait_for(self, what, condition):
        has_come = self.loop.run(TIMEOUT_S, condition)
        if not has_come:
            self.fail("no-progress", f"waited in vain for {what}")
        return has_come

    # ----------------------------------------------------------------------------------- the end

    def _end(self):
        self.loop.run(0.3)
        self.facts.add(Noted, "all faults end")
        self.is_healed = True
        self.deployment.heal()
        self.loop.run(0.1)
        if not self._wait_for("the broker to start", lambda: self.deployment.is_up):
            return
        if {"acl", "groups"} <= set(self.plan.features):
            self.deployment.deny([])  # a group keeps its backlog for members that are denied
        self.loop.run(LIMITS_S)
        if WATCHER in self.clients:
            self.serve([self.clients[WATCHER]], 0)
        self.loop.run(OVERDUE_S)
        self.deployment.ask("sessions")
        self.deployment.audit()
        self.deployment.audit_commands()
        self.loop.run(0.5)
        self.facts.add(Noted, "all clients return")
        if self.serve(self.clients.values(), QUIET_S + 0.5):
            self._read_retained()
            self.deployment.drain(DRAIN_S)
        if self.serve(self.clients.values(), QUIET_S + 0.5):
            self.deployment.ask("history")
            self.deployment.audit()
            self.deployment.audit_commands()
            self.loop.run(0.5)
            self.facts.add(Ended)
            self.deployment.inspect()

    def serve(self, clients, quiet_s):
        """Keep clients online until they are idle for ``quiet_s``. Return False on timeout."""
        end_s, fewest = self.loop.time() + TIMEOUT_S, inf
        busy_s = 0.0
        while self.loop.time() < min(max(end_s, busy_s + TIMEOUT_S), end_s + FLOW_S):
            if (unfinished := sum(client.unfinished for client in clients)) < fewest:
                # a rate limit lets a burst in slowly
                end_s, fewest = self.loop.time() + TIMEOUT_S, unfinished
            for client in clients:
                client.behave()
            self.loop.run(0.5)
            since_s = self.loop.time() - quiet_s
            busy_s = max((one.link.busy_s for one in clients if one.is_online), default=busy_s)
            busy = [
                client.name
                for client in clients
                if not (client.is_online and client.is_done and client.link.busy_s <= since_s)
            ]
            if not busy:
                return True
        self.fail("no-progress", f"{', '.join(busy)} cannot connect, or never gets an answer")
        return False

    def _read_retained(self):
        if "retained" in self.plan.features or last_packets.DEVICE in self.clients:
            reader = self.clients["reader"] = Client(self, "reader", {"expiry_s": 0})
            reader.subscribe([("#", 1)])
