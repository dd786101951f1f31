"""Checks that wills are published exactly when due (P9), and checks retained messages (P10)."""

from math import inf

from tests.simulation.facts import TokenExpired
from tests.simulation.oracle import manual
from tests.simulation.oracle.backlogs import LIMITS
from tests.simulation.oracle.events import watcher
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.limits import retained_may_be_full
from tests.simulation.oracle.timeline import GRACE_S


def findings(evidence, outcomes):
    witness = watcher(evidence, outcomes, "state/#")
    for links in evidence.links.values():
        for link in links:
            if link.will is None:
                continue
            yield from _not_published(evidence, link)
            if witness is not None and witness.granted < link.opened and link.is_accepted:
                yield from _published(evidence, outcomes, link, witness)
    for subscription in evidence.subscriptions:
        if not subscription.group and not evidence.time.restores:
            yield from _retained(evidence, subscription)
    for message in evidence.messages.values():
        for arrival in message.arrivals:
            if arrival.packet.retain and not message.retain:
                text = f"{arrival.link} got {message} with RETAIN"
                yield Finding("false-retain", text, arrival.at, arrival.link.client, message)


def _has_lost_its_session(link):
    """Whether an MQTT 3 client got Session Present 0, which is its only sign of a reset."""
    return link.version < 5 and link.is_accepted and not (link.is_present or link.clean_start)


def _not_published(evidence, link):
    will, time = link.will, evidence.time
    if not will.arrivals or time.restores:
        return
    at = will.arrivals[0].at
    delay_s = min(link.will_delay_s, link.last_expiry_s)
    later = [one for one in evidence.links[link.client] if one.opened > link.opened]
    problem = ""
    is_ended_first = (
        any(one.since < time.by(link.left) for one in evidence.answers)
        or any(one.resume or _has_lost_its_session(one) for one in later)
        or any(one.link == link.number and one.at < at for one in evidence.of(TokenExpired))
    )
    if link.is_accepted and at < link.alive - 0.05:
        problem = "while it was connected"
    elif (
        link.has_said_goodbye
        and link.how == "closed"
        and link.watched == link.left
        and not is_ended_first
        and not time.has_trouble(link.opened, time.by(link.left))
    ):
        problem = "after its DISCONNECT"
    elif link.is_accepted and later and not is_ended_first and _is_in_time(time, link, later[0]):
        is_early = _may_make_way(evidence, link, at) and evidence.grants(manual.WILL_EARLY)
        problem = "" if is_early else f"although {later[0]} has returned in time"
    elif (
        link.is_accepted
        and at < link.alive + delay_s - 0.05
        and all(one.opened > at for one in later)
    ):
        is_deleted = any(answer.name == "forget" for answer in evidence.answers)
        has_limit = any(time.lowest(name) < inf for name in LIMITS)
        problem = "" if is_deleted or has_limit else "before its delay"
    if problem:
        yield Finding(
            "false-will", f"the will of {link} is published {problem}", at, link.client, will
        )


def _may_make_way(evidence, link, at):
    """Whether another client may have started a session with a will for the same topic."""
    return not link.will.retain and any(
        one.will and one.will.topic == link.will.topic and not one.is_present
        for client, links in evidence.links.items()
        for one in links
        if client != link.client and link.opened < one.opened < at
    )


def _is_in_time(time, link, following):
    """Whether the next connection has certainly come while the will of a link had to wait."""
    down = time.next_down(link.opened)
    if following.clean_start or time.has_fault(link.opened, time.by(following.opened)):
        return False
    if down > following.accepted:
        delay_s = min(link.will_delay_s, link.last_expiry_s)
        return following.is_present and following.accepted < link.alive + delay_s - 0.05
    up = time.next_up(down)
    due = min(up + time.lowest("will_recovery_delay", default=150) - 0.2, time.next_down(up))
    return link.alive == down and up < following.opened and following.accepted < due


