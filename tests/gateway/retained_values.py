"""Changes and deletes retained values on both brokers, and checks that both end with the latest."""

import asyncio
from contextlib import closing

from broker_ext.wire import Connect, Publish, Subscribe, SubscribeFilter
from tests.gateway.devices import Meter
from tests.gateway.uplink import HOST
from tests.support.link import Link

TOPICS = 7
DELETES_EACH = 5
CATALOGUE_BYTES = 200
QUIET_S = 1.0

PATTERNS = [
    {"pattern": "state/queued/#", "direction": "both", "qos": 1},
    {"pattern": "state/mirrored/#", "direction": "both", "qos": 0},
    {"pattern": "state/up/#", "direction": "out", "qos": 0},
    {"pattern": "state/down/#", "direction": "in", "qos": 0},
]
OF_GATEWAY = (b"queued/up", b"mirrored/up", b"up")
OF_REMOTE = (b"queued/down", b"mirrored/down", b"down")
OF_BOTH = b"queued/both"
ALL_TOPICS = [
    b"%s/%d" % (name, number)
    for name in (*OF_GATEWAY, *OF_REMOTE, OF_BOTH)
    for number in range(TOPICS)
]


def patterns_for(remote):
    """A broker that sends no retained messages for a wildcard needs a pattern for each topic."""
    if remote.retains_for_wildcards:
        return PATTERNS
    return [
        one | {"pattern": topic}
        for one in PATTERNS
        for name in ALL_TOPICS
        if (topic := f"state/{name.decode()}").startswith(one["pattern"].removesuffix("#"))
    ]


class StateMeter(Meter):
    """Changes the values of a few topics in turn, and deletes some.

    values: the last value of each topic that has one, without the prefix.
    """

    def __init__(self, port, prefix, name, *, deletes=True):
        super().__init__(port, prefix + name, 1)
        self.values = {}
        self._name = name
        self._deletes = deletes

    def message(self, number):
        level = b"/%d" % (number % TOPICS)
        is_deletion = self._deletes and number % DELETES_EACH == DELETES_EACH - 1
        payload = b"" if is_deletion else b"%d at %d" % (number, self.port)
        self.values.pop(self._name + level, None)
        if payload:
            self.values[self._name + level] = payload
        return self.topic + level, payload, True


class Catalogue(Meter):
    """Sets many values once, each a number under a topic of its own."""

    def message(self, number):
        return self.topic + b"/%d" % number, b"%*d" % (CATALOGUE_BYTES, number), True


class States:
    """The publishers on both brokers.

    The remote broker deletes only values whose deletion it queues for the bridge.
    """

    def __init__(self, gateway, remote):
        here, there = self._ends = (gateway.port, b"state/"), (remote.port, b"site/state/")
        self._single = [StateMeter(*here, name) for name in OF_GATEWAY]
        for name in OF_REMOTE:
            deletes = remote.knows_bridges and name.startswith(b"queued/")
            self._single.append(StateMeter(*there, name, deletes=deletes))
        self.meters = self._single + [
            StateMeter(*end, OF_BOTH, deletes=False) for end in self._ends
        ]

    async def findings(self):
        """Return what is wrong with the retained messages now."""
        here, there = await asyncio.gather(*(retained(*end, ALL_TOPICS) for end in self._ends))
        last = {topic: value for meter in self._single for topic, value in meter.values.items()}
        last |= {topic: value for topic, value in there.items() if topic.startswith(OF_BOTH)}
        return [
            f"{topic} is {here.get(topic)} here and {there.get(topic)} there, not {last.get(topic)}"
            for topic in sorted({*last, *here, *there})
            if not here.get(topic) == there.get(topic) == last.get(topic)
        ]


async def retained(port, prefix, filters):
    """Return the retained payloads that a new subscriber receives, by topic without the prefix."""
    with closing(Link(*await asyncio.open_connection(HOST, port))) as link:
        await link.connect(Connect(4, b"reader", clean_start=True))
        link.send(Subscribe(1, tuple(SubscribeFilter(prefix + one, 0) for one in filters)))
        packets = [await link.next()]  # the SUBACK may take long
        while (packet := await link.next(QUIET_S)) is not None:  # nothing marks the last message
            packets.append(packet)
    publishes = (one for one in packets if type(one) is Publish and one.retain)
    return {one.topic.removeprefix(prefix): one.payload for one in publishes}
