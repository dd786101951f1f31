"""Checks the admin API's drop counters, `sessions` and `trace` against receipts and deliveries."""

import base64
from collections import Counter, defaultdict
from math import inf

from tests.simulation.facts import Denied, Requested, Timed
from tests.simulation.oracle import manual
from tests.simulation.oracle.backlogs import LIMITS, SINK
from tests.simulation.oracle.events import watcher
from tests.simulation.oracle.evidence import Finding

SESSIONS = "session_*"
"""Counters and receipts classify the end of a session differently, so only sums are compared."""
COUNTERS = {
    **{name: name for name in ("expired", "superseded", "forbidden", "rejected", "retention")},
    **{name: name for name in ("too_large", "never_acknowledged", "queue_full")},
    **dict.fromkeys(("session_reset", "session_expired", "session_ended"), SESSIONS),
    **dict.fromkeys(("unsubscribed", "last member"), SESSIONS),
}
"""The reason of a receipt or of a counter -> the sum that it belongs to."""
DEAD_LETTERS = ("too_large", "never_acknowledged")
OF_FEEDS = ("expired", "forbidden", SESSIONS)
"""The sums that may count a message from the history, each time that a follower reads it."""
NEVER_COMES = {"lost", "expired", "superseded", "dead letter"}
"""The outcomes of `trace` that say that a message will never be delivered."""


def findings(evidence, outcomes):
    if evidence.time.restores:
        return
    receipts = _receipts(evidence, outcomes)
    for answer in evidence.answers:
        if answer.status != 200:
            continue
        if answer.name == "losses":
            yield from _Counters(evidence, outcomes, receipts, answer).findings()
        elif answer.name == "trace" and receipts:
            yield from _traced(evidence, receipts, answer)
        rows = answer.result["sessions"] if answer.name == "sessions" else []
        for row in [answer.result] if answer.name == "session" else rows:
            yield from _counts_what_comes(evidence, outcomes, answer, row)


def _receipts(evidence, outcomes):
    """Return message -> its receipts, or None if nobody has read all of them."""
    subscription = watcher(evidence, outcomes, "$events/#")
    if subscription is None or evidence.time.ended == inf:
        return None
    found = defaultdict(list)
    for event in evidence.events:
        key = base64.b64decode(event.fields.get("correlation_data") or "").decode()
        if key in evidence.messages and event.reader == subscription.client:
            found[evidence.messages[key]].append(event)
    return found


# ---------------------------------------------------------------------------------------- counters


