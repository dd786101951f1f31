"""Checks that no newer message of a topic overtakes a waiting one (P22, P25).

A delayed message *waits* from its due time until it is published, and so does a command.
"""

from collections import defaultdict
from math import inf
from typing import NamedTuple

from tests.simulation.facts import Requested
from tests.simulation.oracle.command_calls import ROUNDING_S
from tests.simulation.oracle.evidence import Finding

TOPICS = "$due/"
"""The beginning of each topic that has waiting messages."""


class Placed(NamedTuple):
    """A message that takes its place in the order of its topic between two times.

    arrivals: those without RETAIN.
    called: when the program has called, if the order of the program's calls decides.
    is_certain: the broker has confirmed the message.
    """

    name: str
    topic: str
    qos: int
    begin: float
    end: float
    arrivals: list
    called: float | None = None
    is_certain: bool = True

    def precedes(self, other):
        is_called_first = None not in (self.called, other.called) and self.called < other.begin
        return self.end < other.begin or is_called_first


def arrivals_by_name(evidence):
    """Return the arrivals on these topics, by the first word of their payload."""
    arrivals = defaultdict(list)
    for link in (one for links in evidence.links.values() for one in links):
        for one in link.arrivals:
            if one.packet.topic.decode().startswith(TOPICS) and one.packet.payload:
                arrivals[one.packet.payload.split()[0].decode()].append(one)
    return arrivals


def plain_messages(evidence, arrivals):
    """Yield what clients and the program have published on these topics, without a delay."""
    for one in evidence.messages.values():
        if one.topic.startswith(TOPICS):
            fields = one.topic, one.qos, one.sent, one.routed, one.arrivals
            yield Placed(str(one), *fields, is_certain=one.accepted < inf)
    for one in evidence.of(Requested):
        if one.verb == "publish":
            is_stored = one.result == "stored"
            end = one.at if is_stored else evidence.time.of_program.by(one.at)
            fields = one.command.topic, 1, one.since, end, arrivals[one.id]
            yield Placed(f"message {one.id}", *fields, one.since, is_stored)


def delayed_beside_commands(evidence, arrivals):
    """Yield the program's delayed messages on the topics of commands."""
    for one in evidence.of(Requested):
        if one.verb == "delay":
            is_stored, delay_s = one.result == "stored", one.command.delay_s
            end = one.at if is_stored else evidence.time.of_program.by(one.at)
            times = (
                one.since + max(delay_s - one.early_s - ROUNDING_S, 0),
                end + delay_s + ROUNDING_S,
            )
            called = one.since if is_stored and not delay_s else None
            fields = one.command.topic, 1, *times, arrivals[one.id], called, is_stored
            yield Placed(f"delayed message {one.id}", *fields)


def findings(evidence, waiting, plain, what):
    """Check the order among waiting messages of one QoS, and before each plain message.

    what: the kind of the waiting messages, for the rule and the rare states.
    """
    for older in waiting:
        same = [one for one in waiting if one.qos == older.qos]
        for newer in (one for one in same + plain if one.topic == older.topic):
            if not older.precedes(newer):
                continue
            for first in _first_arrivals(older):
                if evidence.time.restores_in(older.begin, first.at):
                    continue
                evidence.reached[f"{what}: a plain message follows a waiting one"] += (
                    newer in plain and newer.begin < first.at and first.link.opened > older.end
                )
                if _is_overtaken(first, newer) or _is_left_waiting(evidence, first, newer, plain):
                    text = f"{first.link} got {older.name} after {newer.name} was published"
                    yield Finding("overtaken", text, first.at)


def _first_arrivals(placed):
    return {one.link.client: one for one in reversed(placed.arrivals)}.values()


def _is_overtaken(first, newer):
    """QoS 0 may overtake a higher QoS while the disk or the subscriber stalls."""
    return any(
        one.link.client == first.link.client
        and one.at < first.at
        and (one.packet.qos or not first.packet.qos)
        for one in newer.arrivals
    )


def _is_left_waiting(evidence, first, newer, plain):
    """A plain message ends the wait without a subscriber too, so no later session gets either."""
    time = evidence.time
    is_new_session = not first.link.expiry_s and first.link.opened > newer.end
    may_be_undone = time.crashes(newer.begin, min(time.by(newer.end), first.at))
    return newer in plain and newer.is_certain and is_new_session and not may_be_undone
