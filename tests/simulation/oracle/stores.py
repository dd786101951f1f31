"""Checks stored sessions (P5, P8) and retained messages against what the broker acknowledged.

The campaigns with real processes supply these facts, by reading the store between two runs.
"""

from collections import defaultdict
from math import inf

from tests.simulation.facts import Got, Retained, Sent, Stored
from tests.simulation.oracle.evidence import FAILED, Finding, Subscription


def findings(evidence, outcomes):
    by_client = defaultdict(list)
    for stored in evidence.of(Stored):
        by_client[stored.client].append(stored)
    for client, records in by_client.items():
        for stored, inbound in _with_inbound_ids(evidence.links.get(client, ()), records):
            for problem in _wrong_record(evidence, outcomes, stored, inbound):
                yield Finding("wrong-record", f"{client} {problem}", stored.at, client)
    by_topic = defaultdict(list)
    for message in evidence.messages.values():
        if message.retain and not message.is_refused:
            by_topic[message.topic].append(message)
    for retained in evidence.of(Retained):
        for topic in sorted({*by_topic, *retained.keys}):
            found, possible = retained.keys.get(topic, ""), _possible(by_topic[topic], retained.at)
            if found not in possible:
                text = f"{topic} retains {found or 'nothing'}, and not one of {sorted(possible)}"
                yield Finding("wrong-retained" if found else "lost-retained", text, retained.at)


def _with_inbound_ids(links, records):
    """Yield each record, and packet id -> whether it has to be in it, where that is certain."""
    inbound = {}
    packets = [fact for link in links for fact in link.packets]
    for fact in sorted([*packets, *records], key=lambda fact: fact.at):
        if type(fact) is Stored:
            yield fact, inbound
            continue
        packet = fact.packet
        step = type(fact), type(packet).__name__
        if step == (Got, "Connack") and not (packet.reason or packet.session_present):
            inbound.clear()
        elif step in ((Sent, "Publish"), (Sent, "Pubrel")):
            inbound.pop(packet.packet_id, None)
        elif step in ((Got, "Pubrec"), (Got, "Pubcomp")) and packet.reason < FAILED:
            inbound[packet.packet_id] = step == (Got, "Pubrec")


def _wrong_record(evidence, outcomes, stored, inbound):
    client = stored.client
    accepted = [link for link in evidence.links.get(client, ()) if link.accepted < stored.at]
    if not accepted or outcomes.causes(client, accepted[-1].accepted + 1e-8, stored.at):
        return
    if stored.subscriptions is None:
        yield "has no record"
        return
    begun = max((link.opened for link in accepted if not link.is_present), default=0)
    for name, requests in evidence.requests[client].items():
        last = next((one for one in reversed(requests) if one.asked < stored.at), None)
        if last is None or not begun < last.asked < last.granted < stored.at:
            continue
        qos, found = (
            last.qos if type(last) is Subscription else None,
            stored.subscriptions.get(name),
        )
        if found != qos and not outcomes.causes(client, last.asked, stored.at):
            yield f"has {name} stored with QoS {found}, and not {qos}"
    for packet_id, is_due in inbound.items():
        if is_due != (packet_id in stored.inbound):
            yield f"{'lacks' if is_due else 'still has'} the inbound packet id {packet_id}"


def _possible(messages, at):
    """Return the keys of the messages that a topic may retain at ``at``. "" means no message."""
    messages = [one for one in messages if one.sent < at]
    newest = next((one for one in reversed(messages) if one.accepted < at), None)
    if newest is not None:
        messages = [one for one in messages if _may_follow(one, newest)]
    may_be_empty = newest is None or any(abs(one.expiry_s) < inf for one in messages)
    return {one.key if one.has_id else "" for one in messages} | ({""} if may_be_empty else set())


def _may_follow(message, newest):
    if message.sent >= newest.sent:
        return True
    # if both are resent, a QoS 2 message is deduplicated, but a QoS 1 message counts as new
    is_in_order = message.publisher == newest.publisher and (message.copies == 1 or newest.qos < 2)
    return message.routed > newest.sent and not is_in_order
