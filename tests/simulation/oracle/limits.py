"""Checks that limits are enforced, and that Quota Exceeded is sent only when a limit is reached."""

from math import inf

from broker_ext.wire import Connack, Reason
from tests.simulation.facts import Got
from tests.simulation.oracle import manual
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import GRACE_S

RETAINED_OVERHEAD_BYTES = 10
"""An upper bound of the size of a retained message's properties."""
ENFORCED_S = 8.0
"""A broker without trouble brings a backlog within its limits in this time."""


def findings(evidence, outcomes):
    yield from _subscription_limit(evidence, outcomes)
    for links in evidence.links.values():
        for link in links:
            yield from _refused_will(evidence, link)
            yield from _refused_instead_of_closed(evidence, link)
    for message in evidence.messages.values():
        if message.reason == Reason.QUOTA_EXCEEDED:
            yield from _refused_message(evidence, message)
    for answer in evidence.answers:
        if answer.name == "sessions" and answer.status == 200:
            yield from _beyond_held(evidence, answer)


def _refused_message(evidence, message):
    at = message.routed
    may_lack_space = evidence.time.has_fault(message.sent - GRACE_S, at)
    if message.retain and retained_may_be_full(evidence, at):
        evidence.reached["retained refused"] += 1
    elif not evidence.grants(manual.DISK_FULL if may_lack_space else None):
        text = f"{message} is refused, and there is room for it"
        yield Finding("needless-refusal", text, at, message.publisher, message)


def _subscription_limit(evidence, outcomes):
    limit = evidence.time.lowest("max_subscriptions")
    for one in evidence.refused:
        at, reason = one.answer
        if reason == Reason.QUOTA_EXCEEDED:
            evidence.reached["subscription refused"] += 1
            possible = {had.name for had in evidence.subscriptions_of(one.client, one.asked, at)}
            possible |= _unstored(evidence, one)
            if len(possible - {one.name}) < limit or one.name in _held(evidence, outcomes, one):
                text = f"{one.link} is refused {one.name}, and there is room for it"
                yield Finding("needless-refusal", text, at, one.client)
    for one in evidence.subscriptions if limit < inf else ():
        if one.granted < inf and len(_held(evidence, outcomes, one) | {one.name}) > limit:
            text = f"{one.link} is granted {one.name} beyond max_subscriptions"
            yield Finding("beyond-limit", text, one.granted, one.client)


def _unstored(evidence, request):
    """Return the filters that had room during a SUBSCRIBE, and then could not be stored."""
    return {
        one.name
        for one in evidence.refused
        if one.client == request.client and one.answer[1] == Reason.UNSPECIFIED_ERROR
        and one.asked <= request.answer[0] and request.asked <= one.answer[0]
    }  # fmt: skip


def _held(evidence, outcomes, request):
    """Return the filters that a client certainly had during a SUBSCRIBE."""
    at, _ = request.answer
    return {
        one.name
        for one in evidence.subscriptions_of(request.client, request.asked, at)
        if one.granted <= at < one.removed and one.asked <= request.asked
        and not outcomes.causes(one.client, one.granted, at)
        and not evidence.time.restores_in(one.asked, at)
    }  # fmt: skip


def _refused_instead_of_closed(evidence, link):
    """Check that no CONNACK refuses a client for the moment under ``on_unavailable: close``."""
    if not link.is_refused or "refuse" in evidence.time.values("on_unavailable"):
        return
    answer = next(one for one in link.packets if type(one.packet) is Connack)
    if answer.packet.reason in (3, 0x88, 0x89, 0x9F):
        text = f"{link} gets CONNACK {answer.packet.reason:#x} in spite of on_unavailable: close"
        yield Finding("needless-refusal", text, answer.at, link.client)


def _refused_will(evidence, link):
    """Check that a delayed will is refused only if another exists. One will always fits."""
    answers = (one for one in link.packets if type(one) is Got and type(one.packet) is Connack)
    at = next((one.at for one in answers if one.packet.reason == Reason.QUOTA_EXCEEDED), None)
    if at is None or evidence.time.restores_in(0, at):
        return
    evidence.reached["will refused"] += 1
    others = (one for links in evidence.links.values() for one in links if one is not link)
    if not any(
        one.will_delay_s and one.opened < at and _will_ended(evidence, one) > link.opened
        for one in others
    ):
        text = f"{link} is refused for its will, and no other one with a delay is left"
        yield Finding("needless-refusal", text, at, link.client)


def _will_ended(evidence, link):
    """Return by when the will of a link is certainly published or deleted."""
    time = evidence.time
    is_over = link.is_refused or (link.has_said_goodbye and link.watched == link.left)
    is_calm = not time.has_trouble(link.opened, time.by(link.left))
    return time.by(link.left) if is_over and is_calm else link.will.routed


def retained_may_be_full(evidence, until):
    """Whether a limit of retained messages may have been reached up to a time."""
    time, sizes = evidence.time, {}
    for one in evidence.messages.values():
        if one.retain and one.link.opened < until:
            size = len(one.topic) + one.size + RETAINED_OVERHEAD_BYTES
            sizes[one.topic] = max(size, sizes.get(one.topic, 0))
    has_too_many = len(sizes) > time.lowest("max_retained_messages")
    return has_too_many or sum(sizes.values()) > time.lowest("max_retained_bytes")


def backlog_of(row):
    """Return what each limit counts of a row of `sessions`. Retries have a limit of their own."""
    messages = row.get("waits", 0) - row.get("retrying", 0)
    return {"max_held_messages": messages, "max_held_bytes": row.get("holds", 0)}


def _beyond_held(evidence, answer):
    time, since = evidence.time, answer.since - ENFORCED_S
    is_quiet = all(one.routed < since or one.sent > answer.at for one in evidence.messages.values())
    if not is_quiet or time.has_trouble(since, answer.at):
        return
    readers = {one.client for one in evidence.subscriptions if one.name.startswith("$events/")}
    options = time.options(since, answer.at)[-1]
    for row in answer.result["sessions"]:
        client = row["client_id"]
        if client in readers or evidence.links_in(client, since, answer.at):
            continue
        for option, amount in backlog_of(row).items():
            if amount > options.get(option, inf):
                text = f"the backlog of {client} stays at {amount}, beyond {option}"
                yield Finding("beyond-limit", text, answer.at, client)
