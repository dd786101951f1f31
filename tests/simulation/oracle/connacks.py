"""Checks that the ``resume`` property of each CONNACK is true, and is present when it is due.

These rules need the facts to name every restore and every loss of a store, and the clients that
each concerns. So a deployment opts in (``Deployment.rules``).
"""

from tests.simulation.facts import Copied
from tests.simulation.oracle import manual
from tests.simulation.oracle.backlogs import LIMITS
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.outcomes import HISTORY_LIMITS
from tests.simulation.oracle.sessions import REPORTS_MAX, has_read_connack
from tests.simulation.oracle.timeline import GRACE_S

UNCHECKED, GAP = "409 generation-changed", "410 history-pruned"
DELETIONS = ("deleted", "expired", "shard-given-up", *LIMITS)
CAUSES = {
    UNCHECKED: {"restored"},
    "409 position-ahead": {"restored"},
    GAP: HISTORY_LIMITS,
    "410 history-unavailable": HISTORY_LIMITS,
    "410 unknown": {"restored", *DELETIONS},
    **{f"410 {reason}": {reason} for reason in DELETIONS},
}
"""Each value of ``resume``, and the causes that justify it."""
NOTICE_FACTOR = 10
"""The broker remembers a deleted session for this multiple of its expiry interval."""


def findings(evidence, outcomes):
    for client, links in evidence.links.items():
        accepted = [link for link in links if link.is_accepted]
        for index, link in enumerate(accepted):
            earlier = accepted[:index]
            if link.resume:
                evidence.reached[f"CONNACK {link.is_present:d}, {link.resume}"] += 1
                if problem := _why_untrue(evidence, outcomes, earlier, link):
                    text = f"{link} is told {link.resume}, {problem}"
                    yield Finding("false-reason", text, link.accepted, client)
            if link.repeats_reset:
                evidence.reached["reset repeated with Session Present 1"] += 1
                if not (link.resume and _may_have_subscribed_again(evidence, earlier, link)):
                    text = f"{link} gets Session Present 1 at a reset, and has not subscribed again"
                    yield Finding("false-session-present", text, link.accepted, client)
            elif link.resume and _has_subscribed_again(evidence, outcomes, earlier, link):
                text = f"{link} has subscribed again, and gets another Session Present 0"
                yield Finding("needless-reset", text, link.accepted, client)
            if earlier and _continues(evidence, earlier[-1], link):
                check = _untold_doubt if link.is_present else _untold_reset
                if problem := check(evidence, outcomes, earlier[-1], link):
                    yield Finding("untold", f"{link} {problem}", link.accepted, client)


def _may_have_subscribed_again(evidence, earlier, link):
    """Whether a client has asked for a subscription since its session last resumed."""
    since = max((one.accepted for one in earlier if one.is_present), default=0)
    if evidence.time.restores_in(0, link.accepted):
        since = 0
    return any(
        one.client == link.client and since <= one.asked < link.accepted
        for one in evidence.subscriptions
    )


def _has_subscribed_again(evidence, outcomes, earlier, link):
    """Whether a link with Session Present 0 only repeats a reset, and has a subscription."""
    if link.is_present or not earlier or earlier[-1].resume != link.resume:
        return False
    last = earlier[-1]
    if last.is_present or outcomes.causes(link.client, last.accepted + 1e-8, link.accepted):
        return False
    newest = (requests[-1] for requests in evidence.requests[link.client].values())
    return any(
        one in evidence.subscriptions and one.link is last and one.granted < last.left
        for one in newest
    )


