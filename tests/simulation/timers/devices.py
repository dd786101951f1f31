"""Clients that reconnect by themselves, so that they see when a timer fires."""

from broker_ext.wire import Connack, Suback
from tests.simulation.clients import Client


class Device(Client):
    """Subscribes to the filters of its trait ``listens`` whenever it has no session."""

    def __init__(self, world, name, traits):
        super().__init__(world, name, {"listens": []} | traits)
        self._timer = None
        self._has_subscribed = False

    def stay(self, every_s, topic="", qos=1):
        """Connect if necessary, and report to a topic. Repeat both until all faults end."""
        if self._timer is not None:
            self._timer.cancel()
        if self.world.is_healed:
            return
        self._timer = self.world.loop.later(every_s, self.stay, every_s, topic, qos)
        if topic and self.is_done:
            self.publish(topic, qos)
        elif not self.is_connecting:
            self.connect()

    def listen(self):
        self.subscribe(self.traits["listens"])

    def handle(self, link, packet):
        super().handle(link, packet)
        if type(packet) is Suback:
            self._has_subscribed = True
        elif type(packet) is Connack and self.is_online:
            self._has_subscribed &= packet.session_present
            if self.traits["listens"] and not self._has_subscribed:
                self.listen()
