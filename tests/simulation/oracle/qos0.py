"""Checks that QoS 0 messages for offline or slow clients are delivered.

"At most once" allows the loss of a message that was being sent, but not of one that was only
queued.
"""

from math import inf

from tests.simulation.facts import Sent
from tests.simulation.oracle import manual
from tests.simulation.oracle.backlogs import LIMITS
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import GRACE_S

ANSWERS = ("Puback", "Pubrec", "Pubcomp")
MAY_DROP = ("shards", "bridges", *LIMITS)
"""With any of these options, the broker may drop queued QoS 0 messages."""


def findings(evidence, outcomes):
    time = evidence.time
    if False in time.values("queue_qos0"):
        return
    if any(value for option in MAY_DROP for value in time.values(option)):
        evidence.grants(manual.QOS0_YIELDS)
        return
    for message, takers in outcomes.takers.items():
        stored = inf if message.qos or message.is_will else _stored(evidence, message)
        for one in takers if stored < inf else ():
            client = one.client
            served = evidence.served(client, stored)
            if served < inf and _is_for_a_slow_reader(evidence, outcomes, message, one, served):
                kind = "latest" if outcomes.keeps_latest(message) else "QoS 0"
                evidence.reached[f"{kind} for a client that did not read"] += 1
                if not message.arrivals_at(client):
                    text = f"{client} never got {message}, which met its busy socket"
                    yield Finding("lost", text, served, client, message)
            if served == inf or not _is_queued(evidence, outcomes, message, one, stored, served):
                continue
            evidence.reached["QoS 0 owed"] += 1
            links = [x for x in evidence.links_in(client, stored, served) if x.alive < served]
            is_unsent = all(_is_behind_window(evidence, outcomes, message, link) for link in links)
            if message.arrivals_at(client):
                continue
            if is_unsent:
                yield Finding("lost", f"{client} never got {message}", served, client, message)
            else:
                evidence.grants(manual.QOS0_ABOUT_TO_BE_SENT)


def _stored(evidence, message):
    """Return when a message with QoS 0 was certainly committed, if a session needs it."""
    time, link = evidence.time, message.link
    stored = message.sent + GRACE_S if link.alive > message.sent + GRACE_S else inf
    for later in evidence.messages.values():
        is_behind = later.link is link and later.sent > message.sent and later.copies == 1
        if is_behind and later.accepted < link.left and later.qos == 2 and link.expiry_s:
            stored = min(stored, later.accepted)
    is_sure = link.accepted < message.sent and message.has_id
    is_calm = not time.has_trouble(message.sent - GRACE_S, stored)
    if stored < inf and time.has_fault(message.sent - GRACE_S, stored):
        evidence.grants(manual.QOS0_NOT_QUEUED)
    is_denied = any(time.denials(message.publisher, message.topic, message.sent, stored))
    return stored if is_sure and is_calm and not is_denied else inf


def _is_queued(evidence, outcomes, message, subscription, stored, until):
    """Whether a message was queued for an offline session, with no valid reason to drop it."""
    client = subscription.client
    return (
        subscription.qos
        and not subscription.group
        and subscription.granted < message.sent
        and min(subscription.removed, subscription.lowered) > until
        and not evidence.links_in(client, message.sent, stored)
        and not outcomes.ends(message, subscription, until)
    )


def _is_for_a_slow_reader(evidence, outcomes, message, subscription, until):
    """Whether a message was for a client that had stopped reading, but stayed connected."""
    time, client = evidence.time, subscription.client
    links = evidence.links_in(client, message.sent, until)
    return (
        any(begin < message.sent < end for one in links for begin, end in one.spans("deaf"))
        and all(one.accepted < message.sent and one.left > until for one in links)
        and not subscription.group
        and subscription.granted < message.sent
        and subscription.removed > until
        and all(
            time.lowest(limit) == inf for limit in ("max_queued_bytes", "max_total_queued_bytes")
        )
        and not outcomes.ends(message, subscription, until)
    )


def _is_behind_window(evidence, outcomes, message, link):
    """Whether so many messages preceded a message that a connection cannot have claimed it.

    The broker claims one window ahead, or as many messages as that connection has settled.
    """
    client = link.client
    ended = sum(type(x) is Sent and type(x.packet).__name__ in ANSWERS for x in link.packets)
    waiting = 0
    for other, takers in outcomes.takers.items():
        if not (other.qos and other.sent < link.gone and any(x.client == client for x in takers)):
            continue
        arrivals = other.arrivals_at(client)
        is_plain = not (other.retain or other.copies > 1 or evidence.shared(client, other))
        is_denied = any(evidence.time.denials(client, other.topic, other.sent, link.gone))
        if is_denied or not (is_plain and any(one.packet.qos for one in arrivals)):
            ended += other.copies
        elif all(one.answered > link.gone for one in arrivals):
            is_before = other.link is message.link and other.sent < message.sent
            waiting += other.accepted < message.sent or (is_before and other.accepted < link.opened)
    is_behind = waiting >= max(link.window, ended)
    evidence.reached["QoS 0 behind a full window"] += is_behind
    return is_behind
