"""Computes lower and upper bounds of each backlog, to decide whether a limit could delete from it.

A limit counts as *necessary* for a session if the upper bound of its backlog exceeds the limit.
Under a limit of the whole history, backlogs that are certainly larger must be deleted first.
"""

from collections import defaultdict
from functools import cached_property
from math import inf
from typing import NamedTuple

from tests.simulation.facts import Called, CallEnded
from tests.simulation.oracle import manual
from tests.simulation.oracle.timeline import GRACE_S, matches

SINK = "$sink"
HANDLERS = "$inline"
OVERHEAD_BYTES = 160
"""An upper bound of a message's stored size beyond its payload, with properties and encryption."""
EVENT_BYTES = 500
EVENTS_A_LINK = 3
"""``connected``, ``disconnected``, and the end of a session."""
STALE_SLACK_S = 0.1
"""A limit acts on what it has counted a moment ago."""
MOMENTS_MAX = 60
"""A long run is checked in about this many intervals, each with all messages queued during it."""
LIMITS = ("max_held_messages", "max_held_bytes", "max_messages", "max_bytes", "max_age")


class Holding(NamedTuple):
    """A message or event that may be in a consumer's backlog from ``begin`` to ``end``.

    what: identifies the message across consumers.
    told: the latest time of its receipt, which may be long after ``end``.
    """

    what: object
    begin: float
    end: float
    count: int
    size: int
    told: float = inf


def _amount(holdings, option):
    return sum(one.count * (one.size if option.endswith("bytes") else 1) for one in holdings)


