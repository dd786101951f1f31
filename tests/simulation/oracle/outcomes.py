"""Works out which subscriptions must receive a message, and which documented reasons excuse a loss.

This module reports no violations itself. The oracle's rules consult ``DeliveryOutcomes``.
"""

from math import inf
from typing import NamedTuple

from tests.simulation.facts import Abandoned
from tests.simulation.oracle import manual
from tests.simulation.oracle.backlogs import OVERHEAD_BYTES, Backlogs
from tests.simulation.oracle.evidence import SLACK_S
from tests.simulation.oracle.spans import Spans

HISTORY_LIMITS = frozenset({"max_messages", "max_bytes", "max_age"})
PACKET_OVERHEAD_BYTES = 40


class Cause(NamedTuple):
    """Something that may have ended a session.

    reason: as CONNACK and the events say it. sentence: says what becomes of its messages.
    """

    reason: str
    sentence: manual.Sentence


def _endings_by_restore(links, restored):
    """Yield the ways in which a restore may end a session, including by an old expiry time."""
    back = min((one.accepted for one in links if one.opened > restored.at), default=inf)
    yield restored.at, back, Cause("restored", manual.UNCHECKED)
    for link in links:
        if link.expiry_s and link.opened < restored.made < link.replaced:
            since = min(link.alive if link.is_accepted else link.opened, restored.made)
            if (due := max(since - SLACK_S + link.expiry_s, restored.at)) < back:
                yield due, back, Cause("expired", manual.SESSION_EXPIRED)


