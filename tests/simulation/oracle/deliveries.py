"""Checks that no message is lost, duplicated, or delivered when it should not be.

A delivery needs a subscription, the right QoS and free send quota, and must not be expired,
superseded or denied. ``evidence.py`` defines the terms and times that the checks use.
"""

from bisect import bisect_right
from collections import defaultdict
from itertools import pairwise
from math import inf

from tests.simulation.facts import Got
from tests.simulation.oracle import manual
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import GRACE_S

OF_SESSIONS = {manual.SESSION_RESET, manual.SESSION_EXPIRED, manual.SESSION_ENDED}
TRANSIT_S = 0.3
"""Without a fault, a client reads a packet within this time."""


def findings(evidence, outcomes):
    for arrival in evidence.strangers:
        yield Finding("never-published", f"{arrival.link} got {arrival.packet}", arrival.at)
    progress = {client: _Progress(evidence, client) for client in evidence.links}
    for message in evidence.messages.values():
        yield from _conserved(evidence, outcomes, message, progress)
        yield from _not_too_often(evidence, outcomes, message)
        yield from _retained_once(evidence, message)
        yield from _to_one_member(evidence, outcomes, message)
        for arrival in message.arrivals:
            for rule, problem in _wrong(evidence, outcomes, arrival):
                text = f"{arrival.link} got {message}, {problem}"
                yield Finding(rule, text, arrival.at, arrival.link.client, message)
    for links in evidence.links.values():
        for link in links:
            yield from _within_window(link)
            yield from _only_latest(evidence, outcomes, link)
            yield from _expired_in_flight(evidence, link)


# ------------------------------------------------------------------------------------ conservation


class _Progress:
    """A client's progress through the messages, in the order in which the broker accepted them."""

    def __init__(self, evidence, client):
        self._sent, self._arrived = [0.0], [0.0]
        for one in (one for link in evidence.links[client] for one in link.arrivals):
            message = one.message
            if message is None or not one.packet.qos or one.packet.retain or message.is_will:
                continue
            if message.sent > self._sent[-1] and not evidence.shared(client, message):
                self._sent.append(message.sent)
                self._arrived.append(one.at)

    def passed(self, message):
        """Return when the client first got a message published after this message was accepted."""
        index = bisect_right(self._sent, message.accepted)
        return self._arrived[index] if index < len(self._sent) else inf


def _conserved(evidence, outcomes, message, progress):
    """P1, P2, P11, P15: each subscriber gets an acknowledged message, unless excused."""
    owed = defaultdict(list)
    for one in outcomes.owed(message):
        owed[one.group or one.client].append(one)
    for consumer, subscriptions in owed.items():
        clients = outcomes.members(consumer) or {consumer}
        until = evidence.time.ended
        if consumer in clients:
            passed = progress[consumer].passed(message)
            until = min(until, passed, evidence.served(consumer, message.accepted))
        evidence.reached["owed"] += until < inf
        if until == inf or any(a.link.client in clients and a.at < until for a in message.arrivals):
            continue
        if consumer not in clients:
            ends = _ends_in_group(outcomes, message, consumer, subscriptions, until)
        else:
            ends = [_ends(outcomes, message, one, until) for one in subscriptions]
            ends = set().union(*ends) if all(ends) else set()
        if len(ends) == 1:
            evidence.grants(*ends)
        if not ends:
            yield Finding("lost", f"{consumer} never got {message}", until, consumer, message)


def _ends(outcomes, message, subscription, until):
    ends = outcomes.ends(message, subscription, until)
    if ends and not outcomes.told(subscription.client, subscription.asked, until):
        ends = _without_harmless_restore(outcomes, message, subscription, ends) - OF_SESSIONS
        if set(outcomes.time.values("on_history_pruned")) != {"skip"} and not subscription.group:
            ends.discard(manual.RETENTION)
    return ends