class _Counters:
    """Checks that each drop counter lies between the certain and the possible number of drops."""

    def __init__(self, evidence, outcomes, receipts, answer):
        self._evidence = evidence
        self._outcomes = outcomes
        self._time = evidence.time
        self._receipts = receipts
        self._answer = answer

    def findings(self):
        evidence, answer = self._evidence, self._answer
        readers = (one for one in evidence.subscriptions if one.name.startswith("$events/"))
        if any(map(self._may_have_lost_events, readers)):
            return  # the counters would include an unknown number of dropped events
        counted, least, most = Counter(), Counter(), Counter()
        for reason, count in answer.result["dropped"].items():
            counted[COUNTERS.get(reason)] += count
        started = max(up.at for up in self._time.ups if up.at < answer.at)
        for message in evidence.messages.values():
            most.update(self._most(message))
            if self._receipts and message.sent > started:
                least.update(self._least(message))
        arrivals = (
            one for links in evidence.links.values() for link in links for one in link.arrivals
        )
        most["rejected"] += sum(one.is_rejected and not one.packet.payload for one in arrivals)
        most["expired"] += sum(bool(one.delay and one.delay.expiry_s) for one in evidence.of(Timed))
        published = [one for one in evidence.of(Requested) if one.command]
        reasons = ["expired", "rejected", SESSIONS, *["forbidden"] * bool(evidence.of(Denied))]
        for name in reasons + ["superseded"] * any(self._time.values("filters")):
            most[name] += 2 * len(published)  # for a device, and for the auditor
        evidence.reached["drop counted"] += bool(least)
        for name in dict.fromkeys(COUNTERS.values()):
            if not least[name] <= counted[name] <= most[name]:
                text = f"{counted[name]} drops are counted as {name}; "
                text += f"it is {least[name]} to {most[name]}"
                yield Finding("wrong-counter", text, answer.at, name)

    def _may_have_lost_events(self, subscription):
        if subscription.name == "$events/#":
            return self._receipts is None
        client, outcomes = subscription.client, self._outcomes
        has_attempts = self._time.lowest("max_delivery_attempts") < inf
        return (
            has_attempts
            or outcomes.causes(client, 0, inf)
            or outcomes.backlogs.necessary(client, 0, inf)
        )

    def _least(self, message):
        outcomes = self._outcomes
        certain = {
            one.client
            for one in outcomes.takers[message]
            if not one.group and outcomes.is_certain(one, message)
        }
        for receipt in self._receipts.get(message, ()):
            reason = receipt.fields.get("reason")
            if receipt.at > self._answer.since or reason not in COUNTERS:
                continue
            client = receipt.fields["client_id"]
            if reason in DEAD_LETTERS and self._may_be_stored(message, client):
                continue
            if COUNTERS[reason] != SESSIONS or client in certain:
                yield COUNTERS[reason]

    def _may_be_stored(self, message, client):
        """Whether a message that was given up may be a dead letter, which is not dropped."""
        has_group = any(one.group for one in self._outcomes.takers[message])
        is_stored = has_group or any(link.expiry_s for link in self._evidence.links[client])
        return is_stored and self._evidence.grants(manual.DEAD_LETTER_IS_KEPT)

    def _most(self, message):
        """Yield a counter's name once for each time that it may have counted the message."""
        outcomes, until = self._outcomes, self._answer.at
        receipts = (self._receipts or {}).get(message, [])
        yield from (COUNTERS.get(one.fields.get("reason")) for one in receipts)
        yield from (SESSIONS for one in receipts if self._was_in_deleted_backlog(message, one))
        told = {one.fields["client_id"] for one in receipts} if message.copies == 1 else ()
        consumers = defaultdict(list)
        for one in outcomes.takers[message]:
            if one.group or one.client not in told:
                consumers[one.group or one.client].append(one)
        for consumer, subscriptions in consumers.items():
            if not self._has_arrived(message, consumer):
                members = [one for one in self._evidence.subscriptions if one.group == consumer]
                yield from [*self._reasons(message, members or subscriptions)] * message.copies
        if message.retain:  # it may expire in its topic, and each new subscription gets a copy
            yield "expired"
            for one in self._evidence.subscriptions:
                if one.takes(message) and one.asked < until:
                    yield from [*self._reasons(message, [one])] * message.copies
        yield from self._most_of_feeds(message)
        if message.is_will:
            yield "superseded"
        if outcomes.backlogs.is_for_sink(message):
            yield from ["expired"] * message.copies
            yield from ["retention"] * bool(outcomes.backlogs.necessary(SINK, 0, until))

    def _most_of_feeds(self, message):
        for feed in self._evidence.feeds:
            was_open = feed.asked < self._answer.at and feed.link.gone > message.sent
            if was_open and feed.takes(message):
                yield from OF_FEEDS * (message.copies + message.retain)
                if not message.qos:
                    yield "superseded"

    def _was_in_deleted_backlog(self, message, receipt):
        """Whether a superseded message may have been counted with the end of its session."""
        outcomes, name = self._outcomes, receipt.fields["client_id"]
        may_be = receipt.fields.get("reason") == "superseded" and any(
            outcomes.causes(client, message.sent, receipt.at)
            for client in outcomes.members(name) or {name} & self._evidence.links.keys()
        )
        return may_be and self._evidence.grants(manual.BOTH_REASONS)

    def _has_arrived(self, message, client):
        """Whether a client got a message, and nothing can have dropped it nevertheless."""
        arrivals = message.arrivals_at(client)
        if message.copies > 1 or message.retain or len(arrivals) != 1 or arrivals[0].is_rejected:
            return False
        if self._evidence.shared(client, message):  # the arrival may be from a group's backlog
            return False
        until = self._evidence.settled(arrivals[0]) if arrivals[0].packet.qos else arrivals[0].at
        return until < self._answer.since and (
            not arrivals[0].packet.qos or (not self._outcomes.causes(client, message.sent, until)
            and not self._outcomes.backlogs.necessary(client, message.sent, until)
            and arrivals[0].link.left > until)
        )  # fmt: skip

    def _reasons(self, message, subscriptions):
        until = self._answer.at
        ends = (end for one in subscriptions for end in self._outcomes.ends(message, one, until))
        found = {COUNTERS[end.name] for end in ends}
        if not message.qos and any(self._time.lowest(option) < inf for option in LIMITS):
            found |= {"retention"}  # QoS 0 yields first
        return found


