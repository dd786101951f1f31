"""One broker, and the program with the handlers in a process of its own (``attach=True``).

The rules for clients do not see the program's stops and crashes, which therefore excuse nothing for
a client. The rules for handlers see them as the stops and crashes of an embedded program.
"""

import asyncio
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from math import inf

from amqtt.errors import BrokerError

from broker_ext import DurableBroker
from broker_ext.admin.errors import NoBroker, OperationRefused
from broker_ext.attach.frames import CallRequest
from broker_ext.attach.greeting import RELEASE, BrokerBusy, LinkPurpose
from broker_ext.attach.link import LinkLost
from tests.simulation.facts import Called, CallEnded, Down, Noted, Started, Up
from tests.simulation.handlers import fleet, fleet_script, kept_filters, rules
from tests.simulation.handlers.calls import HandlerCalls
from tests.simulation.handlers.deployment import RESTART_S, Hosted
from tests.simulation.handlers.program import COLLECTOR, Program
from tests.simulation.loop import CURRENT, Process
from tests.simulation.network import Endpoint, Network
from tests.simulation.oracle.evidence import Evidence

SOCKET_S = 0.00005
"""The latency of the control socket."""
TRANSIT_S = 0.0005
"""A call or its reply arrives within this time."""
QUICK_RETURN = {"broker_ext.attach.broker_side.attachments.RETURN_S": 0.25}
STATES = ("program killed", "program stopped", "standby")


class Releases(Program):
    """Two processes overlap during a deploy, and each has its own release and database."""

    def __init__(self, world, kill):
        super().__init__(world, kill)
        self.served = []

    def _note(self, kind, *fields):
        super()._note(kind, *fields)
        if kind is Called:
            call, name = fields[:2]
            self.served.append(kept_filters.Served(self.busy_s, call, self._release_of(name)))

    def _has_database(self):
        return CURRENT.get().has_database and super()._has_database()

    def _release_of(self, name):
        return "" if name == COLLECTOR else CURRENT.get().release


