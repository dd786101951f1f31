"""Checks that a typo in the ACL costs no backlog, and that a correction reveals nothing denied."""

from math import inf

from tests.simulation.oracle import manual
from tests.simulation.oracle.evidence import Finding

LIMITS = ("max_held_messages", "max_held_bytes", "max_messages", "max_bytes", "max_age")
DEFAULT_GRACE_S = 3600


def findings(evidence, outcomes):
    if evidence.time.restores or evidence.time.is_slow:
        return
    for message in evidence.messages.values():
        if message.link is None or message.is_will or message.copies != 1:
            continue
        for client in sorted({one.client for one in outcomes.takers[message]}):
            denials = evidence.time.denial_periods(client, message.topic, message.sent)
            if denials and not evidence.shared(client, message):
                yield from _kept(evidence, outcomes, message, client, denials)
                yield from _not_revealed(evidence, message, client, denials)


def may_be_kept(evidence, arrival):
    """Whether an edit of the ACL may have paused a message. Its own topic still keeps its order."""
    message = arrival.message
    denials = evidence.time.denial_periods(arrival.link.client, message.topic, message.sent)
    is_kept = any(one.begin < arrival.at for one in denials)
    return evidence.grants(manual.KEPT_IS_OVERTAKEN if is_kept else None)


def _kept(evidence, outcomes, message, client, denials):
    """A message from before a short denial of its whole subscription arrives after that denial."""
    time = evidence.time
    grace_s = time.lowest("denial_grace", default=DEFAULT_GRACE_S)
    stored = time.by(message.accepted) if any(time.values("shards")) else message.accepted
    until = evidence.served(client, denials[-1].ended)
    owed = [one for one in outcomes.owed(message) if one.client == client]
    matching = (one for one in evidence.subscriptions_of(client) if one.takes(message))
    is_kept = (
        owed
        and stored < denials[0].begin
        and until < inf
        and all(time.lowest(option) == inf for option in LIMITS)
        and all(one.ended - one.begin < grace_s for one in denials)
        and all(one.name in denial.filters for one in matching for denial in denials)
        and not any(outcomes.ends(message, one, until) - {manual.FORBIDDEN} for one in owed)
    )
    if not is_kept:
        return
    arrivals = message.arrivals_at(client)
    if not arrivals:
        text = f"{client} never got {message}, although the typo in the ACL was corrected in time"
        yield Finding("lost", text, until, client, message)
    elif arrivals[0].at > denials[0].end:
        evidence.reached["kept through a typo"] += 1


def _not_revealed(evidence, message, client, denials):
    """A message that a connected client was denied does not arrive after the correction."""
    denial, time = denials[0], evidence.time
    passed = evidence.served(client, time.by(message.accepted, 0))
    if not (denial.begun < message.sent and passed < denial.end):
        return
    evidence.reached["denied until a correction"] += denial.end < inf
    for arrival in message.arrivals_at(client):
        if arrival.packet.retain:
            continue
        if time.crashes(message.sent, arrival.at):
            evidence.grants(manual.DENIAL_FORGOTTEN)
        else:
            text = f"{arrival.link} got {message}, which was published during a revocation"
            yield Finding("forbidden", text, arrival.at, client, message)
