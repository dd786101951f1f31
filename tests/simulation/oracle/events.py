"""Checks receipts and presence events, as read by a client that has missed no event."""

import base64
from collections import Counter, defaultdict
from math import inf

from tests.simulation.oracle import manual
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import matches

OVERDUE_S = 8.0
"""An expired message gets its receipt within this time. Compaction waits about five seconds."""
SESSION_EVENTS = {"session_reset": "reset", "session_expired": "expired"}
OF_SESSIONS = {"session_reset", "session_expired", "session_ended"}


def watcher(evidence, outcomes, name):
    """Return the subscription of a client that has missed nothing of a filter, or None."""
    for one in evidence.subscriptions:
        if (
            one.name == name
            and one.qos == 2
            and not one.no_local
            and one.granted < inf == one.changed
            and not evidence.time.restores
            and not (
                outcomes.causes(one.client, one.granted, inf)
                and outcomes.told(one.client, one.granted, inf)
            )
        ):
            return None if _may_have_skipped(evidence, outcomes, one) else one
    return None


def _may_have_skipped(evidence, outcomes, subscription):
    client, time = subscription.client, evidence.time
    may_skip = time.lowest("max_delivery_attempts") < len(evidence.links[client]) or (
        "skip" in time.values("on_history_pruned") and outcomes.backlogs.necessary(client, 0, inf)
    )
    if not (may_skip and subscription.name == "$events/#" and all(time.values("receipts"))):
        return bool(may_skip)
    gaps = (one.fields for one in evidence.events if one.fields["event"] == "gap")
    return any(gap["client_id"] == client for gap in gaps)


def findings(evidence, outcomes):
    subscription = watcher(evidence, outcomes, "$events/#")
    if subscription is None or evidence.time.ended == inf:
        return
    events = [one for one in evidence.events if one.reader == subscription.client]
    for one in events:
        reason = one.fields.get("reason")
        evidence.reached[f"event: {one.fields['event']}" + (f" {reason}" if reason else "")] += 1
    gaps = {one.fields["client_id"] for one in events if one.fields["event"] == "gap"}
    if all(evidence.time.values("events")) and None not in gaps:
        yield from _presence(evidence, subscription, events)
        yield from _receipts_follow_events(events)
    yield from _Receipts(evidence, outcomes, subscription, events, gaps).findings()


def _presence(evidence, subscription, events):
    """Check that each connection has one ``connected`` event, and then one ``disconnected``."""
    links = {link.address: link for links in evidence.links.values() for link in links}
    online, seen = {}, set()
    for event in events:
        kind, client = event.fields["event"], event.fields.get("client_id")
        if kind == "connected":
            link = links[int(event.fields["address"].rpartition(":")[2])]
            if client in online or link in seen:
                yield Finding("presence", f"{link} is connected twice", event.at, client)
            online[client] = link
            seen.add(link)
        elif kind == "disconnected":
            link = online.pop(client, None)
            if link is None and evidence.links[client][0].opened > subscription.granted:
                yield Finding("presence", f"{client} is disconnected twice", event.at, client)
            elif link is not None and event.fields["reason"] == "crash":
                down = evidence.time.next_down(link.opened)
                if not evidence.time.crashes(down, evidence.time.next_up(down)):
                    text = f"{link} is reported as ended by a crash, and there was none"
                    yield Finding("false-crash", text, event.at, client)
    for link in links.values():
        if link.is_accepted and link.opened > subscription.granted and link not in seen:
            yield Finding("presence", f"{link} has no event connected", link.accepted, link.client)
    for client, link in online.items():
        if evidence.served(subscription.client, link.gone) < inf:
            yield Finding("presence", f"{link} has no event disconnected", link.gone, client)


def _receipts_follow_events(events):
    deleted = set()
    for event in events:
        kind, client = event.fields["event"], event.fields.get("client_id")
        deleted.add((kind, client))
        cause = SESSION_EVENTS.get(event.fields.get("reason")) if kind == "dropped" else None
        if (
            cause
            and not client.startswith("$")
            and not deleted & {("reset", client), ("expired", client)}
        ):
            text = f"a receipt for the backlog of {client} comes before the event {cause}"
            yield Finding("receipt-before-event", text, event.at, client)