class Attached(Hosted):
    """Starts the broker and the program again whenever one of them has ended."""

    kind = "attached"
    states = (*STATES, *fleet.STATES, *kept_filters.STATES)
    attach = True
    program_type = Releases

    def __init__(self, world):
        super().__init__(world)
        self._program = self.program_type(world, self.kill_program)
        for traits in self._program.handlers.values():
            traits["is_attached"] = True
        self.node.before_start = lambda _: self._mark_own(Started, self._program.running)
        self._sockets = Network(world.loop, world.plan.chance("control socket"), SOCKET_S)
        world.loop.network = world.network
        self._host = self.node.machine
        self._processes = []
        """The process that has or gets the handlers is first, and a standby may follow."""
        self._has_attached = False
        self._unseen = []
        self._marks = []
        """The program's starts and ends, as facts that only the rules for handlers get."""
        self._presences = []
        self._is_drained = False
        self._fleet = None
        if "fleet" in world.plan.features:
            self._fleet = fleet.Fleet(world, self.node, self._start_process, self._mark)
            self.start_process, self.end_process = (
                self._fleet.start_process,
                self._fleet.end_process,
            )
            self._program.release = "narrow" if "narrow_start" in world.plan.features else ""
        world.loop.later(0, self._start_program)

    @classmethod
    def draw(cls, plan):
        """Most kills and stops hit the program instead of the broker."""
        if fleet_script.is_drawn(plan):
            fleet_script.draw(plan)
        else:
            super().draw(plan)
        chance = plan.chance("attached")
        for at, step in enumerate(plan.steps):
            if step.who == "operator" and step.verb in ("kill", "stop") and chance.random() < 0.6:
                plan.steps[at] = step._replace(verb=f"{step.verb}_program", arguments={})

    @classmethod
    def live(cls, plan):
        return super().live(replace(plan, constants=plan.constants | QUICK_RETURN))

    @property
    def is_up(self):
        return super().is_up and self._has_attached

    def program(self):
        running = (one for one in self._processes if one.broker and not one.must_stop.is_set())
        return next(((one, one.broker) for one in running), None)

    def _mark(self, kind, *fields):
        self._program.busy_s = self.world.loop.time()
        self._marks.append(kind(self._facts.tick(), *fields))

    def _mark_own(self, kind, *fields):
        """Mark a start or an end of the program, unless a fleet marks the turns instead."""
        if self._fleet is None:
            self._mark(kind, *fields)

    def heal(self):
        super().heal()
        if self._fleet:
            self._fleet.heal()
            self._needs_reissue = True  # for the backlog of a filter that has ended
        self.resume_program()

    def _is_to_reissue(self, letter):
        return super()._is_to_reissue(letter) and (
            not (self._fleet and self.world.is_healed) or letter["said"].startswith("FilterRemoved")
        )

    # ------------------------------------------------------------------------------ the program

    def _start_process(self, release):
        process = Process(self.world.loop, self._host)
        process.release, process.connect = release, self._connect
        process.role, process.has_database = "program", True
        process.must_stop, process.broker = asyncio.Event(), None
        process.spawn(self._run(process))
        return process

    def _start_program(self):
        if self._is_drained:
            return
        self._processes.append(self._start_process(self._program.release))
        if len(self._processes) == 1:
            self._mark_start()

    def _restart_program(self):
        if not self._processes:
            self._start_program()

    def _mark_start(self):
        self._mark_own(Started, self._processes[0].release)
        if self.node.is_up:
            self._mark_own(Up, self.node.options)

    async def _run(self, process):
        broker = DurableBroker(self.node.data, attach=self.attach)
        self._program.add_to(broker)
        try:
            await broker.__aenter__()
        except BrokerError as error:
            self._facts.add(Noted, str(error))
        else:
            self._has_attached, process.broker = True, broker
            with self._present(process):
                await process.must_stop.wait()
            if process in self._processes:
                self._mark_end("stopped")
            await broker.__aexit__()
        self.world.loop.later(0, self._exit, process)

    @contextmanager
    def _present(self, process):
        """A kill ends the block, too."""
        since = self.world.loop.time()
        try:
            yield
        finally:
            left = self.world.loop.time()
            self._presences.append(kept_filters.Present(since, left, process.release))

    def _admitted(self, link, process):
        if self._fleet:
            self._fleet.admitted(link, process)

    async def _connect(self, link, purpose=LinkPurpose.ATTACH):
        broker = self.node.process
        if not broker.is_alive or broker.operations is None:
            raise NoBroker("no broker is running")
        try:
            of_broker = broker.call(broker.admit, RELEASE, purpose)
        except OperationRefused as refusal:
            raise BrokerBusy(str(refusal)) from None
        self._admitted(of_broker, CURRENT.get())
        of_broker.ask = partial(self._ask_program, of_broker.ask)
        near = Endpoint(self._sockets, CURRENT.get(), ("program", 0))
        far = Endpoint(self._sockets, broker, ("broker", 0))
        near.peer, far.peer = far, near
        broker.call(far.open, of_broker)
        near.open(link)

    async def _ask_program(self, ask, request, kind):
        """Record a call that a crash has caught on its way, because the broker counts that call."""
        sent, known = self._facts.tick(), len(self._facts)

        def note():
            seen = {(one.handler, one.id) for one in self._facts[known:] if type(one) is Called}
            is_call = type(request) is CallRequest and not request.is_replay
            if is_call and (request.name, request.deliveries[0][0]) not in seen:
                self._unseen += self._unseen_call(request, sent, "fatal")

        try:
            return await ask(request, kind)
        except LinkLost:
            note()
            raise
        except GeneratorExit:  # the broker is killed, and the program may still get the call
            self.world.loop.later(TRANSIT_S, note)
            raise

    def _unseen_call(self, request, at, result):
        numbered = {next(self._program._numbers): one for one in request.deliveries}
        for number, (message_id, entry, _, _, dup, sequence) in numbered.items():
            key, topic = entry.payload.decode().split()[0], entry.topic.decode()
            fields = topic, min(entry.qos, 1), message_id, entry.origin.decode(), sequence, dup
            yield Called(at, number, request.name, key, *fields, tuple(numbered))
            yield CallEnded(at, number, result)

    def _mark_end(self, how):
        self._facts.add(Noted, f"the program is {how}")
        self.world.reached[f"program {how}"] += 1
        self._mark_own(Down, how)

    def _exit(self, process):
        if not process.is_alive:
            return
        process.kill()
        if process not in self._processes:
            return
        was_first = process is self._processes[0]
        self._processes.remove(process)
        if not self._processes:
            self.world.loop.later(RESTART_S, self._restart_program)
        elif was_first:
            self._mark_start()
            self._replace_release()

    def _replace_release(self):
        if self._processes and self._processes[0].release != self._program.release:
            self.stop_program()

    def kill_program(self):
        """Kill the process in which a call was fatal, or else the running process."""
        if self._fleet and self._fleet.kill_paused():
            return
        for process in [one for one in self._processes if one.is_paused] or self._processes[:1]:
            self._mark_end("killed")
            self._exit(process)

    def stop_program(self):
        """Restart the program. In half of the deploys, the new process does not wait."""
        if len(self._processes) == 1 and not self._processes[0].must_stop.is_set():
            self._processes[0].must_stop.set()
            if self._sockets.chance.random() < 0.5 and self._runs_handlers():
                self.world.reached["standby"] += 1
                self._start_program()

    def drain_program(self, how):
        """End the program's own processes until ``resume_program``."""
        self._is_drained = True
        for process in list(self._processes):
            if how == "killed":
                self.kill_program()
            process.must_stop.set()

    def resume_program(self):
        if self._is_drained:
            self._is_drained = False
            self._restart_program()

    def restart_broker(self, how):
        self.kill(RESTART_S) if how == "killed" else self.stop()

    def _runs_handlers(self):
        return self.node.is_up and self.node.plugin.broker.handlers.runners

    # ------------------------------------------------------------------------------- the oracle

    def findings(self, evidence):
        facts = [
            self._as_seen_by_broker(evidence, one)
            for one in self._facts
            if type(one) is not Started
        ]
        facts = sorted(facts + self._unseen, key=lambda fact: fact.at)
        with_program = Evidence(facts, evidence.reached)
        unmarked = (one for one in facts if not (self._fleet and type(one) is Up))
        marked = sorted([*unmarked, *self._marks], key=lambda fact: fact.at)
        with_program.time = type(evidence.time)(marked)
        with_program.of(Started).extend(one for one in self._marks if type(one) is Started)
        with_program.of(kept_filters.Present).extend(self._presences)
        with_program.of(kept_filters.Served).extend(self._program.served)
        yield from super().findings(with_program)
        if evidence.time.ended < inf and "limits" not in self.world.plan.features:
            yield from self._lost_qos0(evidence, with_program)

    def _as_seen_by_broker(self, evidence, fact):
        """A call goes on after a kill of the broker, for which the call has crashed."""
        if type(fact) is not CallEnded:
            return fact
        began = next(one.at for one in evidence.of(Called) if one.call == fact.call)
        kills = (one.at for one in evidence.time.downs if one.how == "killed")
        if not any(began - TRANSIT_S < at < fact.at for at in kills):
            return fact
        evidence.reached["call through a kill of the broker"] += 1
        return fact._replace(result="fatal")

    def _lost_qos0(self, evidence, with_program):
        """Unlike a crash of the broker, a crash of the program loses no QoS 0 message."""
        for name in self.world.plan.handlers:
            handler = HandlerCalls(evidence, name, self._program.handlers[name])
            for message in evidence.messages.values():
                if (
                    message.qos
                    or message.key in handler.by_key
                    or not rules._takes(handler, message)
                    or kept_filters.exemption(with_program, handler, message)
                ):
                    continue
                is_exempt = rules._exemption(evidence, message) or evidence.time.crashes(
                    message.sent, inf
                )
                if not is_exempt and rules._has_lost_qos0(evidence, handler, message, []):
                    yield handler.finding("lost-qos0", f"never got {message}", evidence.time.ended)
