"""A backend with paho and the real journal and protocol of ``Commander``.

Only the commander's thread is left out: ``_step`` does its work whenever bytes come or time passes.
"""

from paho.mqtt.client import Client as Paho
from paho.mqtt.enums import CallbackAPIVersion, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from broker_ext.client.clock import wall_s
from broker_ext.client.command_protocol import CommandProtocol
from broker_ext.client.journal import CommandJournal, OutgoingCommand
from broker_ext.wire import Connack, Decoder, encode
from tests.simulation.clients import SECRET, Client, Link
from tests.simulation.facts import Commanded, Noted, Outcome

POLL_S = 0.5


class _Socket:
    """A fake socket for paho. ``unread`` has the received bytes."""

    def __init__(self, link):
        self._link = link
        self._decoder = Decoder(server=True)
        self.unread = bytearray()

    @property
    def is_readable(self):
        return bool(self.unread) or not self._link.is_open

    def setblocking(self, _blocks):
        """It never blocks."""

    def send(self, data):
        if not self._link.is_open:
            raise BrokenPipeError
        for packet in self._decoder.feed(bytes(data)):
            self._link.send(packet)
        if self._decoder.is_buffering:
            self._decoder.accept()
        return len(data)

    def recv(self, size):
        if not self.is_readable:
            raise BlockingIOError
        data = bytes(self.unread[:size])
        del self.unread[:size]
        return data

    def close(self):
        self._link.end("closed")


class Commander(Client):
    """A client with the steps ``connect`` (its start), ``command``, ``crash`` and ``hang_up``."""

    def __init__(self, world, name, traits):
        super().__init__(world, name, traits)
        self._journal = self._commanding = self._socket = self._timer = None

    @property
    def is_online(self):
        return super().is_online and self._commanding.connection.is_ready

    def connect(self):
        if self._commanding is not None:
            return
        paho = Paho(CallbackAPIVersion.VERSION2, self.name, protocol=MQTTProtocolVersion.MQTTv5)
        paho.username_pw_set(self.name, self.world.deployment.password(self.name, 0))
        paho._create_socket = self._dial
        session = Properties(PacketTypes.CONNECT)
        session.SessionExpiryInterval = self.traits["expiry_s"]
        paho.connect_async("broker", keepalive=60, clean_start=False, properties=session)
        self._journal = CommandJournal(self.world.directory / self.name, self._note)
        self._commanding = CommandProtocol(paho, self._journal)
        self._step_after(0)

    def command(self, device, topic, count=1, expiry_s=0):
        self.connect()
        for _ in range(count):
            key = f"m{next(self.world.serials)}"
            expires_at = wall_s() + expiry_s if expiry_s else None
            command = OutgoingCommand(key, device, topic, key.encode() + b" " + SECRET, expires_at)
            with self._journal.transaction():
                self._journal.add(command)
            self.world.facts.add(Commanded, key, device)
        self._step_after(0)

    def crash(self, how="reset", down_s=0.1):
        """End the process, and start it again on its journal."""
        if self._commanding is not None:
            self.world.facts.add(Noted, "the commander crashes")
            self.hang_up(how)
            self.close()
            self.world.loop.later(down_s, self.connect)

    def behave(self):
        self._last_packets = None
        self.connect()

    def close(self):
        if self._commanding is not None:
            self._timer.cancel()
            self._journal.close()
            self._commanding.connection.client._sock = None  # else paho closes it when it is freed
            self._commanding = None

    def _note(self, status):
        self.world.facts.add(Outcome, status.id, status.state, status.reason, status.in_flight)

    # ------------------------------------------------------------------------------- the network

    def _dial(self):
        endpoint = self.world.deployment.dial(self.name)
        if endpoint is None:
            raise ConnectionRefusedError
        self.link = Link(self, endpoint, self.traits)
        self._socket = _Socket(self.link)
        return self._socket

    def handle(self, link, packet):
        if not link.is_open:
            return
        if type(packet) is Connack and not packet.reason:
            link.limits = packet.properties
        self._socket.unread += encode(packet, 5)
        self._step_after(0)

    def _step_after(self, seconds):
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.world.loop.later(seconds, self._step)

    def _step(self):
        connection, wait_s = self._commanding.connection, POLL_S
        if connection.refusal is not None:
            self.world.fail("commander-refused", str(connection.refusal))
            return
        if not connection.is_offline:
            connection.exchange(is_readable=self._socket.is_readable)
            while not connection.is_offline and self._socket.is_readable:
                connection.exchange(is_readable=True)
        elif pause_s := connection.pause_s():
            wait_s = min(pause_s, POLL_S)
        else:
            connection.connect()
        self._commanding.settle()
        self._step_after(wait_s)
