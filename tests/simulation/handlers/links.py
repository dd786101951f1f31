"""The network between a broker and a program on another host, and the faults of that network.

Both ends run the real tunnel, and the broker runs the real gate. Only aiohttp and TLS are left out.
"""

import asyncio
import contextvars
import itertools
from dataclasses import dataclass
from types import SimpleNamespace
from urllib.parse import parse_qsl, urlsplit

from multidict import CIMultiDict
from websockets.server import ServerProtocol

from broker_ext.admin.errors import OperationRefused
from broker_ext.attach.broker_side.gate import RemoteGate
from tests.simulation.facts import LinkTrouble
from tests.simulation.loop import CURRENT, Process
from tests.simulation.network import Endpoint, Network
from tests.simulation.seams import ATTACH_TOKEN

URL = "http+insecure://broker:8443"
LATENCY_S = 0.00005
"""While the network has no fault."""
SILENCE_S = 36.0
"""By this time, both ends have given up a connection on which nothing arrives."""
RETURN_S = 3.0
"""A program is attached again this long after a fault."""

CONNECTION = contextvars.ContextVar("connection")
"""In the program, the connection that has brought the running request."""


@dataclass(eq=False)
class Connection:
    """One connection of a program's process to a broker's process.

    near: the program's end.
    has_attached: the broker has received the program's offer.
    """

    program: Process
    broker: Process
    near: Endpoint
    has_attached: bool = False


class _Upgrade(asyncio.Protocol):
    """Reads the request, and passes it to the gate as aiohttp does."""

    def __init__(self, gate):
        self._gate = gate
        self._parser = ServerProtocol()

    def connection_made(self, transport):
        self._transport = transport

    def data_received(self, data):
        self._parser.receive_data(data)
        for upgrade in self._parser.events_received():
            url = urlsplit(upgrade.path)
            request = SimpleNamespace(
                path=url.path,
                query=dict(parse_qsl(url.query)),
                headers=CIMultiDict(upgrade.headers.raw_items()),
                remote="192.0.2.1",
                transport=self._transport,
            )
            try:
                self._gate.take(request)
            except OperationRefused:  # the broker is starting or stopping
                self._transport.close()


class Links(Network):
    """Each connection has its own order, so an old connection's bytes can follow a new one's.

    admit: is called in the broker with a ``Connection``, and the arguments of ``AdmitRemote``.
    slowest_s: the longest time that bytes have been in transit.
    calm_s: when the last fault is over.
    """

    def __init__(self, world, admit):
        super().__init__(world.loop, world.plan.chance("links"), LATENCY_S)
        world.loop.network = world.network
        self.connections = []
        self.slowest_s = self.calm_s = 0.0
        self._world = world
        self._admit = admit
        self._numbers = itertools.count(1)
        self._parted_until_s = 0.0

    def connect(self, broker):
        """Connect the running process to a broker's process."""
        if not broker.is_alive or broker.operations is None:
            raise ConnectionRefusedError(0, "the connection is refused")
        near = Endpoint(self, CURRENT.get(), (f"program {next(self._numbers)}", 0))
        far = Endpoint(self, broker, ("broker", 0))
        near.peer, far.peer = far, near
        connection = Connection(CURRENT.get(), broker, near)
        self.connections.append(connection)
        near.set_variable(CONNECTION, connection)

        def accept():
            gate = RemoteGate(lambda *arguments: self._admit(connection, *arguments))
            gate.use_tokens([ATTACH_TOKEN])
            far.open(_Upgrade(gate))

        broker.call(accept)
        return near

    def carry(self, sender, arrive, item, context):
        """TCP repeats what a partition has lost, so those bytes arrive at its end."""
        way, now_s = (sender.address, sender.peer.address), self.loop.time()
        at_s = max(now_s, self._parted_until_s) + self.delay_s * (0.5 + self.chance.random())
        at_s = self._last_s[way] = max(at_s, self._last_s.get(way, 0))
        self.slowest_s = max(self.slowest_s, at_s - now_s)
        self.loop.call_at(at_s, arrive, item, context=context)

    def _open_ends(self):
        return [one.near for one in self.connections if not one.near.is_closing()]

    def _trouble(self, what, seconds):
        facts, what = self._world.facts, f"the program's link {what} ({next(self._numbers)})"
        facts.add(LinkTrouble, what, True)
        self.loop.later(seconds + RETURN_S, facts.add, LinkTrouble, what, False)
        self.calm_s = max(self.calm_s, self.loop.time() + seconds + RETURN_S)

    # ------------------------------------------------------------------------------------ faults

    def cut(self, noticed_by):
        """End each connection. noticed_by: "both" ends, only the "program", or "nobody"."""
        self._trouble(f"is cut, noticed by {noticed_by}", SILENCE_S * (noticed_by != "both"))
        for near in self._open_ends():
            if noticed_by == "both":
                near.reset()
            else:
                near.vanish()
            if noticed_by == "program":
                near.close()

    def part(self, seconds):
        self._trouble("is parted", seconds)
        self._parted_until_s = max(self._parted_until_s, self.loop.time() + seconds)

    def slow_down(self, delay_s, seconds):
        if self.delay_s == LATENCY_S:
            self._trouble(f"takes {delay_s} s", seconds + 2 * delay_s)
            self.delay_s = delay_s
            self.loop.later(seconds, setattr, self, "delay_s", LATENCY_S)