def _without_harmless_restore(outcomes, message, subscription, ends):
    """A backup that has the subscription, and the message if it is older, explains no loss."""
    is_newer = any(
        subscription.granted > one.made and subscription.asked < one.at
        for one in outcomes.time.restores
    )
    is_unchecked = ends & {manual.SESSION_RESET, manual.RETENTION}
    if is_newer or is_unchecked or outcomes.evidence.may_be_undone(message):
        return ends
    return ends - {manual.UNCHECKED}


def _ends_in_group(outcomes, message, group, subscriptions, until):
    """Return the valid reasons for a group not to deliver a message.

    The end of a membership counts only if all members have left. Other reasons, such as a
    rejection, count if they apply to any member.
    """
    ends = [_ends(outcomes, message, one, until) for one in subscriptions]
    found = set().union(*ends) if all(ends) else set()
    for one in (
        s for name in outcomes.members(group) for s in outcomes.evidence.shared(name, message)
    ):
        if one.group == group and one.until > message.sent:
            of_member = outcomes.ends(message, one, until)
            if not outcomes.told(one.client, one.asked, until):
                of_member = _without_harmless_restore(outcomes, message, one, of_member)
            links = outcomes.evidence.links_in(one.client, message.sent, until)
            # it may be in flight to a member that never reads it, or be sent with QoS 0
            if any(link.left < until for link in links):
                if not one.qos:
                    found.add(manual.SESSION_ENDED)
                if message.qos == 2:
                    found |= of_member & OF_SESSIONS
            found |= of_member - OF_SESSIONS - {manual.UNSUBSCRIBED, manual.LAST_MEMBER}
    return found


def _not_too_often(evidence, outcomes, message):
    """P5, P10, P18: a message is delivered once per client and group, apart from resends."""
    groups = {one.group for one in outcomes.takers[message] if one.group}
    total = 0
    for client in {one.link.client for one in message.arrivals}:
        takers = {one.group for one in outcomes.takers[message] if one.client == client}
        arrivals = [one for one in message.arrivals_at(client) if not one.packet.retain]
        count = count_deliveries(evidence, arrivals)
        joined = (
            one for one in evidence.shared(client, message) if one.asked < message.arrivals[-1].at
        )
        takers |= groups & {one.group for one in joined}  # a new member shares the backlog
        # a group gives what one connection has not acknowledged to the next
        handed_back = sum(a.packet.qos == 1 or a.link.left < inf for a in arrivals)
        if not evidence.shared(client, message):
            handed_back = 0
        total += max(count - handed_back - message.copies * ("" in takers), 0)
        if count <= len(takers) + handed_back or not takers:
            continue
        if count <= len(takers) * message.copies + handed_back:
            evidence.grants(manual.RESENT)
        elif evidence.time.restores_in(message.sent, arrivals[-1].at):
            evidence.grants(manual.AGAIN_AFTER_RESTORE)
        else:
            text = f"{client} got {message} {count} times"
            yield Finding("twice", text, arrivals[-1].at, client, message)
    is_too_often = groups and total > len(groups) * message.copies
    if is_too_often and not _may_be_repeated(evidence, message):
        text = f"the members of a group got {message} {total} times"
        yield Finding("twice", text, message.arrivals[-1].at, "", message)


def _may_be_repeated(evidence, message):
    """Whether a backup was restored between a message and its last arrival."""
    is_restored = evidence.time.restores_in(message.sent, message.arrivals[-1].at)
    return evidence.grants(manual.AGAIN_AFTER_RESTORE if is_restored else None)


def _retained_once(evidence, message):
    """P10: a retained message comes once for each SUBSCRIBE."""
    if not (message.retain and message.arrivals) or _may_be_repeated(evidence, message):
        return
    for client in {one.link.client for one in message.arrivals if one.packet.retain}:
        arrivals = [one for one in message.arrivals_at(client) if one.packet.retain]
        count = count_deliveries(evidence, arrivals)
        asked = evidence.subscriptions_of(client, 0, arrivals[-1].at) if count > 1 else ()
        if count > max(sum(one.takes(message) for one in asked), 1):
            text = f"{client} got {message} {count} times as a retained message"
            yield Finding("twice", text, arrivals[-1].at, client, message)


