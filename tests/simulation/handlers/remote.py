"""One broker, and the program with the handlers on another host, whose clocks differ.

A fault of the link excuses nothing for a client. For the order and the retries of a handler, a lost
connection is a restart. But its calls have the result "cut" and are no crashes, if the process
returns to the same broker.
"""

from asyncio import CancelledError
from functools import partial
from typing import NamedTuple

from broker_ext.attach.frames import AttachRequest, CallRequest
from broker_ext.attach.link import LinkLost
from tests.simulation.facts import Called, CallEnded, Down, LinkTrouble, Noted, Trouble, Up
from tests.simulation.handlers import cuts, link_script
from tests.simulation.handlers.attached import STATES, Attached, Releases
from tests.simulation.handlers.links import CONNECTION, URL, Connection, Links

CLOCK_EVERY_S = 5.0
"""How often the broker sends its clock."""
DRIFT = 0.001
"""A program's estimate of the broker's clock falls behind at this rate at most."""


class _Unanswered(NamedTuple):
    """A call whose reply has not reached the broker.

    sent, ended: between which times the broker has waited.
    is_cancelled: a stop has ended the wait, and not the end of the connection or of the broker.
    """

    connection: Connection
    request: CallRequest
    sent: float
    ended: float
    is_cancelled: bool


class _Program(Releases):
    """connections: the connection of each call, by the call's number."""

    def __init__(self, world, kill):
        super().__init__(world, kill)
        self.connections = {}

    def _note(self, kind, *fields):
        super()._note(kind, *fields)
        if kind is Called:
            self.connections[fields[0]] = CONNECTION.get()


class Remote(Attached):
    """The operator's further steps are the faults of ``Links``."""

    kind = "remote"
    states = (
        *STATES,
        "message returns",  # the other states of a fleet are rare between the link's faults
        *(f"link: {what}" for what in ("cut", "long cut", "fatal", "request lost", "reply lost")),
        "link: old connection replaced",
        "dead letter: ProcessEnded",
    )
    attach = URL
    program_type = _Program

    def __init__(self, world):
        super().__init__(world)
        self._links = Links(world, self._admit)
        self._unanswered = []
        self._results = {}
        self._cuts = []
        self._is_cut_off = self._is_cutting = False
        self._host = world.machine("program")
        self._host.set_clocks(**world.plan.speeds["program_clock"])
        self.cut, self.part = self._links.cut, self._links.part
        self.slow_down = self._links.slow_down

    @classmethod
    def draw(cls, plan):
        super().draw(plan)
        link_script.draw(plan)

    def _start_process(self, release):
        process = super()._start_process(release)
        process.dial = lambda: self._links.connect(self.node.process)
        return process

    def clock_error_s(self):
        """The last clock that has arrived may be as old as the slowest bytes, and has drifted."""
        slowest_s = self._links.slowest_s
        return min(slowest_s, 2 * CLOCK_EVERY_S) + DRIFT * (CLOCK_EVERY_S + 2 * slowest_s + 36)

    def heal(self):
        super().heal()
        self._cuts = []
        self.world.loop.run(self._links.calm_s - self.world.loop.time())

    def cut_calls(self, count, noticed_by, after_s):
        """Cut the link this long after the beginning of each of the next calls."""
        self._cuts = [(after_s, noticed_by)] * count

    def _cut_soon(self):
        def cut():
            self._is_cutting = False
            if self._cuts:
                self._links.cut(self._cuts.pop()[1])

        if self._cuts and not self._is_cutting:
            self._is_cutting = True
            self.world.loop.later(self._cuts[-1][0], cut)

    def _admit(self, connection, *arguments):
        link = self.node.plugin._service._admit_remote(*arguments)
        self._admitted(link, connection.program)
        link.ask = partial(self._ask_on, connection, link.ask)
        link._answer = partial(self._answer_on, connection, link._answer)
        connection.broker.spawn(self._mark_loss(connection, link))
        return link

    async def _answer_on(self, connection, answer, request):
        if type(request) is AttachRequest:
            connection.has_attached = True
            self.world.reached["link: old connection replaced"] += any(
                one.has_attached and not one.near.peer.is_closing()
                for one in self._links.connections
                if one.program is connection.program and one is not connection
            )
            self.world.loop.later(0.001, self._mark_return)
        return await answer(request)

    async def _mark_loss(self, connection, link):
        await link.lost.wait()
        is_live = connection.has_attached and connection.program.is_alive and self.node.is_up
        if is_live and self.world.loop.time() < self._links.calm_s:
            self._facts.add(Noted, "the broker has lost the program's connection")
            self._mark_own(Down, "killed")
            self._is_cut_off = True

    def _mark_return(self):
        if self._is_cut_off and self.node.is_up:
            self._is_cut_off = False
            self._mark_own(Up, self.node.options)

    async def _ask_on(self, connection, ask, request, kind):
        if type(request) is not CallRequest or request.is_replay:
            return await ask(request, kind)
        sent = self._facts.tick()
        self._cut_soon()
        try:
            return await ask(request, kind)
        except (LinkLost, GeneratorExit, CancelledError) as error:  # the second is a broker's kill
            ended, is_cancelled = self._facts.tick(), isinstance(error, CancelledError)
            self._unanswered.append(_Unanswered(connection, request, sent, ended, is_cancelled))
            raise

    # ------------------------------------------------------------------------------- the oracle

    def findings(self, evidence):
        for lost in self._unanswered:
            self._note_unanswered(evidence, lost)
        self._marks += (Trouble(*one) for one in evidence.of(LinkTrouble))
        yield from super().findings(evidence)

    def _note_unanswered(self, evidence, lost):
        connection, request, reached = lost.connection, lost.request, evidence.reached
        later = self._links.connections[self._links.connections.index(connection) + 1 :]
        has_returned = any(
            one.has_attached
            and (one.program, one.broker) == (connection.program, connection.broker)
            for one in later
        )
        cut = "long cut" if lost.ended - lost.sent > cuts.LONG_S else "cut"
        result = "cancelled" if lost.is_cancelled else cut if has_returned else "fatal"
        ids = {delivery[0] for delivery in request.deliveries}
        calls = [
            one.call
            for one in evidence.of(Called)
            if (one.handler, self._program.connections[one.call]) == (request.name, connection)
            and one.id in ids
            and one.at > lost.sent
        ]
        self._results |= dict.fromkeys(calls, result)
        if not calls:
            self._unseen += self._unseen_call(request, lost.sent, result)
        reached[f"link: {result}"] += 1
        reached["link: reply lost" if calls else "link: request lost"] += has_returned

    def _as_seen_by_broker(self, _evidence, fact):
        is_lost = type(fact) is CallEnded and fact.call in self._results
        return fact._replace(result=self._results[fact.call]) if is_lost else fact
