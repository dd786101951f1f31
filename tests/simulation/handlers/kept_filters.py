"""Checks that a wrong choice among the processes of an attached program loses no message (P27).

A filter begins when a process with that filter runs the handler. It may end only after no process
has named it for 30 s. In between, ``rules`` demands each message, in the order of its topic.
Each world ends with the good release, and its operator reissues nothing that is set aside.
"""

from functools import partial
from math import inf
from typing import NamedTuple

from tests.simulation.facts import Started
from tests.simulation.handlers import exemptions
from tests.simulation.handlers.program import filters_of
from tests.simulation.oracle.dead_letters import PAGE
from tests.simulation.oracle.timeline import GRACE_S, matches

KEPT_S = 30.0 - GRACE_S
"""A filter certainly stays this long without a process. The broker looks only once a second."""
SET_ASIDE = "FilterKept"
STATES = ("message returns", "filter may end", "filter outlasts a deploy for a standby")


class Present(NamedTuple):
    """A process is attached until it ``left``, apart from the faults of its broker or link."""

    at: float
    left: float
    release: str


class Served(NamedTuple):
    """The process that gets a call has this release."""

    at: float
    call: int
    release: str


def _wants(handler, topic, release):
    return any(matches(name, topic) for name in filters_of(handler.traits, release))


def _turns(evidence):
    """Yield each start, and the time of the next."""
    starts = evidence.of(Started)
    yield from zip(starts, [*(one.at for one in starts[1:]), inf], strict=True)


def may_be_set_aside(evidence, handler, message, until):
    """Whether a process that does not want a message may have had the handler before a time."""
    return "is_attached" in handler.traits and any(
        start.at < until and end > message.sent
        for start, end in _turns(evidence)
        if not _wants(handler, message.topic, start.release)
    )


def is_unwanted_at(evidence, handler, topic, at):
    """Whether the latest start before a time is of an attached process without a topic's filter."""
    start = max(one for one in evidence.of(Started) if one.at <= at)
    return handler.traits.get("is_attached") and not _wants(handler, topic, start.release)


def _gaps(evidence, handler, topic):
    """Yield the spans in which the broker may know no process that wants a topic."""
    wants, at = partial(_wants, handler, topic), 0.0
    absences = list(evidence.time.link_faults)
    for one in sorted(one for one in evidence.of(Present) if wants(one.release)):
        absences.append((at, one.at))
        at = max(at, one.left)
    begin = end = 0.0
    for first, last in sorted(one for one in [*absences, (at, inf)] if one[0] < one[1]):
        if first > end:
            yield begin, end
            begin = first
        end = max(end, last)
    yield begin, end


def _possible_ends(evidence, handler, topic):
    """Yield the spans in which a topic's filter may end."""
    for begin, end in _gaps(evidence, handler, topic):
        if begin + KEPT_S < end and any(
            start.at < end and left > begin + KEPT_S
            for start, left in _turns(evidence)
            if not _wants(handler, topic, start.release)
        ):
            evidence.reached["filter may end"] += 1
            yield begin + KEPT_S, end


def may_have_ended(evidence, handler, topic, before):
    return any(first < before for first, _ in _possible_ends(evidence, handler, topic))


def may_have_new_filter(evidence, handler, message, before):
    """Whether a message's filter may have ended, and the same or a wider one may have followed."""
    if (narrow := handler.traits.get("narrow")) is None:
        return False
    own = set(narrow) - set(handler.traits["filters"])
    is_replaced = any(matches(name, message.topic) for name in own)
    return is_replaced or may_have_ended(evidence, handler, message.topic, before)


def exemption(evidence, handler, message):
    """Return the sentence that allows a handler to have no filter for a message."""
    if "narrow" not in handler.traits:
        return None
    time, starts = evidence.time, evidence.of(Started)
    begun = [
        0.0 if start is starts[0] else time.by(start.at)
        for start in starts
        if _wants(handler, message.topic, start.release)
        if start is starts[0] or time.by(start.at) < time.next_down(start.at)
    ]
    since = max((at for at in begun if at < message.sent), default=None)
    if since is None:
        return exemptions.FILTER_NOT_BEGUN
    ends = _possible_ends(evidence, handler, message.topic)
    has_ended = any(first < message.routed and last > since for first, last in ends)
    return exemptions.FILTER_ENDED if has_ended else None


def findings(evidence, handler):
    if not handler.traits.get("is_attached"):
        return
    yield from _foreign_calls(evidence, handler)
    _count_states(evidence, handler)
    for answer in handler.answers("outbox_dead_letters", queue=handler.client_id, limit=PAGE):
        is_final = answer.status == 200 and answer.at > evidence.time.ended - 1
        for row in answer.result["dead_letters"] if is_final else ():
            if row["said"].startswith(SET_ASIDE) and _wants(handler, row["topic"], ""):
                text = f"a message to {row['topic']} stays set aside"
                yield handler.finding("not-returned", text, answer.at)


def _foreign_calls(evidence, handler):
    """Only an operator's reissue brings a process a message that its filters do not match."""
    releases = {one.call: one.release for one in evidence.of(Served)}
    for got in (call.got for call in handler.calls if call.got.call in releases):
        is_wanted = _wants(handler, got.topic, releases[got.call])
        if not (is_wanted or handler.may_be_reissued(evidence.messages[got.key].sent, got.at)):
            text = f"the release {releases[got.call]!r} gets {got.key} to {got.topic}"
            yield handler.finding("not-subscribed", text, got.at)


def _count_states(evidence, handler):
    for key, calls in handler.by_key.items():
        message, got = evidence.messages[key], calls[0].got
        start = max(one for one in evidence.of(Started) if one.at < message.sent)
        if got.dup and not _wants(handler, message.topic, start.release):
            evidence.reached["message returns"] += 1
            is_late = message.sent > start.at + KEPT_S + 2 * GRACE_S
            evidence.reached["filter outlasts a deploy for a standby"] += is_late
