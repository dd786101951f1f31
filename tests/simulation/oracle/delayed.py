"""Checks that a delayed message is published once and on time, or is replaced or cancelled (P22).

A *change* is a call that delays or cancels. The changes of a key take effect one after the other,
each between its beginning and its end. Only the valve and the lamp subscribe to these messages.
"""

from collections import defaultdict
from itertools import chain
from math import inf
from typing import NamedTuple

from tests.simulation.facts import Timed
from tests.simulation.oracle import manual, waiting
from tests.simulation.oracle.deliveries import TRANSIT_S, count_deliveries
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.stalls import STALL_S
from tests.simulation.oracle.timeline import GRACE_S

VALVE, OF_VALVE = "valve", "$due/valve"
"""A client with a persistent session, and its topic, which "#" does not match."""
LAMP, OF_LAMP = "lamp", "$due/lamp"
"""The same for a clean session."""
ROUNDING_S = 0.002
STOPPING_S = 0.05
"""A broker that is told to stop may still publish for this long."""
MESSAGE_BYTES_MAX = 200
"""No message of a world counts for more against ``max_delayed_bytes``."""
STATES = (
    *(f"delay: {what}" for what in ("published", "published after a start", "replaced", "full")),
    "delay: waits for a subscriber",
    "delay: a plain message follows a waiting one",
    "delay: a retained message expires unpublished",
    *(f"delay: cancel {what} a race" for what in ("wins", "loses")),
)


class Change(NamedTuple):
    """A ``Timed`` that may take effect between two times.

    is_certain: it has taken effect, and no crash or restore has undone it.
    is_void: it must have no effect.
    """

    fact: Timed
    begin: float
    end: float
    is_certain: bool
    is_void: bool

    def __str__(self):
        key, delay = self.fact.key, self.fact.delay
        return (
            f"the cancel of {key}" if delay is None else f"message {delay.number} ({delay.topic})"
        )

    @property
    def earliest(self):
        return self.begin + self.fact.delay.delay_s - self.fact.early_s - ROUNDING_S

    @property
    def latest(self):
        return self.end + self.fact.delay.delay_s + ROUNDING_S

    def precedes(self, other):
        if self.fact.call and self.fact.call == other.fact.call:
            return self.fact.at < other.fact.at
        return self.end < other.begin


def findings(evidence, _outcomes):
    calls = [one for one in evidence.of(Timed) if not one.call]
    changes = [_change(evidence.time.of_program, one) for one in calls]
    yield from of_changes(evidence, changes)
    for change in changes:
        if problem := _wrong_refusal(evidence, change, changes):
            yield Finding("needless-refusal", f"{change} {problem}", change.fact.at)


def _change(time, fact):
    end = time.by(fact.at) if fact.result == "interrupted" else fact.at
    is_stored = fact.result in ("stored", "cancelled") or (
        fact.result == "accepted" and not time.crashes(fact.since, time.by(end))
    )
    stored = time.by(end) if fact.result == "accepted" else end
    is_undone = any(fact.since < one.at and one.made < stored for one in time.restores)
    is_void = fact.result in ("full", "unavailable", "not pending")
    return Change(fact, fact.since, end, is_stored and not is_undone, is_void)


def _wrong_refusal(evidence, change, changes):
    time, fact = evidence.time.of_program, change.fact
    if fact.at > time.by(fact.since, STALL_S):
        return "gets no answer"
    if time.has_trouble(fact.since - GRACE_S, fact.at):
        return ""
    if fact.result != "full":
        return "is refused without a fault" if fact.result == "unavailable" else ""
    evidence.reached["delay: full"] += 1
    pending = {
        one.fact.key or one.fact.at
        for one in changes
        if one.fact.delay and not one.is_void and one.begin < change.end
        and (time.restores or _waits_until(evidence, one) > change.begin)
    }  # fmt: skip
    is_full = len(pending - {fact.key}) >= time.lowest(
        "max_delayed_messages"
    ) or MESSAGE_BYTES_MAX * (len(pending) + 1) > time.lowest("max_delayed_bytes")
    return "" if is_full else "is refused, although there is room"


def _recovery_s(time):
    return time.lowest("will_recovery_delay", default=150)