class _Receipts:
    """Each message has one receipt for each subscriber, and the receipt is true."""

    def __init__(self, evidence, outcomes, subscription, events, gaps):
        self._evidence = evidence
        self._outcomes = outcomes
        self._time = evidence.time
        self._watcher = subscription
        self._gaps = gaps
        self._receipts = defaultdict(list)
        for event in events:
            if correlation := event.fields.get("correlation_data"):
                self._receipts[base64.b64decode(correlation).decode()].append(event)

    def findings(self):
        names = self._time.values("receipts", default=())[0]
        for message in self._evidence.messages.values():
            is_wanted = message.qos and any(matches(name, message.topic) for name in names)
            receipts = self._receipts[message.key]
            if receipts and not is_wanted:
                yield Finding(
                    "false-receipt", f"{message} has a receipt", receipts[0].at, "", message
                )
            elif is_wanted and message.has_correlation and message.sent > self._watcher.granted:
                for rule, text, at, client in self._of_message(message, receipts):
                    yield Finding(rule, f"{message} {text}", at, client, message)

    def _of_message(self, message, receipts):
        takers = self._outcomes.takers[message]
        groups = {one.group for one in takers if one.group}
        for receipt in receipts:
            if problem := self._untrue(message, receipt):
                text = f"has the receipt {_said(receipt)}, but {problem}"
                yield "false-receipt", text, receipt.at, receipt.fields["client_id"] or ""
        counts = Counter(one.fields["client_id"] for one in receipts)
        own = {one.client for one in takers if not one.group}
        most = message.copies * max(len(own) + len(groups), 1)
        for client, count in counts.items():
            if count > message.copies * (1 + len(groups)) or len(receipts) > most:
                text = f"has too many receipts: {', '.join(map(_said, receipts))}"
                yield "receipt-twice", text, receipts[-1].at, client or ""
                break
        if message.accepted < inf and not self._evidence.grants(self._may_lack(message, takers)):
            yield from self._missing(message, receipts, counts)

    def _may_lack(self, message, takers):
        consumers = {one.group or one.client for one in takers} | {one.client for one in takers}
        consumers |= {name for one in takers for name in self._outcomes.members(one.group)}
        if None in self._gaps or consumers & self._gaps:
            return manual.GAP
        for one in takers:
            for link in self._evidence.links_in(one.client, message.sent, message.routed):
                is_clean = not link.expiry_s
                if is_clean and self._time.crashes(
                    message.sent, inf if one.group else self._time.by(link.gone)
                ):
                    return manual.CLEAN_CRASH
        return None

    def _missing(self, message, receipts, counts):
        if not receipts:
            yield "no-receipt", "has no receipt", self._time.ended, ""
            return
        certain = [
            one for one in self._outcomes.owed(message) if self._outcomes.is_certain(one, message)
        ]
        clients = {one.client for one in certain if not one.group}
        for client in sorted(clients - counts.keys()):
            yield "no-receipt", f"has no receipt for {client}", self._time.ended, client
        if len(receipts) < len(clients) + len({one.group for one in certain if one.group}):
            yield "no-receipt", "has no receipt for a group", self._time.ended, ""
        expired = message.routed + self._evidence.lifetime_s(message)[1]
        due = self._evidence.served(self._watcher.client, self._time.by(expired, OVERDUE_S))
        for client in sorted(clients) if due < inf else ():
            if not self._evidence.links_in(client, message.sent, due):
                self._evidence.reached["receipt in time"] += 1
                if not any(one.fields["client_id"] == client and one.at < due for one in receipts):
                    yield (
                        "late-receipt",
                        f"has long expired, and {client} has no receipt",
                        due,
                        client,
                    )

    def _untrue(self, message, receipt):
        """Return what is wrong with a receipt, "" = nothing."""
        fields, outcomes = receipt.fields, self._outcomes
        client, reason = fields["client_id"], fields.get("reason")
        if client is None:
            certain = [one for one in outcomes.owed(message) if outcomes.is_certain(one, message)]
            is_false = message.copies == 1 and any(not one.group for one in certain)
            return _was_sent(message, fields) or (
                f"{certain[0].client} had subscribed" if is_false else ""
            )
        clients = outcomes.members(client) or {client}
        takers = [
            one
            for one in self._evidence.subscriptions
            if one.takes(message) and client in (one.group, one.client)
            and (one.group or one in outcomes.takers[message])
        ]  # fmt: skip
        arrivals = [a for a in message.arrivals if a.link.client in clients and not a.packet.retain]
        if not takers:
            return "that is no subscriber"
        if fields["event"] == "delivered":
            return (
                "" if any(a.answered < receipt.at for a in arrivals) else "it was not acknowledged"
            )
        ways = [one for one in outcomes.takers[message] + takers if one.client in clients]
        ways += (one for name in clients for one in self._evidence.shared(name, message))
        is_single = message.copies == 1 and len({one.group for one in ways}) == 1
        if arrivals and is_single and not fields["in_flight"]:
            return f"it is not in_flight, and {arrivals[0].link} got it"
        if reason == "no_subscriber" and fields["in_flight"]:
            return (
                ""
                if any(not one.qos or one.lowered < inf for one in takers)
                else "its QoS is 1 or 2"
            )
        ends = {end.name for one in takers for end in outcomes.ends(message, one, receipt.at)}
        if "forbidden" in ends and any(one.group for one in takers):
            ends.add("last member")  # a member that the ACL denies leaves its group
        if any(one.group for one in takers) and ends & {
            *OF_SESSIONS,
            "unsubscribed",
            "last member",
        }:
            ends |= OF_SESSIONS | {"unsubscribed"}
        if is_single and "superseded" in ends and self._has_no_successor(message, client):
            ends.remove("superseded")
        return "" if reason in ends else "that cannot be its reason"

    def _has_no_successor(self, message, consumer):
        """Whether no newer message can have superseded this message in an in-memory queue."""
        evidence, members = self._evidence, self._outcomes.members(consumer)
        links = (link for name in members or {consumer} for link in evidence.links.get(name, ()))
        if any(link.expiry_s for link in links) or any(self._time.values("shards")):
            return False
        for other in evidence.messages.values():
            if (
                other is not message
                and other.topic == message.topic
                and other.routed > message.sent
            ):
                receipts = (one.fields for one in self._receipts[other.key])
                reasons = {one.get("reason") for one in receipts if one["client_id"] == consumer}
                if reasons != {"queue_full"}:
                    return False
        return True


def _was_sent(message, fields):
    """Describe a delivery that contradicts a receipt which says that a message was never sent."""
    arrival = next((one for one in message.arrivals if not one.packet.retain), None)
    is_false = arrival is not None and message.copies == 1 and fields.get("in_flight") is False
    return f"it is not in_flight, and {arrival.link} got it" if is_false else ""


def _said(receipt):
    fields = receipt.fields
    return f"'{fields.get('reason', fields['event'])}' for {fields['client_id']}"
