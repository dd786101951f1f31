"""Turns the recorded facts into the objects that the oracle's rules check.

A *link* is one connection, and an *arrival* is a PUBLISH that a client has read. A client cannot
know exactly when the broker acts. So most changes have two times: from the first they *may* be in
effect, and from the second they *certainly* are. A time of ``inf`` means never.
"""

import json
from bisect import bisect_left, bisect_right
from collections import defaultdict
from dataclasses import dataclass, field
from functools import cached_property
from math import inf
from typing import NamedTuple

from broker_ext.wire import Properties, Property
from tests.simulation.facts import Asked, Closed, Copied, Got, Pace, Posted, Sent, Stopping, Trouble
from tests.simulation.oracle.feeds import Feed, identifiers_of
from tests.simulation.oracle.spans import Spans
from tests.simulation.oracle.timeline import QUIET_S, Timeline, first_free, matches

FAILED = 0x80
WITH_WILL = 0x04
SLACK_S = 0.05
"""A link may end at the broker so much earlier than at its client."""
PAUSE_S = 0.5
"""A PUBLISH whose answer takes longer has been held up."""
NO_PROPERTIES = Properties(())


class Finding(NamedTuple):
    """A violation of a promise.

    rule: a name for the kind of fault.

    client, message: what it is about, if anything.
    known: the open fault that explains it (``known``).
    """

    rule: str
    text: str
    at: float
    client: str = ""
    message: Message | None = None
    known: str = ""


@dataclass(eq=False)
class Link:
    """One connection of a client.

    opened, accepted: the times of CONNECT, and of a CONNACK that accepts it.

    left: when it ended for the client.
    alive: up to here the broker certainly had it, if it was accepted.
    gone: from here on the broker certainly does not have it.
    dismissed: when its client read a DISCONNECT.
    replaced: when a later link of its client was accepted.
    pings, pongs: the times of its PINGREQs and PINGRESPs.
    expiry_s: of its session. last_expiry_s: the same after its DISCONNECT.
    resume: the User Property of its CONNACK.
    repeats_reset: its CONNACK has Session Present 1, but reports a reset. ``is_present`` is false.
    feeds: Subscription Identifier -> the feed of a follower.
    """

    number: int
    client: str
    address: int
    version: int
    clean_start: bool
    expiry_s: float
    window: float
    packet_max: float
    opened: float
    accepted: float = inf
    is_refused: bool = False
    is_present: bool = False
    resume: str = ""
    repeats_reset: bool = False
    has_token: bool = False
    left: float = inf
    how: str = ""
    alive: float = 0.0
    gone: float = inf
    replaced: float = inf
    last_expiry_s: float = inf
    dismissed: float = inf
    disconnect: Sent | None = None
    will: Message | None = None
    will_delay_s: float = 0
    pings: list = field(default_factory=list)
    pongs: list = field(default_factory=list)
    paces: list = field(default_factory=list)
    arrivals: list = field(default_factory=list)
    packets: list = field(default_factory=list)
    feeds: dict = field(default_factory=dict)

    def __str__(self):
        return f"{self.client}#{self.number}"

    @property
    def is_accepted(self):
        return self.accepted < inf

    @property
    def has_said_goodbye(self):
        return self.disconnect is not None and self.disconnect.packet.reason != WITH_WILL

    @property
    def is_silent(self):
        """Whether the client has settled no delivery. Otherwise the broker may claim ahead."""
        return not any(
            one.answered < inf or (one.message and one.message.qos and not one.packet.qos)
            for one in self.arrivals
        )

    @property
    def watched(self):
        """The time until which the client was reading, and so would have noticed a disconnect."""
        deaf = (begin for begin, end in self.spans("deaf") if end + SLACK_S > self.left)
        return min(deaf, default=self.left)

    def spans(self, *paces):
        ends = [*(pace.at for pace in self.paces[1:]), inf]
        return [
            (one.at, end) for one, end in zip(self.paces, ends, strict=False) if one.pace in paces
        ]


