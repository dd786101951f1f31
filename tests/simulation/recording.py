"""Records the packets of a test with real processes, for the simulation's oracle."""

import itertools
import time
from collections import Counter

from broker_ext.wire import Disconnect, Publish
from tests.simulation.facts import Closed, Facts, Got, Sent, Trouble
from tests.simulation.oracle import Finding, find_violations
from tests.simulation.oracle.timeline import SLOW
from tests.support.link import Link

SHOWN_MAX = 20


class Recording(Facts):
    """Facts in real time. The oracle is told that anything may be late, so machine speed is
    ignored.

    reached: how often the oracle has granted each exception, and what else it has counted.
    """

    def __init__(self, now=time.monotonic):
        super().__init__(now)
        self.add(Trouble, SLOW, True)
        self.reached = Counter()
        self._failures = []
        self._links = itertools.count(1)
        self._bytes = {}

    def new_link(self):
        return next(self._links)

    def packet(self, kind, link, packet):
        """Add a ``Sent`` or a ``Got``. All copies of a payload share their memory."""
        if type(packet) is Publish:
            shared = self._bytes.setdefault
            topic, payload = packet.topic, packet.payload
            packet = packet._replace(topic=shared(topic, topic), payload=shared(payload, payload))
        self.add(kind, link, packet)

    def fail(self, rule, text):
        """Note what the campaign itself has found, such as a broker that does not start."""
        self._failures.append(Finding(rule, text, self.tick()))

    def findings(self):
        return sorted(
            [*self._failures, *find_violations(self, self.reached)], key=lambda one: one.at
        )

    def report(self, findings):
        """Return the first findings as text, with the times of ``write``."""
        return "\n".join(f"{one.at:.7f} {one.rule}: {one.text}" for one in findings[:SHOWN_MAX])

    def write(self, file):
        with file.open("w", encoding="utf-8") as lines:
            lines.writelines(f"{fact.at:.7f} {fact!r:.400}\n" for fact in self)


class RecordedLink(Link):
    """A connection that adds its packets and its end to a ``Recording``."""

    def __init__(self, facts, reader, writer):
        super().__init__(reader, writer)
        self._facts = facts
        self._number = facts.new_link()

    def send(self, *packets):
        for packet in packets:
            self._facts.packet(Sent, self._number, packet)
        super().send(*packets)

    async def next(self, within_s=None):
        if (packet := await super().next(within_s)) is not None:
            self._facts.packet(Got, self._number, packet)
        return packet

    def close(self):
        self._facts.add(Closed, self._number, "reset")
        super().close()

    def leave(self):
        """Send DISCONNECT, and close the connection in an orderly way."""
        self.send(Disconnect())
        self._facts.add(Closed, self._number, "closed")
        self._writer.close()
