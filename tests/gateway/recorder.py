"""What a remote broker has sent to the gateway, as seen on the uplink (MQTT 3.1.1).

With several messages in flight, aedes 1.2 drops some, changes their order, and sends a PUBLISH
again after its PUBREL [MQTT-4.3.3-1]. No receiver can mend that. So its inbound messages are judged
by what it has sent: each has to arrive, with QoS 2 no more often than the specification demands.
"""

from collections import defaultdict

from broker_ext.wire import Decoder, Publish, Pubrel


class Recorder:
    """Records the payloads on an uplink by topic and in order, without valid QoS 2 resends."""

    def __init__(self):
        self.payloads = defaultdict(list)
        self._unreleased = set()

    def tap(self):
        """Return the function that takes the bytes of a new connection."""
        decoder = Decoder(server=False)
        return lambda data: [self._note(packet) for packet in decoder.feed(data)]

    def _note(self, packet):
        if type(packet) is Pubrel:
            self._unreleased.discard(packet.packet_id)
        elif type(packet) is Publish:
            if packet.qos < 2 or packet.packet_id not in self._unreleased:
                self.payloads[packet.topic].append(packet.payload)
            if packet.qos == 2:
                self._unreleased.add(packet.packet_id)

    def numbers(self, topic):
        """Return the numbers that were sent under a topic."""
        return [int(payload) for payload in self.payloads[topic]]