def _why_untrue(evidence, outcomes, earlier, link):
    """A reason needs a cause that is newer than the last CONNACK that the client has confirmed."""
    time = evidence.time
    if link.clean_start:
        return "after a clean start"
    if link.resume not in CAUSES:
        return "which the wire contract does not have"
    may_skip = "skip" in time.values("on_history_pruned")
    if link.is_present and link.resume != UNCHECKED and not (link.resume == GAP and may_skip):
        return "with Session Present 1"
    since = max((one.opened for one in earlier if has_read_connack(evidence, one)), default=0)
    if time.restores_in(since, link.accepted):
        since = 0  # the backup may have an older report
    causes = {cause.reason for cause in outcomes.causes(link.client, since, link.accepted)}
    causes.discard("restored")  # that cause lasts until the next CONNACK
    if _has_new_generation(evidence, since, link.accepted):
        causes.add("restored")
    if time.restores_in(0, link.accepted):  # a backup brings back backlogs, which may reach a limit
        causes |= {option for option in LIMITS if any(time.values(option))}
    if may_skip:
        causes |= outcomes.backlogs.necessary(link.client, 0, link.accepted)
    if causes.isdisjoint(CAUSES[link.resume]):
        return f"but the possible causes are {sorted(causes)}"
    return ""


def _has_new_generation(evidence, begin, end):
    return any(begin < one.at < end for one in [*evidence.time.restores, *evidence.of(Copied)])


def _links_from(evidence, last, link):
    """Return two accepted links of a client, and the unanswered links between them."""
    links = evidence.links[link.client]
    return links[links.index(last) : links.index(link) + 1]


def _continues(evidence, last, link):
    """Whether a client expects the session of its last CONNACK, and has to be told otherwise."""
    links = _links_from(evidence, last, link)
    if any(one.clean_start for one in links[1:]) or not all(one.last_expiry_s for one in links):
        return False
    active = {one.link for one in evidence.messages.values() if not one.is_will}
    active |= {one.link for one in evidence.subscriptions}
    is_given_up = len(links[1:-1]) >= REPORTS_MAX and not active.isdisjoint(links[1:-1])
    return not evidence.grants(manual.REPORTS_END if is_given_up else None)


def _untold_doubt(evidence, outcomes, last, link):
    """A session that resumes has to say so if it is unchecked or has a gap."""
    time = evidence.time
    if _has_new_generation(evidence, last.accepted, link.opened):
        if set(time.values("on_generation_change")) == {"reset"}:
            return "resumes in another generation, in spite of on_generation_change"
        if link.version == 5 and link.resume != UNCHECKED:
            return "resumes in another generation without a 409"
    elif message := _pruned_while_offline(evidence, outcomes, last, link):
        evidence.reached["resumed with a certain gap"] += 1
        if "skip" not in time.values("on_history_pruned"):
            return f"resumes, although max_age has deleted {message}"
        if link.version == 5 and not link.resume:
            return f"resumes without a 410, although max_age has deleted {message}"
    return ""


def _pruned_while_offline(evidence, outcomes, last, link):
    """Return a queued message that ``max_age`` has certainly deleted between two links."""
    time, client = evidence.time, link.client
    for message in evidence.messages.values():
        deleted = time.by(message.accepted + time.lowest("max_age"), 2 * GRACE_S)
        if not (last.gone < message.sent and deleted < link.opened):
            continue
        if message.arrivals_at(client) or evidence.links_in(client, message.sent, deleted):
            continue
        for one in outcomes.owed(message):
            if one.client == client and not one.group and outcomes.is_certain(one, message):
                ends = outcomes.ends(message, one, link.accepted)
                if ends - {manual.SESSION_RESET} == {manual.RETENTION}:
                    return message
    return None


def _untold_reset(evidence, _outcomes, last, link):
    """A client of MQTT 5 learns why a session that was certainly stored is gone."""
    if link.version < 5 or link.resume:
        return ""
    has_subscribed = any(
        one.link is last and one.granted < last.left for one in evidence.subscriptions
    )
    if not (last.is_present or has_subscribed):
        return ""  # the broker need not store an empty session
    expiry_s = min(one.last_expiry_s for one in _links_from(evidence, last, link)[:-1])
    excuse = None
    if _has_new_generation(evidence, 0, link.accepted):
        excuse = manual.SESSION_MISSING
    elif last.opened + NOTICE_FACTOR * expiry_s < link.accepted:
        excuse = manual.NOTICE_EXPIRES
    return "" if evidence.grants(excuse) else "has lost its session, and is told no reason"