def _to_one_member(evidence, outcomes, message):
    """P15: a group reassigns only unacknowledged messages, and never a QoS 2 message."""
    by_group = defaultdict(list)
    for arrival in message.arrivals if message.copies == 1 else ():
        client = arrival.link.client
        if evidence.shared(client, message) and not arrival.packet.retain:
            names = {one.name for one in evidence.subscriptions_of(client) if one.takes(message)}
            if len(names) == 1:
                by_group[names.pop()].append(arrival)
    for group, arrivals in by_group.items():
        for earlier, later in pairwise(arrivals):
            is_restored = evidence.time.restores_in(message.sent, later.at)
            if not is_restored and not _may_come_again(evidence, outcomes, earlier, later):
                text = f"{later.link} got {message} of {group}, which {earlier.link} has had"
                yield Finding("twice", text, later.at, later.link.client, message)


def _may_come_again(evidence, outcomes, earlier, later):
    client, message = earlier.link.client, earlier.message
    if earlier.packet.qos < 2 or later.packet.qos < 2:
        # a link that has ended for the broker may read late what was then handed on
        sent = later.at if later.link.alive > later.at else later.link.opened
        return earlier.link.alive < earlier.completed or evidence.answer_stored(earlier) > sent
    if later.link.client == client and count_deliveries(evidence, [earlier, later]) == 1:
        return True
    return any(
        outcomes.ends(arrival.message, one, later.at) - {manual.UNCHECKED, manual.EXPIRED}
        for arrival in (earlier, later)
        for one in evidence.shared(arrival.link.client, message)
    )


def count_deliveries(evidence, arrivals):
    """Count arrivals, without the retransmissions of a delivery that may not be settled (P6)."""
    count, last = 0, {}
    for one in arrivals:
        earlier = last.get(one.packet.packet_id) if one.packet.dup else None
        is_again = earlier is not None and earlier.link is not one.link
        if is_again and (earlier.released < one.at or evidence.settled(earlier) < one.link.opened):
            is_again = False
        if is_again:
            evidence.reached["retransmitted"] += 1
        count += not is_again
        last[one.packet.packet_id] = one
    return count


# -------------------------------------------------------------------------------- single arrivals


def _wrong(evidence, outcomes, arrival):
    message, link, packet, time = arrival.message, arrival.link, arrival.packet, evidence.time
    if packet.topic.decode() != message.topic or len(packet.payload) != message.size:
        yield "altered", "with another topic or payload"
    if message.is_refused:
        yield "refused", "which the broker had refused"
    if all(time.denials(link.client, message.topic, link.opened, arrival.at)):
        yield "forbidden", "which the ACL denies"
    expires_in_flight = all(time.values("expire_in_flight", link.opened, arrival.at, True))
    must_be_fresh = not packet.dup or (packet.qos == 1 and expires_in_flight)
    if packet.retain:
        if must_be_fresh and 0 < message.expiry_s < link.opened - message.routed:
            yield "expired", "which had expired"
        return
    takers = [one for one in outcomes.takers[message] if one.client == link.client]
    groups = {one.group for one in outcomes.takers[message]}
    shared = [one for one in evidence.shared(link.client, message) if one.asked < arrival.at]
    if not takers and not any(one.group in groups for one in shared):
        yield "not-subscribed", "without a subscription"
        return
    # a backup may have other subscriptions than those that the client has made since
    subscribed = min(
        one.asked for one in [*outcomes.takers[message], *evidence.subscriptions_of(link.client)]
    )
    if time.restores_in(subscribed, arrival.at):
        evidence.grants(manual.UNCHECKED)
    elif not shared:
        yield from _of_subscriptions(evidence, outcomes, arrival, takers)
    else:
        members = {name for one in shared for name in outcomes.members(one.group)}
        granted = (
            one.qos
            for name in members
            for one in evidence.subscriptions_of(name)
            if one.takes(message)
        )
        if not min(message.qos, *granted) <= packet.qos <= message.qos:
            yield "wrong-qos", f"with QoS {packet.qos}"
    late_s = GRACE_S if time.has_trouble(arrival.at - GRACE_S, arrival.at) else TRANSIT_S
    written = link.opened if link.spans("deaf") else max(link.opened, arrival.at - late_s)
    if must_be_fresh and message.routed + evidence.lifetime_s(message)[1] < written - 0.01:
        yield "expired", "which had expired"