def _waits_until(evidence, change):
    """Return when a message has certainly been published, even if it had no subscriber."""
    time = evidence.time
    until = time.by(change.latest)
    for up in time.ups:
        if change.begin < up.at < until:
            until = max(until, time.by(up.at + _recovery_s(time)))
    return until


def of_changes(evidence, changes):
    """Check the changes of some keys, which no other change uses."""
    if not changes:  # a world without delays may have clients of the same names
        return
    arrivals, by_key = waiting.arrivals_by_name(evidence), defaultdict(list)
    plain = list(waiting.plain_messages(evidence, arrivals))
    messages = [one for one in changes if one.fact.delay and not one.is_void]
    for change in changes:
        by_key[change.fact.key or change.fact.at].append(change)
    for of_key in by_key.values():
        yield from _Key(evidence, of_key, arrivals, messages, plain).findings()
    placed = [_placed(one, arrivals[str(one.fact.delay.number)]) for one in messages]
    yield from waiting.findings(evidence, placed, plain, "delay")


def _placed(message, arrivals):
    delay, live = message.fact.delay, [one for one in arrivals if not one.packet.retain]
    return waiting.Placed(
        str(message), delay.topic, delay.qos, message.earliest, message.latest, live
    )


class _Key:
    """The changes of one key, or one message without a key.

    messages, plain: the delayed messages of all keys, and the messages without a delay.
    """

    def __init__(self, evidence, changes, arrivals, messages, plain):
        self._messages = messages
        self._plain = plain
        self._evidence = evidence
        self._time = evidence.time
        self._changes = changes
        self._arrivals = arrivals

    def findings(self):
        for change in self._changes:
            if change.fact.delay is None:
                problems = self._of_cancel(change)
            elif arrivals := self._arrivals_of(change):
                problems = self._of_published(change, arrivals)
            else:
                problems = self._of_missing(change)
            problems = chain(problems, self._of_older_values(change))
            yield from (Finding(rule, f"{change} {text}", at) for rule, text, at in problems)

    def _arrivals_of(self, message):
        return self._arrivals[str(message.fact.delay.number)]

    def _successors(self, message):
        """Return the changes that have certainly replaced or cancelled a message, if pending."""
        return [one for one in self._changes if one.is_certain and message.precedes(one)]

    def _may_be_removed(self, message, until):
        return any(
            one is not message and not (one.is_void or one.precedes(message)) and one.begin < until
            for one in self._changes
        )

    def _of_published(self, message, arrivals):
        time, delay, first = self._time, message.fact.delay, arrivals[0]
        self._evidence.reached["delay: published"] += 1
        self._evidence.reached["delay: published after a start"] += (
            time.next_up(message.end) < message.earliest
        )
        if message.is_void:
            yield "false-delay", "is published, although its call has failed", first.at
        if first.at < message.earliest:
            yield "early-delay", f"comes {message.earliest - first.at:.3f} s early", first.at
        for later in self._successors(message):
            if later.end < message.earliest:
                yield "false-delay", f"is published after {later}", first.at
        live = [one for one in arrivals if not one.packet.retain]
        if time.restores_in(message.begin, arrivals[-1].at):
            self._evidence.grants(manual.AGAIN_AFTER_RESTORE if len(live) > 1 else None)
            return
        if count_deliveries(self._evidence, live) > 1:
            yield "delay-twice", "is published twice", live[-1].at
        if first.at > self._deadline(message, first):
            yield "late-delay", f"comes {first.at - message.latest:.1f} s late", first.at
        expired = message.latest + (delay.expiry_s or inf)
        if not first.packet.dup and first.at > time.by(expired, TRANSIT_S):
            yield "expired", "is published after its expiry", first.at

    def _of_older_values(self, message):
        """A retained message leaves no older value, even if it expires before it is published."""
        time, delay = self._time, message.fact.delay
        if not (delay and delay.retain and message.is_certain):
            return
        done = time.by(message.latest)
        if self._may_be_removed(message, done) or time.restores_in(message.begin, inf):
            return
        expired = message.latest + (delay.expiry_s or inf)
        self._evidence.reached["delay: a retained message expires unpublished"] += any(
            one.at < message.earliest and expired < time.next_up(one.at) for one in time.downs
        )
        for older in self._messages:
            if older.fact.delay.topic == delay.topic and older.latest < message.earliest:
                for one in self._arrivals_of(older):
                    if one.packet.retain and not one.packet.dup and one.link.opened > done:
                        yield "stale-retained", f"leaves {older} retained", one.at

    def _deadline(self, message, arrival):
        """Return when a message has to arrive at the latest."""
        if arrival.link.client == LAMP and not arrival.packet.retain:
            return min(self._owed_by(message), _waits_until(self._evidence, message) + TRANSIT_S)
        return self._owed_by(message)

    def _of_missing(self, message):
        if not message.is_certain:
            return
        until = self._owed_by(message)
        if self._may_be_removed(message, until):
            self._evidence.reached["delay: replaced"] += any(
                one.fact.delay and one.end < message.earliest for one in self._successors(message)
            )
        elif until < message.earliest + (message.fact.delay.expiry_s or inf):
            yield "lost-delay", "is never published", until

    def _owed_by(self, message):
        """Return when the subscriber has certainly received a message, if it was published."""
        evidence, time, delay = self._evidence, self._time, message.fact.delay
        client = VALVE if delay.topic == OF_VALVE else LAMP
        subscriptions = evidence.subscriptions_of(client, message.earliest)
        subscription = min(subscriptions, key=lambda one: one.asked, default=None)
        if subscription is None or subscription.granted > self._first_chance(message):
            return inf
        published = time.by(max(message.latest, subscription.granted))
        until = evidence.served(client, published)
        links = evidence.links_in(client, subscription.granted, until)
        is_kept = all(
            one.is_present for one in links if one.is_accepted and one.opened > subscription.asked
        )
        is_restored = any(one.made < subscription.granted < one.at for one in time.restores)
        since = max(message.earliest, subscription.asked)
        is_online = any(one.opened <= since and until <= one.alive for one in links)
        takes_qos0 = is_online or False not in time.values("queue_qos0")
        is_undisturbed = not time.has_trouble(since - 0.1, until)
        if not is_kept or is_restored or not (delay.qos or (takes_qos0 and is_undisturbed)):
            return inf
        evidence.reached["delay: waits for a subscriber"] += subscription.asked > message.latest
        return until

    def _first_chance(self, message):
        """Return the earliest time at which the broker may publish a message to no subscriber.

        After a start, that is the end of the wait for subscribers, or a newer message of the topic.
        """
        time, earliest = self._time, message.earliest
        downs = [one for one in time.downs if message.end < one.at < earliest - STOPPING_S]
        if not downs or message.fact.delay.retain or time.has_fault(downs[-1].at, earliest):
            return earliest
        up = time.next_up(downs[-1].at)
        topic = message.fact.delay.topic
        newer = [one.begin for one in self._plain if one.topic == topic and one.end > earliest]
        newer += (
            one.earliest
            for one in self._messages
            if one.fact.delay.topic == topic and one.latest > earliest
            and (one.fact.delay.retain or one.end > downs[-1].at)
        )  # fmt: skip
        return max(earliest, min(up + _recovery_s(time) - TRANSIT_S, time.next_down(up), *newer))

    def _of_cancel(self, cancel):
        """A cancel that returns True has won wholly. One that returns False had nothing to win."""
        result, reached = cancel.fact.result, self._evidence.reached
        messages = [one for one in self._changes if one.fact.delay and not one.is_void]
        candidates = [
            one
            for one in messages
            if not cancel.precedes(one)
            and not any(later.precedes(cancel) for later in self._successors(one))
        ]
        is_race = any(abs(one.earliest - cancel.begin) < 0.02 for one in candidates)
        if result == "cancelled":
            reached["delay: cancel wins a race"] += is_race
            is_restored = self._time.restores_in(self._changes[0].begin, inf)
            if not is_restored and all(map(self._arrivals_of, candidates)):
                yield "false-cancel", "returns True, and has cancelled nothing", cancel.end
        elif result == "not pending":
            reached["delay: cancel loses a race"] += is_race
            for one in candidates:
                is_pending = one.is_certain and one.precedes(cancel) and cancel.end < one.earliest
                if is_pending and not self._may_be_removed(one, cancel.end):
                    yield "false-cancel", f"returns False, although {one} is pending", cancel.end
