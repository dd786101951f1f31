"""Checks expired tokens, deleted users, the ACL of shared subscriptions, and rate limits."""

from itertools import takewhile
from math import inf

from broker_ext.wire import Reason
from tests.simulation.facts import Admitted, ClockSet, Got, Stopping, TokenExpired, Trouble
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import BURST_S


def findings(evidence, _outcomes):
    for expired in evidence.of(TokenExpired):
        link = evidence.link(expired.link)
        evidence.reached["token expired"] += link.accepted < expired.at < link.left
        due = evidence.time.by(expired.at)
        is_valid_again = any(
            one.by_s < 0 and expired.at < one.at < due for one in evidence.of(ClockSet)
        )
        if not is_valid_again:
            yield from _ends(evidence, link, expired.at, "its token has expired")
    for answer in evidence.answers:
        if answer.name == "user_delete" and answer.status == 200:
            yield from _locked_out(evidence, answer)
    for links in evidence.links.values():
        for link in links:
            yield from _within_rate(evidence, link)
    yield from _members(evidence)


def _members(evidence):
    """A client may join a group if, and only if, the ACL does not exclude the client."""
    exclusions = evidence.time.exclusions
    for one in evidence.subscriptions:
        is_member = one.group and one.granted < inf
        if is_member and all(exclusions(one.client, one.group, one.asked, one.granted)):
            text = f"{one.link} is granted {one.name}, which the ACL denies"
            yield Finding("let-in", text, one.granted, one.client)
    for one in evidence.refused:
        at, reason = one.answer
        if one.group and reason == Reason.NOT_AUTHORIZED:
            evidence.reached["member refused"] += 1
            if not any(exclusions(one.client, one.group, one.asked, at)):
                text = f"{one.link} is refused {one.name}, which the ACL allows"
                yield Finding("needless-refusal", text, at, one.client)


def _ends(evidence, link, at, why):
    due = evidence.time.by(max(at, link.opened))
    reads = not any(begin < due for begin, _ in link.spans("deaf"))
    if link.is_accepted and reads and due < min(link.left, evidence.time.last):
        yield Finding("still-connected", f"{link} goes on, although {why}", due, link.client)


def _locked_out(evidence, answer):
    user = answer.arguments["user"]
    until = next((one.at for one in evidence.of(Admitted) if one.at > answer.since), inf)
    if until < answer.at:
        return
    for link in evidence.links[user]:
        if link.has_token or link.left < answer.at:
            continue
        if link.accepted < answer.since:
            evidence.reached["user deleted"] += 1
        if link.accepted < until:
            yield from _ends(evidence, link, answer.at, "its user is deleted")
        if answer.at < link.opened and link.accepted < until:
            yield Finding("let-in", f"{link} is accepted for a deleted user", link.accepted, user)


def _within_rate(evidence, link):
    """Check that acknowledgements stay within the rate limit, even across reconnects."""
    time = evidence.time
    rate = time.rate()
    if rate == inf:
        return
    links = [one for one in evidence.links[link.client] if one.opened >= link.opened]
    links = takewhile(lambda one: not one.has_token, links)
    answers = (fact for one in links for fact in one.packets if type(fact) is Got)
    answered = [fact.at for fact in answers if type(fact.packet).__name__ in ("Puback", "Pubrec")]
    of_shards = "is stopped", "is killed"
    stops = [one.at for one in evidence.of(Trouble) if one.what.endswith(of_shards)]
    stops += (one.at for one in evidence.of(Stopping) if link.client in one.clients)
    ends = [time.next_down(link.opened), *(at for at in stops if at > link.opened)]
    lifted = min([*ends, *(one.since for one in evidence.answers)])
    for earlier, at in enumerate(answered):
        evidence.reached["throttled"] += earlier > rate * BURST_S
        if at < lifted and earlier > rate * (at - link.opened + BURST_S) + 1:
            text = f"from {link} on, {earlier + 1} messages are accepted at a limit of {rate}/s"
            yield Finding("beyond-rate", text, at, link.client)
            return