def _of_subscriptions(evidence, outcomes, arrival, takers):
    message, qos = arrival.message, arrival.packet.qos
    links = evidence.links_in(arrival.link.client, message.routed, arrival.at)
    starts = (one for one in links if one.clean_start)
    if any(message.routed < one.opened and one.accepted < arrival.at for one in starts):
        yield "of-an-old-session", "after a clean start"
    later = [
        one
        for one in evidence.subscriptions_of(arrival.link.client, message.sent, arrival.at)
        if message.sent < one.asked and one.takes(message)
    ]
    steady = [
        one.qos for one in takers if outcomes.is_certain(one, message) and one.changed > arrival.at
    ]
    highest = min(message.qos, max(one.qos for one in takers + later))
    lowest = 0 if later else min(message.qos, max(steady, default=0))
    if not lowest <= qos <= highest:
        yield "wrong-qos", f"with QoS {qos}"


# ------------------------------------------------------------------------------------------ links


def _within_window(link):
    """Check Receive Maximum [MQTT5-3.3.4-9], and that in-flight packet ids are unique."""
    in_flight = set()
    for fact in link.packets:
        packet, kind = fact.packet, type(fact.packet).__name__
        if type(fact) is not Got:
            is_rejection = kind == "Pubrec" and packet.reason >= 0x80
            if kind in ("Puback", "Pubcomp") or is_rejection:
                in_flight.discard(packet.packet_id)
        elif kind == "Publish" and packet.qos:
            if packet.packet_id in in_flight or len(in_flight) >= link.window:
                text = f"{link} got packet id {packet.packet_id} with {sorted(in_flight)} in flight"
                yield Finding("beyond-window", text, fact.at, link.client)
                return
            in_flight.add(packet.packet_id)


def _only_latest(evidence, outcomes, link):
    """Under ``keep: latest`` a client that was offline gets one message of each topic."""
    topics = {}
    for arrival in link.arrivals:
        message = arrival.message
        if message is None or arrival.packet.dup or arrival.packet.retain or message.copies > 1:
            continue
        rules = evidence.time.rules(message.topic, message.sent, arrival.at)
        if message.routed > link.opened or not all("keep" in rule for rule in rules):
            continue
        if any(one.group for one in outcomes.takers[message]):
            continue
        evidence.reached["latest only"] += 1
        earlier, topics[message.topic] = topics.get(message.topic), message
        if earlier is None:
            continue
        if not evidence.grants(manual.QOS0_SUPERSEDES if earlier.qos and not message.qos else None):
            text = f"{link} got {earlier} from its backlog, although {message} had superseded it"
            yield Finding("superseded", text, arrival.at, link.client, message)
            return


def _expired_in_flight(evidence, link):
    """Check that no more expired messages are resent than can have been in flight."""
    unseen = [
        one.message
        for one in link.arrivals
        if one.message is not None and one.packet.dup and not one.packet.retain
        and one.message.routed + evidence.lifetime_s(one.message)[1] < link.opened
        and one.message.arrivals[0] is one
    ]  # fmt: skip
    if not unseen or any(_may_be_repeated(evidence, one) for one in unseen):
        return
    evidence.grants(manual.IN_FLIGHT_EXPIRED)
    earlier = evidence.links_in(link.client, min(one.sent for one in unseen), link.opened - 1e-8)
    window = max((one.window for one in earlier), default=0)
    is_silent = all(one.is_silent for one in earlier)
    is_shared = any(one.group for one in evidence.subscriptions if one.client == link.client)
    if len(unseen) > window and is_silent and not is_shared:
        text = f"{link} got {len(unseen)} expired messages, of which {window} can have been sent"
        yield Finding("expired", text, link.arrivals[-1].at, link.client, unseen[-1])