# ---------------------------------------------------------------------------------------- sessions


def _counts_what_comes(evidence, outcomes, answer, row):
    """Check that an offline session's reported backlog covers the messages that it got later."""
    client, time = row["client_id"], evidence.time
    since = answer.since - 3  # a list may have been counted a moment ago
    if "waits" not in row or evidence.links_in(client, since, answer.at):
        return
    coming = {
        one.message
        for link in evidence.links[client]
        if link.opened > answer.at  # an earlier one may be read long after the broker's end
        for one in link.arrivals
        if one.message is not None and not one.packet.retain
        and time.by(one.message.routed) < since
        and one.message.sent + evidence.lifetime_s(one.message)[0] > answer.at + 1
        and not any(s.group for s in outcomes.takers[one.message])
        and len({str(rule) for rule in time.rules(one.message.topic, 0, inf)}) == 1
    }  # fmt: skip
    if any(one.group for one in evidence.subscriptions if one.client == client):
        return
    evidence.reached["backlog counted before it came"] += bool(coming)
    if row["waits"] < len(coming):
        text = f"{answer.name} says that {client} is owed {row['waits']} messages, "
        yield Finding("wrong-count", text + f"and it gets {len(coming)}", answer.at, client)


# ------------------------------------------------------------------------------------------- trace


def _traced(evidence, receipts, answer):
    offset = answer.result["message"]["offset"]
    of_offset = defaultdict(list)
    for message, events in receipts.items():
        for event in events:
            if event.fields["offset"] == offset and message.copies == 1:
                of_offset[event.fields["client_id"]].append((message, event))
    for row in answer.result["subscribers"]:
        client, outcome = row["client_id"], row["outcome"]
        found = [one for name in _names(evidence, client) for one in of_offset[name]]
        if len(found) != 1:
            continue
        ((message, receipt),) = found
        evidence.reached[f"traced as {outcome}"] += 1
        if _contradicts(answer, outcome, receipt):
            said = receipt.fields.get("reason", "delivered")
            text = f"trace says '{outcome}' of {message} for {client}, and its receipt '{said}'"
            yield Finding("false-trace", text, answer.at, client, message)


def _names(evidence, consumer):
    """Return the client ids in a consumer's receipts, or nothing if they are ambiguous."""
    clients = {one.client for one in evidence.subscriptions if consumer in (one.client, one.group)}
    theirs = {one.group or one.client for one in evidence.subscriptions if one.client in clients}
    return {consumer, *clients} if theirs == {consumer} else ()


def _contradicts(answer, outcome, receipt):
    reason = receipt.fields.get("reason")
    if outcome == "waits":
        return receipt.at < answer.since
    was_sent = reason in (None, "no_subscriber")
    return outcome in NEVER_COMES if was_sent else outcome == "delivered"