class DeliveryOutcomes:
    def __init__(self, evidence):
        self.evidence = evidence
        self.time = evidence.time
        self.backlogs = Backlogs(evidence)
        self.takers = self.backlogs.takers
        self._endings = {client: Spans(self._possible_endings(client)) for client in evidence.links}

    # ---------------------------------------------------------------------------------- sessions

    def _possible_endings(self, client):
        """Yield the begin and the end of each time in which a session may end, and the cause."""
        time, links = self.time, self.evidence.links[client]
        for link in links:
            if link.clean_start:
                yield (
                    link.opened,
                    min(link.accepted, link.gone),
                    Cause("ended", manual.SESSION_ENDED),
                )
            if not link.last_expiry_s:
                since = link.alive - SLACK_S if link.is_accepted else link.opened
                yield since, link.gone, Cause("ended", manual.SESSION_ENDED)
            since = link.alive - SLACK_S if link.is_accepted else link.opened
            if link.expiry_s and since + link.expiry_s < link.replaced:
                yield since + link.expiry_s, link.replaced, Cause("expired", manual.SESSION_EXPIRED)
        for answer in self.evidence.answers:
            if answer.name == "forget" and answer.arguments["client_id"] == client:
                end = answer.at if answer.status == 200 else time.by(answer.at)
                yield answer.since, end, Cause("deleted", manual.SESSION_RESET)
        for restored in time.restores:
            yield from _endings_by_restore(links, restored)
        for one in self.evidence.of(Abandoned):
            if client in one.clients:
                yield one.since, one.at, Cause(one.reason, manual.SESSION_RESET)
        skips = set(time.values("on_history_pruned")) == {"skip"}
        for option, begin, end in self.backlogs.dangers.get(client, ()):
            if not (skips and option in HISTORY_LIMITS):
                # an online client learns of the reset at its next read or CONNECT
                back = min((one.accepted for one in links if one.opened > begin), default=inf)
                yield begin, max(end, back), Cause(option, manual.SESSION_RESET)

    def causes(self, client, begin, end):
        """Return what may have ended the session of a client between two times."""
        return set(self._endings[client].during(begin, end))

    def is_certain(self, subscription, message):
        """Whether a subscription certainly existed when a message was routed."""
        one = subscription
        return (
            one.granted < message.sent
            and message.accepted < min(one.removed, one.lowered)
            and not self.causes(one.client, one.asked, message.accepted)
        )

    def told(self, client, begin, end):
        """Whether a client has ended its session between two times, or was told of its end."""
        links = self.evidence.links_in(client, begin, end)
        return any(
            (
                link.opened > begin
                and (link.clean_start or (link.is_accepted and not link.is_present))
            )
            or (not link.last_expiry_s and link.left < end and link.gone > begin)
            for link in links
        )

    # ---------------------------------------------------------------------------------- messages

    def owed(self, message):
        """Return the subscriptions that are owed a message, unless one of ``ends`` applies."""
        if not (message.qos and message.has_id):
            return []
        return [
            one
            for one in self.takers[message]
            if one.qos
            and one.granted < message.sent
            and message.accepted < min(one.removed, one.lowered)
        ]

    def ends(self, message, subscription, until):
        """Return the documented reasons for which a message may have been dropped by ``until``."""
        client, begin = subscription.client, message.sent
        links = self.evidence.links_in(client, begin, until)
        consumer = subscription.group or client
        possible = {
            manual.EXPIRED: begin + self.evidence.lifetime_s(message)[0] <= until + 0.01,
            manual.SUPERSEDED: self._may_be_superseded(message, subscription, until),
            manual.UNSUBSCRIBED: subscription.removed < until
            or (subscription.lowered < until and message.publisher == client),
            manual.LAST_MEMBER: subscription.group
            and (
                not subscription.qos or subscription.lowered < until or subscription.granted == inf
            ),
            manual.RETENTION: self.limits_on(message, consumer, until),
            manual.REJECTED: any(one.is_rejected for one in message.arrivals_at(client)),
            manual.FORBIDDEN: self._may_be_forbidden(message, subscription, until),
            manual.TOO_LARGE: any(
                one.packet_max < message.size + PACKET_OVERHEAD_BYTES for one in links
            ),
            manual.NEVER_ACKNOWLEDGED: self._may_have_no_attempts(message, subscription, until),
            manual.QUEUE_FULL: self._may_overflow(message, subscription, links),
        }
        found = {sentence for sentence, is_possible in possible.items() if is_possible}
        return found | {cause.sentence for cause in self.causes(client, subscription.asked, until)}

    def _may_be_forbidden(self, message, subscription, until):
        """Whether the ACL may have dropped a message.

        A denied group member must not drop a queued message that another member may read.

        The exception is a QoS 2 message that may have been in flight to the member.
        """
        client, group, evidence = subscription.client, subscription.group, self.evidence

        def is_denied(who):
            return any(self.time.denials(who, message.topic, message.sent, until))

        def may_not_want(one):
            has_left = min(one.removed, one.lowered) < until
            return has_left or is_denied(one.client) or self.causes(one.client, one.asked, until)

        if not group:
            return is_denied(client)
        if not (is_denied(client) or any(self.time.exclusions(client, group, message.sent, until))):
            return False
        is_member = not all(self.time.exclusions(client, group, message.sent, until))
        is_queued = any(
            one.group == group
            and self.is_certain(one, message)
            and all(link.expiry_s for link in evidence.links[one.client])
            and not (is_member and may_not_want(one))
            for one in self.owed(message)
        )
        may_be_in_flight = message.qos == 2 and any(
            link.left < until
            and not all(self.time.exclusions(client, group, message.sent, link.gone))
            for link in evidence.links_in(client, message.sent, until)
        )
        return may_be_in_flight or not is_queued

    def limits_on(self, message, consumer, until):
        """Return the limits that may have deleted a message before a consumer had it."""
        found = self.backlogs.necessary(consumer, message.sent, until) & HISTORY_LIMITS
        is_young = message.sent + self.time.lowest("max_age") > until + 0.01
        return found - {"max_age"} if is_young else found

    def _may_be_superseded(self, message, subscription, until):
        if not any("keep" in rule for rule in self.time.rules(message.topic, message.sent, until)):
            return False
        if subscription.group and self._may_be_followed_by_older(message, subscription.group):
            return True
        return message.copies > 1 or any(
            other.topic == message.topic and other is not message and other.sent < until
            and other.routed > message.sent
            and (other.link is not message.link or other.sent > message.sent or other.copies > 1)
            for other in self.takers
        )  # fmt: skip

    def _may_be_followed_by_older(self, message, group):
        """Whether an older message may have been requeued after this one, from another shard."""
        evidence, members = self.evidence, self.members(group)
        return any(self.time.values("shards")) and any(
            other.topic == message.topic and other.sent < message.sent
            and any(one.group == group for one in takers)
            and not any(
                one.link.client in members and evidence.answer_stored(one) < message.sent
                for one in other.arrivals
            )
            for other, takers in self.takers.items()
        )  # fmt: skip

    def _may_have_no_attempts(self, message, subscription, until):
        limit = self.time.lowest("max_delivery_attempts", message.sent, until)
        if limit == inf:
            return False
        clients = self.members(subscription.group) or {subscription.client}
        links = (
            link for one in clients for link in self.evidence.links_in(one, message.sent, until)
        )
        return sum(link.alive < until for link in links) >= limit

    def members(self, group):
        return self.evidence.members(group)

    def keeps_latest(self, message):
        return all("keep" in rule for rule in self.time.rules(message.topic, 0, inf))

    def _is_on_disk(self, message, group):
        """Whether a group has only persistent members, and one of them QoS 1 or 2 for a message."""
        links = (link for name in self.members(group) for link in self.evidence.links[name])
        return all(link.expiry_s for link in links) and any(
            one.group == group and self.is_certain(one, message) for one in self.owed(message)
        )

    def _may_have_come_late(self, message, clients):
        """Whether a lagging shard may have read a message after a later SUBSCRIBE of a client."""
        if not any(self.time.values("shards")):
            return False
        read = self.time.by(message.routed)
        return any(
            one.takes(message)
            for client in clients
            for one in self.evidence.subscriptions_of(client, message.routed, read)
        )

    def _may_overflow(self, message, subscription, links):
        if not subscription.group and all(link.expiry_s for link in links):
            return False
        clients = self.members(subscription.group) or {subscription.client}
        if subscription.group and self._is_on_disk(message, subscription.group):
            return False
        if self.time.lowest("max_total_queued_bytes") < inf:
            return True  # later messages, also those for other clients, may displace it
        before = [
            other
            for other, takers in self.takers.items()
            if other.sent <= message.routed
            and (
                other.retain
                or any(one.client in clients for one in takers)
                or self._may_have_come_late(other, clients)
            )
        ]
        if not subscription.group and self.keeps_latest(message):
            # it takes the place of an older one, once the window is full
            before = [one for one in before if one.topic != message.topic or one.retain]
        for feed in (one for link in links for one in link.feeds.values()):  # in the same queue
            before += (one for one in self.takers if one.sent <= message.routed and feed.takes(one))
        count = sum(one.copies + 4 * one.retain for one in before) * 2  # own and shared
        size = sum((one.size + OVERHEAD_BYTES) * one.copies for one in before)
        return count > self.time.lowest("max_queued_messages", default=65_000) or size > (
            self.time.lowest("max_queued_bytes")
        )
