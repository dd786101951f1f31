"""Simulated TCP between the processes and clients of a world.

Bytes arrive after a random delay, and sometimes in pieces. All data from one host to another
arrives in order, even across connections.
"""

import asyncio
import itertools
from collections import deque

from tests.simulation.loop import CURRENT

_END, _RESET = "end", "reset"


class Endpoint(asyncio.Transport):
    """One end of a connection: a socket until ``open`` is called, and then a transport.

    process: its owner, None = the world.
    """

    def __init__(self, network, process, address):
        super().__init__()
        self.network = network
        self.process = process
        self.address = address
        self.peer = None
        self._context = (process.context if process else network.loop.world).copy()
        self._protocol = None
        self._unread = deque()
        self._unread_bytes = self._travelling_bytes = 0
        self._high_bytes = 1 << 16
        self._is_paused = self._is_closed = self._has_ended = self._is_congested = False
        self._is_cut = False
        self._congested_at = 0.0
        if process is not None:
            process.on_death.append(self._die)

    def open(self, protocol):
        self._protocol = protocol
        protocol.connection_made(self)
        self._soon(self._read)

    def set_variable(self, variable, value):
        """Set a context variable for all that received bytes cause."""
        self._context.run(variable.set, value)

    def _soon(self, function, *args):
        self.network.loop.call_soon(function, *args, context=self._context)

    # ----------------------------------------------------------------- a socket and a transport

    def getpeername(self):
        return self.peer.address

    def get_extra_info(self, name, default=None):
        return self.peer.address if name == "peername" else default

    def set_protocol(self, protocol):
        self._protocol = protocol

    def get_protocol(self):
        return self._protocol

    def set_write_buffer_limits(self, high=None, low=None):
        del low
        self._high_bytes = high or self._high_bytes

    def get_write_buffer_size(self):
        return self.peer._unread_bytes

    def is_closing(self):
        return self._is_closed

    def is_reading(self):
        return not (self._is_paused or self._is_closed)

    def pause_reading(self):
        self._is_paused = True

    def resume_reading(self):
        self._is_paused = False
        self._soon(self._read)

    def write(self, data):
        if self._has_ended:
            return
        chance = self.network.chance
        cut = chance.randrange(len(data)) if data and chance.random() < 0.03 else 0
        for piece in (data[:cut], data[cut:]):
            if piece:
                self._send(bytes(piece))
        if self.process is not None and data:
            self.network.after_write(self.peer.address[0], data)
        if self._is_send_buffer_full and not self._is_congested:
            self._is_congested, self._congested_at = True, self.network.loop.time()
            self._tell("pause_writing")

    @property
    def _is_send_buffer_full(self):
        is_to_client = self.process is not None and self.peer.process is None
        return is_to_client and 0 < self.network.send_buffer_bytes < self._travelling_bytes

    def can_write_eof(self):
        return True

    def write_eof(self):
        if not self._has_ended:
            self._has_ended = True
            self._send(_END)

    def close(self):
        self.write_eof()
        self._lose(None)

    abort = close

    # ------------------------------------------------------------------------------------ faults

    def reset(self):
        """Break the connection. What is on its way is lost, and both ends notice."""
        self.vanish()
        for end in (self, self.peer):
            self.network.carry(self, end._arrive, _RESET, end._context)

    def vanish(self):
        """Lose all that is on its way, and all that follows. Neither end notices."""
        self._is_cut = self.peer._is_cut = True

    def _die(self):
        if not self._has_ended and self.network.chance.random() < 0.3:
            self.reset()
        self.write_eof()
        self._is_closed = True

    # ----------------------------------------------------------------------------------- the way

    def _send(self, item):
        self._travelling_bytes += len(item)
        self.network.carry(self, self.peer._arrive, item, self.peer._context)

    def _arrive(self, item):
        self.peer._travelling_bytes -= len(item)
        if self._is_closed or (self._is_cut and item is not _RESET):
            return
        self._unread.append(item)
        self._unread_bytes += len(item)
        self._read()
        peer = self.peer
        if self._unread_bytes > peer._high_bytes and not peer._is_congested:
            peer._is_congested, peer._congested_at = True, self.network.loop.time()
            peer._soon(peer._tell, "pause_writing")

    def _read(self):
        while self._unread and self._protocol is not None and self.is_reading():
            item = self._unread.popleft()
            self._unread_bytes -= len(item)
            if item is _RESET:
                self._lose(ConnectionResetError())
            elif item is not _END:
                self._receive(item)
            elif not self._protocol.eof_received():
                self.close()
        peer = self.peer
        if peer._is_congested and not (self._unread or peer._is_send_buffer_full):
            peer._is_congested = False
            peer._soon(peer._tell, "resume_writing")
            if self.process is None:
                self.network.on_drained(self.address[1], peer._congested_at)

    def _receive(self, data):
        if not isinstance(self._protocol, asyncio.BufferedProtocol):
            self._protocol.data_received(data)
            return
        buffer = self._protocol.get_buffer(-1)
        data, rest = data[: len(buffer)], data[len(buffer) :]
        if rest:
            self._unread.appendleft(rest)
            self._unread_bytes += len(rest)
        buffer[: len(data)] = data
        self._protocol.buffer_updated(len(data))

    def _tell(self, what):
        if not self._is_closed and self._protocol is not None:
            getattr(self._protocol, what)()

    def _lose(self, error):
        if not self._is_closed:
            self._is_closed = self._has_ended = True
            if self._protocol is not None:
                self._soon(self._protocol.connection_lost, error)


class Network:
    """Connects endpoints. ``delay_s`` is the average one-way latency."""

    def __init__(self, loop, chance, delay_s):
        self.loop = loop
        self.chance = chance
        self.delay_s = delay_s
        self.send_buffer_bytes = 0
        """A broker's writes pause while more bytes are in transit to a client. 0 = no limit."""
        self.on_drained = lambda _port, _since: None
        """Is called when a socket to the client at this port is no longer busy."""
        self.after_write = lambda _host, _data: None
        """Is called when a process has written to this host."""
        self._listeners = {}
        self._ports = itertools.count(1)
        self._last_s = {}
        loop.network = self

    def listen(self, address, accept):
        """Let the running process accept connections, until it dies or ``unlisten`` is called.

        accept: is called in that process with the ``Endpoint`` of each.
        """
        self._listeners[address] = CURRENT.get(), accept

    def unlisten(self, address):
        self._listeners.pop(address, None)

    def dial(self, host, address):
        """Connect the running process from a host. Returns its ``Endpoint``, None = refused."""
        process, accept = self._listeners.get(address, (None, None))
        if accept is None or (process is not None and not process.is_alive):
            return None
        near = Endpoint(self, CURRENT.get(), (host, next(self._ports)))
        far = Endpoint(self, process, address)
        near.peer, far.peer = far, near
        far._soon(accept, far)
        return near

    def carry(self, sender, arrive, item, context):
        way = sender.address[0], sender.peer.address[0]
        at_s = self.loop.time() + self.delay_s * (0.5 + self.chance.random())
        at_s = self._last_s[way] = max(at_s, self._last_s.get(way, 0))
        self.loop.call_at(at_s, arrive, item, context=context)
