"""Messages that one of the brokers may refuse. Each must arrive, or become a dead letter."""

from tests.gateway.devices import Logger, Meter

PACKET_BYTES_MAX = 1_300_000
TOPIC_BYTES_MAX = 400
"""The limits of the gateway."""

OUTBOUND = (
    (b"line-end\r", 10),  # Mosquitto hangs up
    (b"a space", 10),  # NATS hangs up
    (b"large", 1_200_000),  # NATS hangs up
    (b"deep" + 110 * b"/x", 10),  # aedes hangs up
)
INBOUND = ((b"long" + TOPIC_BYTES_MAX * b"g", 10), (b"large", PACKET_BYTES_MAX + 1))
"""The end of the topic and the size of each message."""


class OddMeter(Meter):
    """Publishes one message of each kind."""

    def __init__(self, port, prefix, qos, kinds):
        super().__init__(port, prefix, qos)
        self.kinds = kinds

    def message(self, number):
        topic, size = self.kinds[number]
        return self.topic + topic, b"%*d" % (size, number), False


class OddStream:
    """The odd messages of one direction and QoS.

    prefixes: of their topics at the source, at the target, and at the gateway.
    """

    def __init__(self, source, target, prefixes, qos, kinds):
        published, received, self._prefix = (b"%sodd/%d/" % (one, qos) for one in prefixes)
        self.meter = OddMeter(source.port, published, qos, kinds)
        self.logger = Logger(target.port, received + b"#")
        self.kinds = kinds

    def missing(self, dead_topics, recorder):
        """Return the topics of the messages that have neither arrived nor become dead letters."""
        topics = (self._prefix + topic for topic, _ in self.kinds)
        return [
            topic
            for number, topic in enumerate(topics)
            if number not in self.logger.distinct
            and topic.decode() not in dead_topics
            and (
                recorder is None or topic.startswith(b"up/") or recorder.payloads[b"site/" + topic]
            )
        ]
