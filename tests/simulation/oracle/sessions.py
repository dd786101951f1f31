"""Checks Session Present: a session resumes if, and only if, nothing has ended it."""

from itertools import pairwise
from math import inf

from broker_ext.wire import Puback, Pubrec, Suback
from tests.simulation.facts import Copied, Got
from tests.simulation.oracle import manual
from tests.simulation.oracle.backlogs import LIMITS
from tests.simulation.oracle.evidence import FAILED, Finding

REPORTS_MAX = 3


def findings(evidence, outcomes):
    for client, links in evidence.links.items():
        accepted = [link for link in links if link.is_accepted]
        for index, link in enumerate(accepted):
            if link.is_present:
                problem = _why_not_present(evidence, accepted[:index], link)
                rule = "false-session-present"
            else:
                rule, problem = _why_present(evidence, outcomes, accepted[:index], link)
            if problem:
                yield Finding(rule, f"{link} {problem}", link.accepted, client)
        yield from _one_owner(accepted)
    yield from _resets_in_events(evidence, outcomes)


def _why_not_present(evidence, earlier, link):
    time, links = evidence.time, evidence.links[link.client]
    if link.clean_start or link is links[0]:
        return "resumes after a clean start" if link.clean_start else "resumes, and is new"
    last = links[links.index(link) - 1]
    if not earlier or last is not earlier[-1] or time.restores_in(last.opened, link.accepted):
        return ""
    if not last.expiry_s:
        return "resumes a clean session"
    expired = last.gone + last.expiry_s
    is_calm = not time.has_trouble(last.alive, link.opened)
    if (time.is_slow and expired < link.opened) or (is_calm and time.by(expired) < link.opened):
        return "resumes a session that has expired"
    for answer in evidence.answers:
        is_forgotten = (
            answer.name == "forget" and answer.status == 200 and answer.result["forgotten"]
        )
        is_between = last.accepted < answer.since and answer.at < link.opened
        if is_forgotten and is_between and answer.arguments["client_id"] == link.client:
            return "resumes a session that an operator has deleted"
    return ""


def _why_present(evidence, outcomes, earlier, link):
    """Return the broken rule and an explanation if a session was reset without a cause."""
    if link.clean_start or not earlier:
        return "", ""
    last, reason = earlier[-1], link.resume.partition(" ")[2]
    causes = {cause.reason for cause in outcomes.causes(link.client, last.opened, link.accepted)}
    if last.clean_start and last.last_expiry_s:
        causes = {
            cause.reason
            for cause in outcomes.causes(link.client, last.accepted + 1e-8, link.accepted)
        }
    if reason in LIMITS and reason not in causes and "restored" not in causes:
        ever = {cause.reason for cause in outcomes.causes(link.client, 0, link.accepted)}
        if reason not in ever and "restored" not in ever:
            return "needless-reset", f"is reset ({link.resume}), and that limit would have held"
    if causes:
        evidence.reached[f"reset: {reason}"] += bool(reason)
        return "", ""
    told = _unconfirmed(evidence, earlier)
    if told is None or _is_new_and_stored(outcomes, told, link):
        return "needless-reset", f"is reset ({link.resume or 'no reason'}) without a cause"
    told = _since_last_reset(outcomes, told)
    if _counted_reports(evidence, told, link.opened) >= REPORTS_MAX:
        return "reset-for-ever", f"is told of one reset for the {len(told) + 1}th time"
    evidence.grants(manual.RESET_REPEATED)
    return "", ""


def _unconfirmed(evidence, earlier):
    """Return the latest links whose Session Present 0 may be unconfirmed, or None."""
    told = []
    for link in reversed(earlier):
        if link.is_present or has_read_connack(evidence, link):
            break
        told.append(link)
        if link.resume != earlier[-1].resume:
            told.pop()
            break
    return told or None


def may_repeat_reset(evidence, link):
    """Whether the last CONNACK before a link had its reason, and may not have been read."""
    earlier = [
        one for one in evidence.links[link.client] if one.is_accepted and one.opened < link.opened
    ]
    may_repeat = _unconfirmed(evidence, earlier) and earlier[-1].resume == link.resume
    return evidence.grants(manual.RESET_REPEATED if may_repeat else None)


def _is_new_and_stored(outcomes, told, link):
    """Whether there is no reset to repeat, and the broker has confirmed a change of the session."""
    if {cause.reason for cause in outcomes.causes(link.client, 0, link.accepted)} - {"ended"}:
        return False
    if any(one.at < link.accepted for one in outcomes.evidence.of(Copied)):  # it may lack sessions
        return False
    answers = (fact.packet for one in told for fact in one.packets if type(fact) is Got)
    return any(
        (type(one) is Suback and min(one.reasons) < FAILED)
        or (type(one) is Pubrec and one.reason < FAILED)
        for one in answers
    )


def has_read_connack(evidence, link):
    answered = min((one.answered for one in link.arrivals), default=inf)
    by = evidence.time.by(answered)
    return by < link.watched and not evidence.time.has_trouble(answered, by)


def _since_last_reset(outcomes, told):
    """Leave out the links, newest first, that reported an earlier reset with the same reason."""
    for count, (newer, older) in enumerate(pairwise(told), 1):
        if list(outcomes.causes(newer.client, older.accepted + 1e-8, newer.accepted)):
            return told[:count]
    return told


def _counted_reports(evidence, told, until):
    client, since = told[0].client, told[-1].opened
    meanwhile = (one for one in evidence.links[client] if since <= one.opened < until)
    if evidence.time.has_trouble(since, told[0].gone) or any(
        one.last_expiry_s < 60 or (one.clean_start and not one.is_accepted) for one in meanwhile
    ):
        return 0
    if any(answer.name == "forget" and answer.at > since for answer in evidence.answers):
        return 0
    return sum(
        link.how == "closed" and not link.clean_start
        and any(type(f) is Got and type(f.packet) in (Puback, Suback) for f in link.packets)
        for link in told
    )  # fmt: skip


def _one_owner(accepted):
    """P7: a connection receives no messages after a takeover."""
    for older, newer in pairwise(accepted):
        if older.arrivals and older.arrivals[-1].at > newer.accepted + 1:
            text = f"{older} gets messages after {newer} has taken over"
            yield Finding("two-owners", text, older.arrivals[-1].at, older.client)


def _resets_in_events(evidence, outcomes):
    """Check that each ``reset`` event for a limit was necessary, even if no CONNACK reported it."""
    for event in evidence.events:
        client, reason = event.fields.get("client_id"), event.fields.get("reason")
        if event.fields["event"] == "reset" and reason in LIMITS:
            ever = {cause.reason for cause in outcomes.causes(client, 0, event.at)}
            if reason not in ever and "restored" not in ever:
                text = f"{client} is reset ({reason}), and that limit would have held"
                yield Finding("needless-reset", text, event.at, client)
