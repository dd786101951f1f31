"""Checks that messages first arrive in the order in which the broker accepted them (P6)."""

from bisect import bisect_left
from collections import defaultdict
from math import inf

from tests.simulation.oracle import manual
from tests.simulation.oracle.acl_edits import may_be_kept
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import GRACE_S

COMPARED = 9
"""Each arrival is compared with this many earlier arrivals."""


def findings(evidence, outcomes):
    firsts = {
        client: list(_first_arrivals(evidence, outcomes, client)) for client in evidence.links
    }
    for client, every in list(firsts.items()):
        arrivals = firsts[client] = [one for one in every if not may_be_kept(evidence, one)]
        yield from _as_published(arrivals)
        for topic in sorted({one.message.topic for one in every if one not in arrivals}):
            yield from _as_published([one for one in every if one.message.topic == topic])
        for link in evidence.links[client]:
            yield from _qos0_in_its_place(evidence, link, arrivals)
            yield from _retained_in_their_place(evidence, link, arrivals)
    if any(evidence.time.values("shards")):
        yield from _same_for_all(firsts)


def _first_arrivals(evidence, outcomes, client):
    """Yield a client's first arrival of each QoS 1 or 2 message whose order is guaranteed."""
    seen = set()
    for arrival in (one for link in evidence.links[client] for one in link.arrivals):
        message = arrival.message
        if message is None or message in seen or arrival.packet.retain:
            continue
        seen.add(message)
        is_ordered = arrival.packet.qos and not evidence.shared(client, message)
        if is_ordered and not _may_be_late(evidence, outcomes, arrival):
            yield arrival


def _may_be_late(evidence, outcomes, arrival):
    message, client = arrival.message, arrival.link.client
    if evidence.may_be_unsent(arrival):
        return True
    if message.copies == 1 and not evidence.time.restores_in(message.sent, arrival.at):
        return False
    # the client may have missed it once, and now get another copy or that of a backup
    return evidence.may_be_undone(message) or all(
        outcomes.ends(message, one, arrival.at) - {manual.UNCHECKED}
        or outcomes.told(client, one.asked, arrival.at)
        for one in outcomes.owed(message)
        if one.client == client
    )


def _as_published(arrivals):
    for index, arrival in enumerate(arrivals):
        for other in arrivals[max(index - COMPARED, 0) : index]:
            if _is_before(arrival.message, other.message):
                yield _finding(arrival, other, "")
                return
    wills = {}
    for arrival in (one for one in arrivals if one.message.is_will):
        link = arrival.message.link
        other, wills[link.client] = wills.get(link.client), arrival
        if other and link.accepted < other.message.link.opened and not link.will_delay_s:
            yield _finding(arrival, other, "")


def _is_before(message, other):
    if message.accepted < other.sent:
        return True
    is_behind = other.link in (message.link, message.last_link) and other.sent > message.sent
    return is_behind and message.accepted < inf and not other.is_will


def _qos0_in_its_place(evidence, link, firsts):
    """QoS 0 overtakes only when the disk or the subscriber is stalled."""
    time = evidence.time
    if time.is_slow or link.spans("withholding", "deaf") or time.lowest("max_queued_bytes") < inf:
        return
    for early in link.arrivals:
        message = early.message
        if message is None or early.packet.qos or early.packet.retain or message.is_will:
            continue
        if time.has_trouble(message.sent - GRACE_S, early.at) or evidence.shared(
            link.client, message
        ):
            continue
        for late in firsts:
            if late.link is link and late.at > early.at and _is_before(late.message, message):
                yield _finding(late, early, "")
                return


def _retained_in_their_place(evidence, link, firsts):
    """Check that retained messages follow the backlog at SUBSCRIBE, and precede later messages."""
    if evidence.time.restores_in(evidence.links[link.client][0].opened, link.accepted):
        evidence.grants(manual.AGAIN_AFTER_RESTORE)
        return
    for arrival in link.arrivals:
        message, packet = arrival.message, arrival.packet
        if message is None or not packet.retain or packet.dup or message.is_will:
            continue
        asked = evidence.subscriptions_of(link.client, 0, arrival.at)
        causes = [one for one in asked if one.granted > message.sent and one.takes(message)]
        if not causes:
            text = f"{link} got {message} with RETAIN, and it is newer than the SUBSCRIBE"
            yield Finding("false-retain", text, arrival.at, link.client, message)
            return
        first, last = min(one.asked for one in causes), max(one.granted for one in causes)
        index = bisect_left(firsts, arrival.at, key=lambda one: one.at)
        if packet.qos and index and firsts[index - 1].message.sent > last:
            yield _finding(arrival, firsts[index - 1], ", as a retained message")
        if packet.qos and index < len(firsts) and firsts[index].message.accepted < first:
            yield _finding(firsts[index], arrival, ", which is retained")


def _same_for_all(firsts):
    """All shards read the shared log in the same order."""
    by_message = defaultdict(list)
    for arrivals in firsts.values():
        for arrival in arrivals:
            by_message[arrival.message].append(arrival)
    for client, arrivals in firsts.items():
        latest = {}
        for arrival in arrivals:
            for theirs in by_message[arrival.message]:
                other = theirs.link.client
                before, latest[other] = latest.get(other), theirs
                if before and theirs.at < before.at and client < other:
                    yield _finding(arrival, before, f", and {other} got it before")


def _finding(arrival, other, remark):
    text = f"{arrival.link} got {arrival.message} after {other.message}{remark}"
    return Finding("out-of-order", text, arrival.at, arrival.link.client, arrival.message)
