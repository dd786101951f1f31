"""Checks that messages out of delivery attempts become dead letters, within their limits."""

from math import inf

from tests.simulation.facts import CallEnded
from tests.simulation.oracle import manual
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import matches

TRIMMED_S = 3.0
"""A broker without trouble deletes the dead letters beyond a limit in this time."""
PAGE = 1000
"""The most dead letters that the operator asks for."""


def findings(evidence, _outcomes):
    for answer in evidence.answers:
        if answer.name == "outbox_dead_letters" and answer.status == 200:
            letters = answer.result["dead_letters"]
            yield from _beyond_limits(evidence, answer, letters)
            if not evidence.time.restores and len(letters) < PAGE:
                yield from _missing(evidence, answer, letters)


def _beyond_limits(evidence, answer, letters):
    time, since = evidence.time, answer.since - TRIMMED_S
    links = (link for links in evidence.links.values() for link in links)
    causes = [one for link in links for one in link.packets]
    causes += (one for one in evidence.of(CallEnded) if one.result != "handled")
    is_quiet = not any(since < one.at < answer.at for one in causes)
    if not is_quiet or time.has_trouble(since, answer.at):
        return
    size = sum(one.get("payload_bytes", 0) for one in letters)
    for option, amount in (("max_dead_letters", len(letters)), ("max_dead_bytes", size)):
        if amount > time.options(since, answer.at)[-1].get(option, inf):
            yield Finding("beyond-limit", f"dead letters stay beyond {option}", answer.at)


def _missing(evidence, answer, letters):
    time = evidence.time
    given_up = {
        one.fields["offset"]
        for one in evidence.events
        if one.fields.get("reason") == "never_acknowledged" and one.fields.get("offset")
        if one.at < answer.since and not one.fields["client_id"].startswith("$share/")
        if not evidence.grants(_may_be_from_memory(evidence, one.fields))
    }
    if not given_up or min(time.lowest("max_dead_bytes"), time.lowest("keep_dead")) < inf:
        return
    evidence.reached["dead letter"] += 1
    missing = given_up - {one["offset"] for one in letters}
    if missing and len(letters) < time.lowest("max_dead_letters"):
        text = f"the message at {min(missing)} was given up, and is no dead letter"
        yield Finding("no-dead-letter", text, answer.at)


def _may_be_from_memory(evidence, receipt):
    """Return the exemption for a message that may have come from a group of clean sessions."""
    groups = {
        one.group
        for one in evidence.subscriptions
        if one.group and one.client == receipt["client_id"]
        if matches(one.group.split("/", 2)[2], receipt["topic"])
    }
    has_clean = any(one.group in groups and not one.link.expiry_s for one in evidence.subscriptions)
    return manual.ONLY_COUNTED if has_clean else None
