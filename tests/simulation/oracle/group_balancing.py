"""Checks that a shared subscription gives each message to the right member.

That is the member with the most send quota or, with ``shared_order: topic``, the member that has
the topic in flight. Only cases in which each member's send quota is known are checked.
"""

from math import inf

from tests.simulation.facts import Drained
from tests.simulation.oracle import manual
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import GRACE_S


def findings(evidence, _outcomes):
    time = evidence.time
    if time.is_slow or time.restores or any(time.values("shards") + time.values("access")):
        return
    for message in evidence.messages.values():
        if not message.qos or message.copies > 1 or message.is_will:
            continue
        begin, end = message.sent - GRACE_S, time.by(message.routed)
        if time.has_fault(begin, end) or time.next_down(begin) < end:
            continue
        for group in sorted({one.group for one in evidence.met(message) if one.group}):
            members = _steady_members(evidence, group, message, end)
            arrivals = [one for one in message.arrivals if one.link in members]
            if len(arrivals) == 1 and not arrivals[0].packet.dup and arrivals[0].at < end:
                yield from _wrong_member(evidence, members, arrivals[0], end)


def _steady_members(evidence, group, message, end):
    """Return the links of a group's members, or none if their send quota is not plain to see."""
    links = []
    for client in sorted(evidence.members(group)):
        subscriptions, own = evidence.subscriptions_of(client), evidence.links[client]
        link, first = own[0], subscriptions[0]
        is_plain = len(subscriptions) == 1 and first.qos and first.link is link
        is_steady = first.granted < message.sent and end < min(link.alive, first.changed)
        is_alone = all(other.opened > end for other in own[1:])
        if not (is_plain and is_steady and is_alone and link.packet_max == inf):
            return []
        links.append(link)
    return links


def _wrong_member(evidence, members, arrival, end):
    message, chosen = arrival.message, arrival.link
    by_topic = "topic" in evidence.time.values("shared_order", message.sent, end)
    for other in (link for link in members if link is not chosen):
        free = other.window - _most_in_flight(evidence, other, message, end)
        if free <= 0:
            continue
        if by_topic and _has_topic(members, other, arrival, end):
            reason = "has an earlier message of its topic, and send quota"
        elif not by_topic and free > chosen.window - _least_in_flight(arrival):
            reason = "has more send quota"
        else:
            evidence.reached[f"member chosen by {'topic' if by_topic else 'send quota'}"] += 1
            continue
        if _was_congested(evidence, other, arrival) and evidence.grants(manual.MEMBER_CONGESTED):
            continue
        text = f"{chosen} got {message}, and {other} {reason}"
        yield Finding("wrong-member", text, arrival.at, chosen.client, message)


def _was_congested(evidence, link, arrival):
    """Whether a member's send buffer was full while a message went to another member."""
    return any(
        one.link == link.number and one.since < arrival.at and arrival.message.sent < one.at
        for one in evidence.of(Drained)
    )


def _most_in_flight(evidence, link, message, end):
    """Return an upper bound of a member's in-flight messages when a message was assigned."""
    return sum(
        one.at < end
        and evidence.time.by(one.completed) > message.sent
        and not _is_later(one.message, message)
        for one in link.arrivals
    )


def _least_in_flight(arrival):
    """Return a lower bound of the chosen member's in-flight messages before an arrival."""
    arrivals = arrival.link.arrivals
    return sum(
        bool(one.packet.qos) and one.answered > arrival.at
        for one in arrivals[: arrivals.index(arrival)]
    )


def _is_later(other, message):
    return other is not None and other.link is message.link and other.sent > message.sent


def _has_topic(members, link, arrival, end):
    """Whether a member has not answered the last message of the topic before this one.

    end: the choice was made by then. What the member takes over later does not count.
    """
    message = arrival.message
    same = [
        one
        for member in members
        for one in member.arrivals
        if one is not arrival and one.packet.topic == arrival.packet.topic
        if not _is_later(one.message, message)
    ]
    if not same or not all(one.message and one.message.link is message.link for one in same):
        return False
    if any(one.link is arrival.link and one.answered > message.sent for one in same):
        return False  # the chosen member may have the topic in flight, too
    last = max(same, key=lambda one: one.message.sent)
    is_pending = bool(last.packet.qos) and last.at < end and last.answered > arrival.at
    return last.link is link and is_pending
