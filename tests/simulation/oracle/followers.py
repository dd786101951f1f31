"""Checks that a follower gets each matching acknowledged message after its position, once and in
order, or else a 409 or 410 that is true."""

from math import inf

from broker_ext.wire import Disconnect
from tests.simulation.facts import Trouble
from tests.simulation.oracle import manual
from tests.simulation.oracle.evidence import SLACK_S, Finding
from tests.simulation.oracle.feeds import user_properties
from tests.simulation.oracle.positions import Positions, precedes


def findings(evidence, _outcomes):
    for feed in evidence.feeds:
        for rule, at, problem in _FeedRules(evidence, feed).problems():
            yield Finding(rule, f"{feed.link} {problem}", at, feed.link.client)


class _FeedRules:
    """The rules for one feed. Each yields the name of the rule, a time and the problem."""

    def __init__(self, evidence, feed):
        self._evidence = evidence
        self._time = evidence.time
        self._feed = feed
        self._begin = feed.resume or feed.start
        """Messages are owed from here, so a SUBACK must not move a position past a message."""
        self._positions = Positions(evidence.feeds, self._begin and self._begin.generation)
        self._matching = [
            one
            for one in evidence.messages.values()
            if one.qos and feed.takes(one) and not one.is_refused
        ]

    def problems(self):
        feed = self._feed
        if feed.refusal:
            yield from self._true_refusal(feed.answered, feed.refusal)
        if feed.start is None:
            return
        yield from self._true_start()
        yield from self._in_order()
        yield from self._complete()
        for delivery in feed.deliveries:
            for rule, problem in self._wrong(delivery):
                yield rule, delivery.at, f"got {delivery.message} {problem}"
        at, _, last = feed.link.packets[-1]
        is_current = not any(
            one.start and one.asked > feed.asked for one in feed.link.feeds.values()
        )
        if is_current and type(last) is Disconnect and "floor" in user_properties(last):
            self._evidence.reached["follower disconnected for a gap"] += 1
            yield from self._true_refusal(at, user_properties(last))

    # ------------------------------------------------------------------------------ what arrives

    def _true_start(self):
        feed = self._feed
        if feed.resume is None:
            old = {one.message for one in feed.deliveries if one.message}
            if sum(one.routed < feed.asked and one.accepted < inf for one in old) > feed.previous:
                yield "false-position", feed.answered, f"got over {feed.previous} previous messages"
            return
        self._evidence.reached["follower resumed"] += 1
        is_restored = self._time.restores_in(self._positions.since, feed.link.opened)
        if is_restored or feed.start.generation != feed.resume.generation:
            yield "untold", feed.answered, "resumes in another generation without a 409"
        elif feed.start.offset < feed.resume.offset:
            yield "false-position", feed.answered, f"is set back to {feed.start.offset}"

    def _in_order(self):
        last, earlier = self._feed.start, None
        for at, position, message, _ in self._feed.deliveries:
            if position.generation != last.generation or position.offset <= last.offset:
                yield "false-position", at, f"got {position} after {last}"
            elif message and earlier and message.copies == 1 and precedes(message, earlier):
                yield "out-of-order", at, f"got {message} after {earlier}"
            last, earlier = position, message

    def _wrong(self, delivery):
        at, (_, offset), message, packet = delivery
        link = self._feed.link
        if message is None:
            return
        if message not in self._matching:
            yield "not-subscribed", "with a position"
        if packet.topic.decode() != message.topic or len(packet.payload) != message.size:
            yield "altered", "with another topic or payload"
        if packet.qos != min(message.qos, self._feed.qos):
            yield "wrong-qos", f"with QoS {packet.qos}"
        if all(self._time.denials(link.client, message.topic, link.opened, at)):
            yield "forbidden", "although the ACL denies that topic"
        if (other := self._positions.messages[offset]) is not message:
            yield "false-position", f"with the offset of {other}"
        if len(offsets := self._positions.offsets[message]) > message.copies:
            yield "twice", f"with one of the offsets {sorted(offsets)}"

    # --------------------------------------------------------------------------- what is missing

    def _complete(self):
        feed, evidence = self._feed, self._evidence
        received = {one.message for one in feed.deliveries}
        for message in self._matching:
            if message in received or not self._is_owed(message):
                continue
            due = self._due(message)
            if due < inf and not evidence.grants(self._exemption(message, due)):
                yield "skipped", due, f"never got {message} after position {self._begin.offset}"

    def _is_owed(self, message):
        positions, offset = self._positions, self._begin.offset
        if message.accepted == inf or not message.has_id:
            return False
        if min(positions.offsets[message], default=0) > offset and message.copies == 1:
            return True
        if self._time.restores_in(message.sent, self._feed.answered):
            return False  # the message may not be in this generation
        return positions.is_after(message, offset) or self._is_among_previous(message)

    def _is_among_previous(self, message):
        """Whether ``previous-count`` certainly reaches back to a message that is still stored."""
        feed = self._feed
        if not feed.previous or self._why_deleted(message, feed.answered):
            return False
        published = (one for one in self._matching if one.sent < feed.answered)
        later = (one for one in published if one.copies > 1 or not precedes(one, message))
        return sum(one.copies for one in later) <= feed.previous

    def _due(self, message):
        """Return when the feed had passed a message or had come to rest, or inf for neither."""
        feed, link = self._feed, self._feed.link
        if self._positions.is_within(message, feed.position.offset):
            given = [(feed.answered, feed.start), *(one[:2] for one in feed.deliveries)]
            return next(at for at, one in given if self._positions.is_within(message, one.offset))
        served = self._evidence.served(link.client, max(message.accepted, feed.answered))
        return served if served < min(feed.replaced, link.left) else inf

    def _exemption(self, message, due):
        feed = self._feed
        if any(self._time.denials(feed.link.client, message.topic, feed.asked, due)):
            return manual.FOLLOWER_DENIED
        if feed.previous and self._may_be_gone_at_start(message):
            return manual.DELETED_BEFORE_START
        may_expire = message.sent + self._evidence.lifetime_s(message)[0] <= due + SLACK_S
        return manual.EXPIRED if may_expire else None

    def _may_be_gone_at_start(self, message):
        answered = self._feed.answered
        later = (one for one in self._evidence.feeds if one.asked > answered)
        was_kept = any(
            one.message is message and one.position.generation == self._begin.generation
            for feed in later
            for one in feed.deliveries
        )
        is_gone = not was_kept and self._why_deleted(message, answered)
        return message.sent < answered and is_gone

    # ---------------------------------------------------------------------------------- refusals

    def _true_refusal(self, at, told):
        """No world loses a commit unnoticed, so ``409 position-ahead`` is never true."""
        reason, is_true = told["resume"], False
        self._evidence.reached[f"follower: {reason}"] += 1
        if reason == "409 generation-changed":
            is_true = self._feed.resume and self._time.restores_in(self._positions.since, at)
        elif reason == "410 history-pruned":
            is_true = self._may_have_gap(at, int(told["floor"]))
        if not is_true:
            yield f"false-{reason[:3]}", at, f"is told {told} at {self._feed.position}"

    def _may_have_gap(self, at, floor):
        """Whether an unread message may be deleted, and ``floor`` passes none that must be kept."""
        positions = self._positions
        offset = self._feed.position.offset if self._feed.position else 0
        unread = [
            one
            for one in self._matching
            if one.sent < at and (one.copies > 1 or not positions.is_within(one, offset))
        ]
        return (
            floor > offset
            and any(self._evidence.grants(self._why_deleted(one, at)) for one in unread)
            and all(self._why_deleted(one, at) for one in unread if positions.is_within(one, floor))
        )

    def _why_deleted(self, message, at):
        """Return the sentence that allows the history to lack a message at a time, or None."""
        time = self._time
        # a retain_for that is no longer configured stays in force
        retain_s = min(filter(None, time.values("retain_for", 0, at)), default=0)
        if message.sent + min(retain_s, time.lowest("max_age", 0, at)) <= at + SLACK_S:
            return manual.TOO_OLD_TO_FOLLOW
        has_limit = min(time.lowest(name, 0, at) for name in ("max_messages", "max_bytes")) < inf
        was_full = any("full" in one.what and one.at < at for one in self._evidence.of(Trouble))
        return manual.RETAIN_FOR_YIELDS if has_limit or was_full else None
