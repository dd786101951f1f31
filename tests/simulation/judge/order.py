"""P6: messages with QoS 1 or 2 first arrive in the order in which the broker took them."""

from __future__ import annotations

from collections import defaultdict
from math import inf

from tests.simulation.judge import manual
from tests.simulation.judge.evidence import Finding

COMPARED = 9
"""A message is compared with so many that came before it."""


def findings(evidence, fates):
    firsts = {client: list(_first_arrivals(evidence, fates, client)) for client in evidence.links}
    for arrivals in firsts.values():
        yield from _as_published(arrivals)
    if any(evidence.time.values("shards")):
        yield from _same_for_all(firsts)


def _first_arrivals(evidence, fates, client):
    """Yield those that have a certain place in the order."""
    seen = set()
    for arrival in (one for link in evidence.links[client] for one in link.arrivals):
        message = arrival.message
        if message is None or message in seen or arrival.packet.retain:
            continue
        seen.add(message)
        is_ordered = arrival.packet.qos and not evidence.shared(client, message)
        if is_ordered and not _may_be_late(evidence, fates, arrival):
            yield arrival


def _may_be_late(evidence, fates, arrival):
    message, client = arrival.message, arrival.link.client
    if evidence.may_be_unsent(arrival):
        return True
    if message.copies == 1 and not evidence.time.restores_in(message.sent, arrival.at):
        return False
    # the client may have missed it once, and now get another copy or that of a backup
    return evidence.may_be_undone(message) or all(
        fates.ends(message, one, arrival.at) - {manual.UNCHECKED}
        or fates.told(client, one.asked, arrival.at)
        for one in fates.owed(message)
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