@dataclass(eq=False)
class Message:
    """A published message or a will.

    sent: the time of its first PUBLISH.
    accepted: the time of its first successful PUBACK or PUBREC.
    routed: the time by which the broker has routed the message, if it ever does.
    copies: how often the broker may have routed it, because the publisher resent it.
    has_id: whether its payload or its topic identifies the message.
    has_correlation: whether its Correlation Data identifies the message.
    reason: the Reason Code of its last acknowledgement.
    """

    key: str
    topic: str
    qos: int
    retain: bool
    size: int
    link: Link
    sent: float
    expiry_s: float = inf
    has_id: bool = True
    has_correlation: bool = False
    is_will: bool = False
    copies: int = 1
    accepted: float = inf
    is_refused: bool = False
    reason: int = 0
    routed: float = inf
    last_link: Link | None = None
    arrivals: list = field(default_factory=list)

    def __str__(self):
        return f"{self.key} ({self.topic}, QoS {self.qos})"

    @property
    def publisher(self):
        return self.link.client

    def arrivals_at(self, client):
        return [one for one in self.arrivals if one.link.client == client]


@dataclass(eq=False, slots=True)
class Arrival:
    """A PUBLISH that a client has read.

    message: None = it is an event, belongs to a feed, or has no payload.
    answered: the time of its PUBACK or PUBREC. released: that of the broker's PUBREL.
    completed: when the client had sent all that it has to.
    """

    link: Link
    at: float
    packet: object
    message: Message | None
    answered: float = inf
    is_rejected: bool = False
    released: float = inf
    completed: float = inf


@dataclass(eq=False)
class Subscription:
    """One topic filter of a SUBSCRIBE.

    asked, granted: the times of SUBSCRIBE and SUBACK.

    name: as the client wrote it. group: the same for a shared subscription, else "".
    changed: when the client next asked for anything about this filter.
    removed: when it next asked to unsubscribe. lowered: or for QoS 0, or for No Local.
    until: from here on it is certainly not in force.
    answer: the time and the Reason Code of its SUBACK, also if that refuses it.
    """

    link: Link
    name: str
    qos: int
    no_local: bool
    retain_handling: int
    asked: float
    granted: float = inf
    changed: float = inf
    removed: float = inf
    lowered: float = inf
    until: float = inf
    answer: tuple[float, int] = (inf, 0)

    @property
    def client(self):
        return self.link.client

    @property
    def group(self):
        return self.name if self.name.startswith("$share/") else ""

    @property
    def topic_filter(self):
        return self.name.split("/", 2)[2] if self.group else self.name

    def takes(self, message):
        is_own = self.no_local and message.publisher == self.client
        return not is_own and matches(self.topic_filter, message.topic)


@dataclass(eq=False)
class _Unsubscription:
    link: Link
    name: str
    asked: float
    granted: float = inf
    answer: tuple[float, int] = (inf, 0)


def _is_refused(request):
    _, reason = request.answer
    return reason >= FAILED


class Event(NamedTuple):
    """A message under ``$events/``, as a client has read it."""

    at: float
    reader: str
    fields: dict


def key_of(publish):
    """Return the key that identifies a message, or "" if it has none."""
    return (publish.payload.partition(b" ")[0] or publish.topic.partition(b"/empty/")[2]).decode()