def _published(evidence, outcomes, link, witness):
    """Check that a due will is published in time, unless the manual allows it to be dropped."""
    time, will = evidence.time, link.will
    served = evidence.served(witness.client, will.routed)
    if link.has_said_goodbye or served == inf:
        return
    later = [one for one in evidence.links[link.client] if link.opened < one.opened < will.routed]
    due = time.by(link.gone + link.will_delay_s)
    is_recovered = time.next_down(link.opened) < due or time.has_fault(link.alive, due)
    if will.arrivals:
        evidence.reached["recovered will" if is_recovered else "will"] += 1
        if will.arrivals[0].at > served and not time.restores:
            yield Finding("late-will", f"the will of {link} comes late", served, link.client, will)
        return
    is_orphan = time.next_down(link.opened) < link.gone or time.has_fault(link.alive, due)
    sentence = None
    if is_recovered and later:
        sentence = manual.WILL_DELETED
    elif is_orphan and False in time.values("publish_wills_after_crash"):
        sentence = manual.WILL_DISCARDED
    elif is_recovered and will.retain and _may_be_superseded(evidence, will):
        sentence = manual.WILL_SUPERSEDED
    elif link.will_delay_s and later and not (later[0].clean_start and later[0].is_accepted):
        unanswered = [one for one in later if not one.is_accepted]
        is_replaced = any(
            one.will is None or one.will.arrivals or one.has_said_goodbye for one in unanswered
        )
        is_calm = not time.has_trouble(link.alive, later[-1].will.routed if later[-1].will else inf)
        # one that has vanished may outlast the later ones
        last = 0 if is_replaced else max((one.will.routed for one in unanswered), default=0)
        is_back = any(
            link.opened < one.opened < max(last, due) and one.is_accepted
            for one in evidence.links[link.client]
        )
        is_open = any(
            one.gone == inf or evidence.served(witness.client, one.will.routed) == inf
            for one in unanswered
            if one.will
        )
        if is_back or is_replaced or is_open or not is_calm:
            sentence = manual.WILL_DROPPED
    if sentence is None and manual.QUEUE_FULL in outcomes.ends(will, witness, served):
        sentence = manual.QUEUE_FULL
    has_limit = will.retain and retained_may_be_full(evidence, will.routed)
    if not evidence.grants(sentence) and not has_limit:
        yield Finding(
            "no-will", f"the will of {link} is never published", will.routed, link.client, will
        )


def _may_be_superseded(evidence, will):
    return any(
        one.retain and one.topic == will.topic and one is not will and one.routed > will.link.opened
        for one in evidence.messages.values()
    )


def _retained(evidence, subscription):
    """A new subscription gets the retained message of each topic, and no older one."""
    time, link, client = evidence.time, subscription.link, subscription.client
    until = evidence.served(client, subscription.granted)
    if until == inf or until > min(link.left, subscription.changed):
        return
    if evidence.subscriptions_of(client) != [subscription] or subscription.retain_handling == 2:
        return
    if retained_may_be_full(evidence, until):
        return
    if time.lowest("max_queued_messages") < inf or link.packet_max < inf:
        return
    retained = [one for one in evidence.messages.values() if one.retain and subscription.takes(one)]
    for topic in sorted({one.topic for one in retained}):
        of_topic = [
            one for one in retained if one.topic == topic and one.sent < subscription.granted
        ]
        stored = [one for one in of_topic if one.accepted < subscription.asked]
        newest = max((one.sent for one in stored), default=0)
        possible = [one for one in of_topic if one.routed > newest and not one.is_refused]
        got = [
            a.message
            for a in link.arrivals
            if a.packet.retain and a.message and a.message.topic == topic
        ]
        may_be_empty = (
            not stored
            or any(time.denials(client, topic, link.opened, until))
            or any(
                not one.has_id
                or one.sent + evidence.lifetime_s(one)[0] < until + GRACE_S
                or (one.publisher == client and subscription.no_local)
                or one.sent > subscription.asked - GRACE_S
                for one in possible
            )
        )
        evidence.reached["retained"] += bool(got)
        if any(one not in possible for one in got) or len(got) > 1:
            text = f"{link} got {', '.join(map(str, got))} as the retained message"
            yield Finding("wrong-retained", text, until, client, got[0])
        elif not got and not may_be_empty:
            yield Finding(
                "lost-retained",
                f"{link} got no retained message of {topic}",
                until,
                client,
                stored[-1],
            )