class Backlogs:
    """The bounds for each consumer: a client, a shared subscription, SINK or all HANDLERS."""

    def __init__(self, evidence):
        self._evidence = evidence
        self._time = evidence.time
        self.takers = {message: evidence.met(message) for message in evidence.messages.values()}
        """Message -> the subscriptions that may have matched it."""

    # ---------------------------------------------------------------------------------- the most

    @cached_property
    def holdings(self):
        """Consumer -> what it may be owed with QoS 1 or 2."""
        held = defaultdict(list)
        for message, takers in self.takers.items():
            if not message.qos or message.is_refused:
                continue
            ends = {}
            for one in takers:
                if one.qos or self._joins_backlog(one, message):
                    consumer = one.group or one.client
                    ends[consumer] = self._end(message, one)
            if self.is_for_sink(message):
                ends[SINK] = self._posted(message)
            for consumer, told in ends.items():
                end, size = min(told, self._stale(message, consumer)), message.size + OVERHEAD_BYTES
                held[consumer].append(
                    Holding(message, message.sent, end, message.copies, size, told)
                )
        for reader in {one.client for one in self._evidence.subscriptions if one.name[:2] == "$e"}:
            held[reader] += self._events(reader, dict(held))
        if of_handlers := self._of_handlers():
            held[HANDLERS] = of_handlers
        return held

    def _of_handlers(self):
        """A message may be queued until each handler has ended its last call for the message."""
        ends = {one.call: one.at for one in self._evidence.of(CallEnded)}
        last_ends = defaultdict(dict)
        for one in self._evidence.of(Called):
            last_ends[one.handler][one.key] = ends.get(one.call, inf)
        held = []
        for message in self.takers if last_ends else ():
            end = self._time.by(max(one.get(message.key, inf) for one in last_ends.values()))
            size = message.size + OVERHEAD_BYTES
            if message.qos and not message.is_refused:
                held.append(Holding(message, message.sent, end, message.copies, size))
        return held

    def _joins_backlog(self, subscription, message):
        """Whether a subscription with QoS 0 may still have the backlog of its earlier QoS."""
        evidence = self._evidence
        has_backlog = any(
            one.qos and (one.client, one.name) == (subscription.client, subscription.name)
            and one.asked < subscription.asked
            for one in evidence.subscriptions
        ) and evidence.served(subscription.client, subscription.asked) > message.sent  # fmt: skip
        return has_backlog and evidence.grants(manual.JOINS_BACKLOG)

    def _end(self, message, subscription):
        evidence, client = self._evidence, subscription.client
        if subscription.group:
            return self._time.ended
        end = evidence.served(client, message.routed)
        arrivals = message.arrivals_at(client)
        is_only_one = len(self.takers[message]) == 1 or not any(
            s.group for s in self.takers[message]
        )
        if arrivals and message.copies == 1 and is_only_one and not message.retain:
            end = min(end, evidence.settled(arrivals[-1]))
        for link in evidence.links[client]:
            if link.clean_start and link.opened > message.routed:
                end = min(end, link.accepted)
        return end

    def _stale(self, message, client):
        """Return when a message has certainly expired or is superseded, and was never in flight."""
        evidence, time = self._evidence, self._time
        if client[0] == "$" or message.copies > 1 or time.restores:
            return inf
        at = message.routed + evidence.lifetime_s(message)[1]
        for newer, takers in self.takers.items():
            if (
                newer.topic == message.topic and newer.qos and message.accepted < newer.sent
                and newer.accepted < at and evidence.lifetime_s(newer)[0] == inf
                and all("keep" in rule for rule in time.rules(message.topic, message.sent, inf))
                and any(
                    one.client == client and one.qos and not one.group
                    and one.granted < message.sent and one.changed > newer.accepted
                    for one in takers
                )
            ):  # fmt: skip
                at = newer.accepted
        links = evidence.links_in(client, message.sent, at + STALE_SLACK_S)
        is_offline = all(one.left < message.sent - 0.05 and one.how == "closed" for one in links)
        is_calm = not time.has_trouble(message.sent - GRACE_S, at + STALE_SLACK_S)
        return at + STALE_SLACK_S if is_offline and is_calm else inf

    def is_for_sink(self, message):
        sinks = (one for sinks in self._time.values("sinks", default={}) for one in sinks.values())
        return any(matches(name, message.topic) for sink in sinks for name in sink["filters"])

    def _posted(self, message):
        key = message.key.encode()
        posts = [self._time.by(post.at) for post in self._evidence.posts if post.key == key]
        return posts[-1] if len(posts) >= message.copies else inf

    def _events(self, reader, held):
        """Return the events that a reader may be owed.

        Receipts for the backlog of a deleted session are left out: they wait for their readers.
        """
        evidence, found = self._evidence, []

        def add(begin, last, count):
            end = evidence.served(reader, last)
            found.append(Holding((reader, len(found)), begin, end, count, EVENT_BYTES))

        for links in evidence.links.values():
            for link, following in zip(links, [*links[1:], None], strict=True):
                add(link.opened, link.gone, EVENTS_A_LINK - 1)
                add(link.opened, following.gone if following else inf, 1)
        names = [name for names in self._time.values("receipts", default=()) for name in names]
        wanted = {
            one for one in self.takers if one.qos and any(matches(n, one.topic) for n in names)
        }
        for message in (one for one in self.takers if one in wanted):
            if not any(self._has_backlog(one, message) for one in self.takers[message]):
                add(message.sent, message.routed, message.copies)
        for consumer, holdings in held.items():
            for one in holdings:
                if one.what in wanted and (begin := self._first_receipt(consumer, one.what)) < inf:
                    add(begin, one.told, one.count)
        return found

    def _has_backlog(self, subscription, message):
        """Whether a message certainly went to a persistent session that was offline."""
        links = self._evidence.links[subscription.client]
        earlier = [link for link in links if link.opened < message.routed]
        return (
            subscription.qos
            and subscription.link is earlier[-1]
            and subscription.granted < message.sent
            and subscription.changed > message.routed
            and subscription.link.last_expiry_s > self._time.last
            and not any(answer.name == "forget" for answer in self._evidence.answers)
            and not self._is_beyond(subscription.client, message)
        )

    def _is_beyond(self, client, message):
        """Whether earlier messages may have made a limit reset the session."""
        earlier = [
            one
            for one, takers in self.takers.items()
            if (
                one.sent < message.sent
                or (one.link is not message.link and one.sent < message.routed)
            )
            and any(s.client == client for s in takers)
        ]
        others = (self._time.lowest(option) for option in LIMITS[1:])
        return len(earlier) > self._time.lowest(LIMITS[0]) or min(others) < inf

    def _first_receipt(self, consumer, message):
        """Return when a receipt may be made, unless it is for the backlog of a deleted session."""
        evidence = self._evidence
        has_rules = any(self._time.rules(message.topic, message.sent, inf))
        if consumer.startswith("$") or has_rules or message.expiry_s != inf:
            return message.sent
        links = evidence.links_in(consumer, message.sent, inf)
        links = [link for link in links if link.left > message.sent or not link.last_expiry_s]
        return max(message.sent, links[0].opened) if links else inf

    def most(self, consumer, at, until=0.0):
        """Return what may be in a consumer's backlog at ``at``, or at any time up to ``until``."""
        until = max(at, until)
        return [
            one for one in self.holdings.get(consumer, ()) if one.begin <= until and at < one.end
        ]

    # --------------------------------------------------------------------------------- the least

    def least(self, client, at):
        """Return the messages that a client is certainly owed, unless its session was deleted."""
        evidence, found = self._evidence, []
        if evidence.links_in(client, at + GRACE_S, self._time.by(at)):
            return found
        for one in self.most(client, at):
            message = one.what
            if type(message) is tuple or message.accepted > at or not message.has_id:
                continue
            is_steady = any(
                s.client == client and s.qos and not s.group
                and s.granted < message.sent and s.changed > at
                for s in self.takers[message]
            )  # fmt: skip
            if (
                is_steady
                and not evidence.links_in(client, message.sent + GRACE_S, self._time.by(at))
                and all(a.at > self._time.by(at) for a in message.arrivals_at(client))
                and evidence.lifetime_s(message)[0] == inf
                and not any(self._time.denials(client, message.topic, message.sent, at))
                and not any(self._time.rules(message.topic, message.sent, at))
            ):
                found.append(Holding(message, one.begin, one.end, 1, message.size))
        return found

    # ------------------------------------------------------------------------------------ limits

    @cached_property
    def _moments(self):
        """The times at which a limit may have become necessary."""
        times = {one.begin for holdings in self.holdings.values() for one in holdings}
        times |= {link.opened for links in self._evidence.links.values() for link in links}
        times |= {up.at for up in self._time.ups}
        times = sorted(times)
        # of the messages of a burst, the last has the largest backlog
        times = [at for at, then in zip(times, [*times[1:], inf], strict=True) if then - at > 1e-5]
        return [0.0, *times[:: len(times) // MOMENTS_MAX + 1]]

    @cached_property
    def dangers(self):
        """Consumer -> (option, begin, end) for the periods in which a limit may apply."""
        found = defaultdict(list)
        if all(self._time.lowest(option) == inf for option in LIMITS):
            return found
        moments = self._moments
        for at, following in zip(moments, [*moments[1:], self._time.last], strict=False):
            end = self._time.by(following)
            most = {one: self.most(one, at, following - 1e-4) for one in self.holdings}
            for option in LIMITS[:4]:
                limit = self._time.lowest(option, at, end)
                for consumer in self._beyond(option, limit, most, at) if limit < inf else ():
                    found[consumer].append((option, at - 1e-3, end))
        for consumer, holdings in self.holdings.items():
            for one in holdings:
                begin = one.begin + self._time.lowest("max_age", one.begin, one.end) - 0.01
                if begin < one.end:
                    found[consumer].append(("max_age", begin, self._time.by(one.end)))
        return found

    def _beyond(self, option, limit, most, at):
        amounts = {consumer: _amount(holdings, option) for consumer, holdings in most.items()}
        if option.startswith("max_held"):
            return [consumer for consumer, amount in amounts.items() if amount > limit]
        if sum(amounts.values()) <= limit:
            return []
        if "skip" in self._time.values("on_history_pruned"):
            return [consumer for consumer, amount in amounts.items() if amount]
        least = {name: _amount(self.least(name, at), option) for name in most if name[0] != "$"}
        return [
            consumer
            for consumer, amount in amounts.items()
            if amount and self._rest(option, most, least, consumer) > limit
        ]

    def _rest(self, option, most, least, consumer):
        """Return an upper bound of the history's size once all larger backlogs are deleted."""
        own = _amount(most[consumer], option)
        has_copies = any(self._time.values("shards"))  # of a group
        kept = {
            (one.what, other) if has_copies and other.startswith("$share") else one.what: one
            for other, holdings in most.items()
            if other == consumer or (other != SINK and least.get(other, 0) <= own)
            for one in holdings
        }
        of_sink = (one for one in most.get(SINK, ()) if one.what not in kept)
        return _amount(kept.values(), option) + min(_amount(of_sink, option), own)

    def necessary(self, consumer, begin, end):
        """Return the limits that may have deleted a consumer's messages between two times."""
        return {
            option
            for option, first, last in self.dangers.get(consumer, ())
            if first <= end and last >= begin
        }
