"""Checks retransmissions and QoS handshakes (P5, P6).

A delivery keeps its packet id until it is complete. After a reconnect, incomplete deliveries are
resent first, in order and with DUP.
"""

from math import inf

from tests.simulation.oracle import manual
from tests.simulation.oracle.acl_edits import may_be_kept
from tests.simulation.oracle.evidence import Finding

END_IN_FLIGHT = {manual.FORBIDDEN, manual.TOO_LARGE, manual.NEVER_ACKNOWLEDGED, manual.RETENTION}
"""The reasons for which a session that resumes may lose a message that is in flight."""


def findings(evidence, outcomes):
    for client in evidence.links:
        for rule, arrival, problem in _Session(evidence, outcomes, client).problems():
            text = f"{arrival.link} got {arrival.message} {problem}"
            yield Finding(rule, text, arrival.at, client, arrival.message)


class _Session:
    """The deliveries with QoS 1 or 2 to one client."""

    def __init__(self, evidence, outcomes, client):
        self._evidence = evidence
        self._outcomes = outcomes
        self._client = client
        self._open = {}
        """Packet id -> its last arrival. Completed deliveries are removed at a reconnect."""
        self._received = set()
        """The messages that the client has answered."""
        self._turns = {}
        """Message -> when it first came, if it has a certain place in the order."""

    def problems(self):
        time, since = self._evidence.time, 0.0
        for link in (one for one in self._evidence.links[self._client] if one.is_accepted):
            # the CONNACK that began a new session may have been lost
            starts = self._evidence.links_in(self._client, since, link.opened)
            is_new = any(
                (one.clean_start and one.opened > since)
                or (one is not link and one.opened >= since and not one.last_expiry_s)
                for one in starts
            )
            if is_new or not link.is_present or time.restores_in(since, link.accepted):
                self._open.clear()
                self._turns.clear()
            self._open = {key: one for key, one in self._open.items() if one.completed == inf}
            since = link.opened
            yield from self._resends_of_groups(link)
            yield from self._of_link(link)
        if time.ended < inf and not time.restores_in(since, inf):
            for one in self._open.values():
                if one.completed == inf and one.at < time.ended and not self._is_over(one):
                    yield "unfinished", one, "and could never complete it"

    def _resends_of_groups(self, link):
        """Each group resends the QoS 2 deliveries of an earlier connection in their order."""
        latest = {}
        for arrival in (one for one in link.arrivals if one.packet.dup and one.packet.qos == 2):
            before = self._open.get(arrival.packet.packet_id)
            if before is None or before.message is not arrival.message:
                continue
            subscriptions = self._evidence.subscriptions_of(self._client, 0, arrival.at)
            groups = {one.group for one in subscriptions if one.takes(arrival.message)}
            if len(groups) == 1 and all(groups):
                key, turn = (*groups, before.link.opened), before.link.arrivals.index(before)
                if turn < latest.get(key, 0):
                    yield "retransmission", arrival, "again, and not in its group's first order"
                latest[key] = turn

    def _of_link(self, link):
        due = {key: one for key, one in self._open.items() if one.answered == inf}
        latest = {}
        for arrival in (one for one in link.arrivals if one.packet.qos):
            message, packet = arrival.message, arrival.packet
            due.pop(packet.packet_id, None)
            before = self._open.pop(packet.packet_id, None)
            if message is None:
                continue
            self._open[packet.packet_id] = arrival
            if before is not None and before.link is not link:
                yield from self._under_the_same_id(before, arrival)
            yield from self._released_in_turn(arrival)
            if packet.retain or self._evidence.shared(self._client, message):
                continue
            if due and not packet.dup:
                yield from self._ahead_of(due.values(), arrival)
                due = {}
            if packet.dup and message in self._turns:
                order = message.topic if may_be_kept(self._evidence, arrival) else ""
                if self._turns[message] < latest.get(order, 0.0):
                    yield "retransmission", arrival, "again, and not in its first order"
                latest[order] = self._turns[message]
            elif message.copies == 1 and not self._evidence.may_be_unsent(arrival):
                self._turns[message] = arrival.at

    def _under_the_same_id(self, before, arrival):
        is_same = before.message is arrival.message
        if (is_same and arrival.packet.dup) or self._may_be_gone(before, arrival.at):
            return
        if is_same:
            yield "retransmission", arrival, "again without DUP"
        else:
            yield "id-in-use", arrival, f"with the packet id of {before.message}"

    def _released_in_turn(self, arrival):
        is_early = arrival.released < arrival.answered and arrival.message not in self._received
        if is_early and not (
            self._evidence.time.restores_in(arrival.at, arrival.released)
            or self._may_be_gone(arrival, arrival.released)  # the PUBREL frees its packet id
        ):
            yield "early-pubrel", arrival, "and a PUBREL before its PUBREC"
        if arrival.answered < inf:
            self._received.add(arrival.message)

    def _ahead_of(self, due, arrival):
        for one in due:
            if not (one.packet.retain or self._may_be_gone(one, arrival.at)):
                yield "retransmission", arrival, f"before {one.message} came again"
                return

    def _ends(self, arrival, until):
        return {
            end
            for one in self._evidence.subscriptions_of(self._client, 0, arrival.at)
            if one.takes(arrival.message)
            for end in self._outcomes.ends(arrival.message, one, until)
        }

    def _may_be_gone(self, arrival, until):
        """Whether the broker may have taken back a delivery that the client has not completed."""
        evidence, reasons = self._evidence, END_IN_FLIGHT
        if shared := evidence.shared(self._client, arrival.message):
            reasons = reasons | {manual.UNSUBSCRIBED, manual.LAST_MEMBER}
            others = {name for one in shared for name in evidence.members(one.group)}
            if arrival.packet.qos == 1:  # it goes back to the group
                reasons |= {manual.EXPIRED, manual.SUPERSEDED}
                if any(
                    any(evidence.time.exclusions(self._client, one.group, arrival.at, until))
                    for one in shared
                ):
                    return True
                if any(
                    evidence.links_in(one, arrival.at, until) for one in others - {self._client}
                ):
                    return True
        ends = self._ends(arrival, until)
        may_expire = any(evidence.time.values("expire_in_flight", arrival.link.opened, until, True))
        if may_expire and arrival.packet.qos == 1 and manual.EXPIRED in ends:
            evidence.grants(manual.NOT_RESENT)
            return True
        return bool(ends & reasons)

    def _is_over(self, arrival):
        """Whether a delivery may stay incomplete: it was dropped, or completed elsewhere."""
        message, ended = arrival.message, self._evidence.time.ended
        shared = self._evidence.shared(self._client, message)
        if not shared or arrival.packet.qos == 2:
            return self._may_be_gone(arrival, ended)
        members = {name for one in shared for name in self._evidence.members(one.group)}
        return any(
            one.link.client in members and (one.completed < inf or not one.packet.qos)
            for one in message.arrivals
        ) or any(
            self._outcomes.ends(message, one, ended) - {manual.UNCHECKED}
            for member in members
            for one in self._evidence.shared(member, message)
        )