class Evidence:
    """The facts of a run, indexed for the rules.

    links: client -> its connections, in order.
    requests: client -> filter -> its subscribe and unsubscribe requests that were not refused.
    refused: the refused subscriptions.
    feeds: the subscriptions of followers, which are not among ``subscriptions``.
    """

    def __init__(self, facts, reached):
        self.reached = reached
        self._kinds = defaultdict(list)
        self.time = Timeline(facts)
        self.links = defaultdict(list)
        self.messages = {}
        self.subscriptions = []
        self.refused = []
        self.feeds = []
        self.requests = defaultdict(lambda: defaultdict(list))
        self._members = defaultdict(set)
        self.events = []
        self.strangers = []
        """Arrivals that nobody has published."""
        self.answers = [fact for fact in facts if type(fact) is Asked]
        self.posts = [fact for fact in facts if type(fact) is Posted]
        self._by_number = {}
        self._requests = []
        self._awaited = {}
        self._deliveries = {}
        self._published = defaultdict(list)
        for fact in facts:
            self._read(fact)
        for links in self.links.values():
            self._bound_links(links)
        for message in self.messages.values():
            self._bound_message(message)
        self._bound_subscriptions()
        self._index()
        self._served = {}

    def of(self, kind):
        """Return the facts of a kind."""
        return self._kinds[kind]

    def link(self, number):
        return self._by_number[number]

    def grants(self, sentence):
        """Return whether there is an exemption (``sentence`` is not None), and count its use."""
        if sentence is not None:
            self.reached[sentence.name] += 1
        return sentence is not None

    # ----------------------------------------------------------------------------- reading facts

    def _read(self, fact):
        kind = type(fact)
        self._kinds[kind].append(fact)
        if kind in (Sent, Got):
            name = f"_{kind.__name__}_{type(fact.packet).__name__}".lower()
            if fact.link not in self._by_number:
                self._open(fact)
            link = self._by_number[fact.link]
            link.packets.append(fact)
            if (read := getattr(self, name, None)) is not None:
                read(link, fact.at, fact.packet)
        elif kind is Closed and fact.link in self._by_number:
            link = self._by_number[fact.link]
            if link.left == inf:
                link.left, link.how = fact.at, fact.how
        elif kind is Pace:
            self._by_number[fact.link].paces.append(fact)

    def _open(self, fact):
        connect = fact.packet
        given = connect.properties or NO_PROPERTIES
        expiry_s = 0 if connect.clean_start else inf
        if connect.version == 5:
            expiry_s = given.get(Property.SESSION_EXPIRY_INTERVAL, 0)
        limit_s = self.time.lowest("session_expiry_interval", fact.at, fact.at)
        inflight_max = max(self.time.values("max_inflight", fact.at, fact.at, 100), default=100)
        link = self._by_number[fact.link] = Link(
            fact.link,
            connect.client_id.decode(),
            fact.link,
            connect.version,
            connect.clean_start,
            min(expiry_s, limit_s),
            min(given.get(Property.RECEIVE_MAXIMUM, inf), inflight_max),
            given.get(Property.MAXIMUM_PACKET_SIZE, inf),
            fact.at,
        )
        link.last_expiry_s = link.expiry_s
        link.has_token = (connect.password or b"").count(b".") == 2
        self.links[link.client].append(link)
        if (will := connect.will) is not None:
            key = will.payload.partition(b" ")[0].decode()
            link.will = self.messages[key] = Message(
                key, will.topic.decode(), will.qos, will.retain, len(will.payload), link, fact.at
            )
            link.will.is_will = True
            link.will_delay_s = (will.properties or NO_PROPERTIES).get(
                Property.WILL_DELAY_INTERVAL, 0
            )

    def _got_connack(self, link, at, packet):
        link.is_refused = packet.reason != 0
        if not link.is_refused:
            user = dict((packet.properties or NO_PROPERTIES).all(Property.USER_PROPERTY))
            link.resume = user.get(b"resume", b"").decode()
            link.repeats_reset = packet.session_present and user.get(b"reset") == b"repeated"
            link.accepted, link.is_present = at, packet.session_present and not link.repeats_reset

    def _sent_pingreq(self, link, at, _packet):
        link.pings.append(at)

    def _got_pingresp(self, link, at, _packet):
        if len(link.pongs) < len(link.pings):  # a client that is not read gets PINGRESP unasked
            link.pongs.append(at)

    def _got_disconnect(self, link, at, _packet):
        link.dismissed = at

    def _sent_disconnect(self, link, at, packet):
        link.disconnect = Sent(at, link.number, packet)
        given = packet.properties or NO_PROPERTIES
        link.last_expiry_s = given.get(Property.SESSION_EXPIRY_INTERVAL, link.expiry_s)

    def _sent_publish(self, link, at, packet):
        given = packet.properties or NO_PROPERTIES
        earlier = self._awaited.get((link.client, packet.packet_id)) if packet.dup else None
        key = key_of(packet) or f"empty{len(self.messages)}"
        message = self.messages.get(key) if key_of(packet) else earlier
        if message is None:
            message = self.messages[key] = Message(
                key, packet.topic.decode(), packet.qos, packet.retain, len(packet.payload), link, at
            )
            self._published[link].append(message)
            message.has_id = bool(key_of(packet))
            message.expiry_s = given.get(Property.MESSAGE_EXPIRY_INTERVAL, inf) or 1
            message.has_correlation = given.get(Property.CORRELATION_DATA) == key.encode()
        else:
            was_copied = any(one.at > message.sent for one in self.of(Copied))
            was_restored = was_copied or self.time.restores_in(message.sent, at)
            if packet.qos == 1 or not link.is_present or was_restored:
                message.copies += 1
                message.routed = inf  # a client may have died between a PUBACK and its own note
            if link.version != message.link.version:  # the copies differ
                message.has_correlation = False
                message.expiry_s = -abs(message.expiry_s)
            left_s = given.get(Property.MESSAGE_EXPIRY_INTERVAL, inf) or 1
            if left_s < abs(message.expiry_s):  # it is repeated with the time that is left
                message.expiry_s = -min(abs(message.expiry_s), at + left_s - message.sent)
        message.last_link = link
        if packet.qos:
            self._awaited[link.client, packet.packet_id] = message
        else:
            message.routed = self.time.by(at)

    def _got_puback(self, link, at, packet):
        message = self._awaited.get((link.client, packet.packet_id))
        if type(message) is Message and message.routed == inf:
            message.routed, message.reason = at, packet.reason
            if packet.reason < FAILED:
                message.accepted = min(message.accepted, at)
            else:
                message.is_refused = message.copies == 1 and link is message.link

    _got_pubrec = _got_puback

    def _sent_subscribe(self, link, at, packet):
        if (feed := Feed.of(link, at, packet)) is not None:
            for earlier in link.feeds.values():
                earlier.replaced = min(earlier.replaced, at)
            (identifier,) = identifiers_of(packet)
            link.feeds[identifier] = self._awaited[link.client, packet.packet_id] = feed
            self.feeds.append(feed)
            return
        made = [
            Subscription(link, name.decode(), bits & 3, bool(bits & 4), bits >> 4 & 3, at)
            for name, bits in packet.filters
        ]
        self._awaited[link.client, packet.packet_id] = made
        self._requests += made

    def _sent_unsubscribe(self, link, at, packet):
        made = [_Unsubscription(link, name.decode(), at) for name in packet.filters]
        self._awaited[link.client, packet.packet_id] = made
        self._requests += made

    def _got_suback(self, link, at, packet):
        requests = self._awaited[link.client, packet.packet_id]
        if type(requests) is Feed:
            requests.read_suback(at, packet)
            return
        for request, reason in zip(requests, packet.reasons or [0] * len(requests), strict=True):
            request.answer = at, reason
            if not _is_refused(request):
                request.granted, request.qos = at, reason

    _got_unsuback = _got_suback

    def _got_publish(self, link, at, packet):
        is_event = packet.topic.startswith(b"$events/")
        key = key_of(packet)
        arrival = Arrival(link, at, packet, None if is_event else self.messages.get(key))
        link.arrivals.append(arrival)
        earlier = self._deliveries.get((link.client, packet.packet_id))
        self._deliveries[link.client, packet.packet_id] = arrival
        feeds = [link.feeds[one] for one in identifiers_of(packet) if one in link.feeds]
        if feeds and (arrival.message or not key):
            feeds[0].read_publish(at, packet, arrival.message)
            arrival.message = None
        elif arrival.message is not None:
            arrival.message.arrivals.append(arrival)
        elif not is_event:
            self.strangers += [arrival] if key else []
        elif not (packet.dup and earlier and earlier.packet.payload == packet.payload):
            self.events.append(Event(at, link.client, json.loads(packet.payload)))

    def _sent_puback(self, link, at, packet):
        arrival = self._deliveries[link.client, packet.packet_id]
        arrival.answered, arrival.is_rejected = at, packet.reason >= FAILED
        if arrival.packet.qos == 1 or arrival.is_rejected:
            arrival.completed = at

    _sent_pubrec = _sent_puback

    def _got_pubrel(self, link, at, packet):
        if (arrival := self._deliveries.get((link.client, packet.packet_id))) is not None:
            arrival.released = min(arrival.released, at)

    def _sent_pubcomp(self, link, at, packet):
        if (arrival := self._deliveries.get((link.client, packet.packet_id))) is not None:
            arrival.completed = min(arrival.completed, at)

    # ------------------------------------------------------------------------------------ bounds

    def _bound_links(self, links):
        time, replaced = self.time, inf
        for link in reversed(links):
            link.replaced, replaced = replaced, min(replaced, link.accepted)
            down = time.next_down(link.opened)
            noticed = inf if link.how == "vanished" else time.by(link.left)
            link.gone = min(noticed, link.replaced, time.next_up(down))
            deaf = (begin for begin, _ in link.spans("deaf"))
            stops = (one for one in self.of(Stopping) if link.client in one.clients)
            stop = next((one.at for one in stops if one.at > link.opened), inf)
            link.alive = min(link.left, link.dismissed, down, stop, *deaf)
            if time.is_slow:  # a client may learn of the end much later
                link.alive = [link.opened, *link.pings][len(link.pongs)]

    def _bound_message(self, message):
        if message.is_will:
            link = message.link
            recovery_s = max(self.time.values("will_recovery_delay", default=150))
            message.sent = min(link.alive, self.time.last)
            wait_s = link.will_delay_s + recovery_s + 2
            message.routed = self.time.by(link.gone, wait_s)
            for restored in self.time.restores:  # a backup has the wills of its time
                if link.opened < restored.made and restored.made - QUIET_S < message.routed:
                    message.routed = max(message.routed, self.time.by(restored.at, wait_s))
            if self.time.is_slow and message.arrivals:
                message.routed = message.arrivals[0].at
            message.is_refused = link.is_refused and not self._may_have_left_will(link)
        elif message.routed == inf or message.copies > 1:
            message.routed = min(message.routed, self._taken_by(message))
        if any(self.time.denials(message.publisher, message.topic, message.sent, message.routed)):
            message.accepted = inf  # MQTT 3.1.1 acknowledges what the ACL denies

    def _taken_by(self, message):
        """A shard in trouble may write a message to the log after the end of its connection."""
        time, gone = self.time, message.last_link.gone
        is_late = any(time.values("shards")) and time.has_fault(message.sent, gone)
        return time.by(gone) if is_late and not time.is_slow else gone

    def _may_have_left_will(self, link):
        """A will is stored before the CONNACK, and the process may end before its deletion."""
        deleted = self.time.by(link.left)
        ends = (one for one in self.of(Trouble) if one.what.endswith(("is killed", "is stopped")))
        return self.time.crashes(link.opened, deleted) or any(
            one.begins and link.opened < one.at < deleted for one in ends
        )

    def _bound_subscriptions(self):
        requests = [one for one in self._requests if not _is_refused(one)]
        self.subscriptions = [one for one in requests if type(one) is Subscription]
        self.refused = [
            one for one in self._requests if _is_refused(one) and type(one) is Subscription
        ]
        for one in requests:
            self.requests[one.link.client][one.name].append(one)
        for one in self.subscriptions:
            self._bound_subscription(one)
        for restored in self.time.restores:
            for one in [one for one in self.subscriptions if one.asked < restored.made]:
                if restored.made - QUIET_S < self.time.by(one.until) and one.until < inf:
                    again = Subscription(one.link, one.name, one.qos, one.no_local, 2, restored.at)
                    self._bound_subscription(again)
                    self.subscriptions.append(again)

    def _bound_subscription(self, one):
        for later in self.requests[one.client][one.name]:
            if later.asked > one.asked:
                one.changed = min(one.changed, later.asked)
                one.until = min(one.until, later.granted)
                if type(later) is _Unsubscription:
                    one.removed = min(one.removed, later.asked)
                elif not later.qos or later.no_local > one.no_local:
                    one.lowered = min(one.lowered, later.asked)
        for link in self.links[one.client]:
            if link.clean_start and link.opened > one.asked:
                one.until = min(one.until, link.accepted)
            if link.is_accepted and not link.expiry_s and link.left > one.asked:
                one.until = min(one.until, link.gone)

    def _index(self):
        """Build indexes, because a campaign may have thousands of links and subscriptions."""
        self._link_spans = {
            client: Spans((link.opened, link.gone, link) for link in links)
            for client, links in self.links.items()
        }
        series, self._shared = defaultdict(list), defaultdict(list)
        for one in self.subscriptions:
            series[one.client, one.name].append(one)
            if one.group:
                self._members[one.group].add(one.client)
                self._shared[one.client].append(one)
        self._by_client, self._by_filter = defaultdict(list), defaultdict(list)
        for (client, _), same in series.items():
            spans = Spans((one.asked, one.until, one) for one in same)
            self._by_client[client].append(spans)
            self._by_filter[same[0].topic_filter].append(spans)
        self._wildcards = [name for name in self._by_filter if "+" in name or "#" in name]

    # --------------------------------------------------------------------------------- questions

    def met(self, message):
        """Return the matching subscriptions that may have existed when a message was routed."""
        topic = message.topic
        return [
            one
            for name in [topic, *(name for name in self._wildcards if matches(name, topic))]
            for spans in self._by_filter.get(name, ())
            for one in spans.during(message.sent, message.routed)
            if one.asked < message.routed and one.until > message.sent and one.takes(message)
        ]

    def subscriptions_of(self, client, begin=0.0, end=inf):
        """Return the subscriptions of a client that may have been in force between two times."""
        return [one for spans in self._by_client[client] for one in spans.during(begin, end)]

    def members(self, group):
        """Return the clients that have ever asked for a shared subscription."""
        return self._members.get(group, set())

    def shared(self, client, message):
        """Return the shared subscriptions that a client has ever had for a message."""
        return [one for one in self._shared[client] if one.takes(message)]

    def links_in(self, client, begin, end):
        """Return the links of a client that the broker may have had between two times."""
        spans = self._link_spans.get(client)
        return spans.during(begin, end) if spans else []

    def served(self, client, at):
        """Return when a client had certainly received the backlog that it had at ``at``."""
        for link in () if self.time.is_slow else self.links[client]:
            if link.is_accepted and link.left > at:
                if link not in self._served:
                    busy = [(one.at, one.at) for one in link.arrivals]
                    busy += link.spans("withholding", "deaf") + self.time.troubles
                    busy += self._pauses(link)
                    self._served[link] = sorted(busy)
                end = first_free(self._served[link], max(at, link.accepted), QUIET_S)
                if end < min(link.left, self.time.last):
                    return end
        return inf

    def _pauses(self, link):
        """Return when a client was paused as a publisher. Its acknowledgements wait, too."""
        return [
            (one.sent, one.routed)
            for one in self._published[link]
            if one.qos and one.sent + PAUSE_S < one.routed < link.left
        ]

    def settled(self, arrival):
        """Return when the broker has certainly stored that a client has answered an arrival."""
        at = self.answer_stored(arrival)
        return at if at < inf else self.served(arrival.link.client, arrival.at)

    def answer_stored(self, arrival):
        """Like ``settled``, but return inf unless this acknowledgement was certainly read."""
        link, by = arrival.link, self.time.by(arrival.completed)
        if self.time.is_slow:
            return self._committed_behind(link, arrival.completed)
        was_read = by < link.watched or self._has_ended_first(link)
        return by if was_read and not self.time.has_trouble(arrival.completed, by) else inf

    def _has_ended_first(self, link):
        """Whether a client has closed a link that the broker had no cause to end at that moment."""
        is_kicked = any(
            one.since < link.left + SLACK_S and one.at > link.left - SLACK_S
            and link.client in (one.arguments.get("client_id"), one.arguments.get("user"))
            for one in self.answers
        )  # fmt: skip
        is_closed = link.how == "closed" and link.watched == link.left
        return is_closed and not (is_kicked or link.has_token)

    def _committed_behind(self, link, at):
        """Return when the effect of a packet sent at ``at`` was certainly committed.

        A PINGRESP proves that the packet was read, and any later commit then includes its effect.
        """
        ping = bisect_right(link.pings, at)
        if ping >= len(link.pongs) or any(self.time.values("shards", at, at)):
            return inf
        index = bisect_left(self._commits, (link.pongs[ping],))
        _, committed = self._commits[index] if index < len(self._commits) else (inf, inf)
        return committed if committed < self.time.next_down(link.opened) else inf

    @cached_property
    def _commits(self):
        """The times of request and answer, for requests that take a commit."""
        return [
            (one.sent, one.accepted)
            for one in self.messages.values()
            if one.qos == 2 and one.link.expiry_s and one.accepted < one.link.left
        ]

    def may_be_unsent(self, arrival):
        """Whether a retransmission may be of a message that expired before it was first sent."""
        message = arrival.message
        return arrival.packet.dup and message.sent + self.lifetime_s(message)[0] < arrival.at

    def may_be_undone(self, message):
        """Whether a backup that may lack a message was restored after it."""
        time = self.time
        stored = message.accepted if time.is_slow else time.by(message.accepted)
        return any(message.sent < one.at and stored > one.made for one in time.restores)

    def lifetime_s(self, message):
        """Return the least and the most time that a message has until it expires."""
        rules = self.time.rules(message.topic, message.sent, message.routed)
        limits = [rule.get("expire_after", inf) for rule in rules] or [inf]
        later = [
            rule.get("expire_after", inf)
            for rule in self.time.rules(message.topic, message.sent, inf)
        ]
        own = message.expiry_s
        return min(abs(own), *limits, *later), min(own if own > 0 else inf, max(limits))
