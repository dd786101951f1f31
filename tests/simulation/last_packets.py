"""Kills the broker right after a packet leaves, to find a packet that precedes its commit.

A kill at a random time seldom falls between the packet and the commit, and a kill right after a
commit never does.
"""

from tests.simulation.plan import Step

PACKET_TYPES = {
    "CONNACK": 2,
    "PUBLISH": 3,
    "PUBACK": 4,
    "PUBREC": 5,
    "PUBREL": 6,
    "PUBCOMP": 7,
    "SUBACK": 9,
    "UNSUBACK": 11,
}
DEVICE = "last"
TOPIC = "cmd/last"
RESTART_S = 0.6


class LastPacket:
    """Adds such kills to a ``Script``: among its steps, and in an episode with a new device."""

    def __init__(self, script, sender):
        self.script = script
        self.sender = sender
        self.add = script.add
        self.chance = script.chance

    def write(self):
        script, chance = self.script, self.chance
        if script.maybe(0.4):
            step = Step(0, "operator", "kill_after", {"packet": chance.choice(list(PACKET_TYPES))})
            script.plan.steps.insert(chance.randrange(len(script.plan.steps)), step)
        if script.maybe(0.7):
            script.plan.clients[DEVICE] = {"version": chance.choice([4, 5])}
            self.add(DEVICE, "connect", 0.1)
            chance.choice([self.subscribe, self.deliver, self.retain])()

    def kill_after(self, packet):
        self.add("operator", "kill_after", 0.3, packet=packet, client=DEVICE)

    def subscribe(self):
        """A subscription that was acknowledged has to receive the next message."""
        self.kill_after("SUBACK")
        self.add(DEVICE, "subscribe", 0, filters=[[TOPIC, 1]])
        self.add(self.sender, "publish", RESTART_S, topic=TOPIC)

    def deliver(self):
        """A QoS 2 message that was sent has to keep its packet id, or else it arrives twice."""
        self.add(DEVICE, "subscribe", 0.1, filters=[[TOPIC, 2]])
        self.add(DEVICE, "disconnect", 0.1)
        self.add(self.sender, "publish", 0.1, topic=TOPIC, qos=2, count=2)
        self.kill_after(self.chance.choice(["PUBLISH", "PUBLISH", "PUBREL"]))
        self.add(DEVICE, "connect", 0)
        self.add(DEVICE, "connect", RESTART_S)

    def retain(self):
        """A retained message that was acknowledged has to survive, even without subscribers."""
        self.kill_after("PUBACK")
        self.add(DEVICE, "publish", 0, topic="last/value", retain=True)
        self.script.wait(RESTART_S)
