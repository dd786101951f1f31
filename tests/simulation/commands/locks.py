"""Devices that reply to their commands."""

from broker_ext.wire import Properties, Property, Publish
from tests.simulation.clients import SECRET
from tests.simulation.oracle.command_calls import REPLIES
from tests.simulation.timers.devices import Device

BIRTHS = "$due/births"


class Lock(Device):
    """Replies to each command that has a Response Topic, with the QoS of its trait ``replies``."""

    def __init__(self, world, name, traits):
        super().__init__(world, name, {"replies": None} | traits)
        self._subscribes_after_s = 0

    def announce(self, subscribes_after_s):
        """Begin a new session with a birth message, and subscribe only later, as Tasmota does."""
        self._subscribes_after_s = subscribes_after_s
        self.connect(clean=True)
        self.publish(f"{BIRTHS}/{self.name}", qos=0)

    def listen(self):
        delay_s, self._subscribes_after_s = self._subscribes_after_s, 0
        if delay_s:
            self.world.loop.later(delay_s, super().listen)
        else:
            super().listen()

    def reply(self, command_id, topic, qos=1):
        """Reply to a command, which may be that of another device."""

        def make(link):
            payload = b"m%d %s %s" % (next(self.world.serials), SECRET, command_id.encode())
            correlation = Properties(((Property.CORRELATION_DATA, command_id.encode()),))
            packet_id = self._new_id() if qos else 0
            properties = correlation if link.version == 5 else None
            return Publish(qos << 1, topic.encode(), packet_id, payload, properties)

        self._queue(make)

    def handle(self, link, packet):
        super().handle(link, packet)
        qos = self.traits["replies"]
        if qos is None or not link.is_open or type(packet) is not Publish:
            return
        if link.version == 5:
            given = packet.properties or Properties(())
            if topic := given.get(Property.RESPONSE_TOPIC):
                self.reply(given.get(Property.CORRELATION_DATA).decode(), topic.decode(), qos)
        elif packet.payload.startswith(b" c"):
            command_id = packet.payload.split()[0].decode()
            self.reply(command_id, f"{REPLIES}/{command_id}", qos)
