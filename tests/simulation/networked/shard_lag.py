"""Excuses the oracle's findings that a lagging shard explains.

A message is acknowledged once it is in the shared log, but a shard may read it much later. If a
client subscribes, unsubscribes or reconnects meanwhile, its shard sees that action before the
message. A client's *home* is the shard that has its session.
"""

from tests.simulation.oracle.manual import cite
from tests.simulation.oracle.outcomes import DeliveryOutcomes
from tests.simulation.oracle.timeline import GRACE_S, first_free

CATCHES_UP = "catches up"
RESTART_S = 1.0
"""A shard that is stopped so soon after its trouble may not have caught up."""
_CAUSES = ("has a disk", "NATS", "is paused", CATCHES_UP)
_OF_SURPLUS = ("not-subscribed", "receipt-twice", "wrong-count", "needless-reset")
_OF_RETAINED = ("wrong-retained", "lost-retained")

LAG = cite(
    "late on a shard", "broker_ext/shards/README.md", "before the messages that it has not read yet"
)
SEAT = cite("seat of an ended group", "shards", "is assigned to one shard that has online members")


def excuse(shards, finding, evidence):
    lag = _Lag(shards, evidence)
    if lag.explains(finding) or lag.is_read_again(finding) or lag.has_retained_first(finding):
        return LAG
    return SEAT if lag.is_of_ended_group(finding) else None


def kills_before_position(shards, client, message, evidence):
    """Return the kills after which a client's shard may have read a message again."""
    stored = evidence.time.by(message.routed)
    return [
        one
        for one in shards.spans
        if one.what == "is killed" and one.where is shards.home(client, one.begin)
        if one.begin < stored and one.end > message.sent
    ]


class _Lag:
    def __init__(self, shards, evidence):
        self._shards = shards
        self._evidence = evidence

    def explains(self, finding):
        rule, text, message, client = finding.rule, finding.text, finding.message, finding.client
        if rule == "wrong-count" and self._read_by(client, finding.at - 3) > finding.at - 3:
            return True  # a list may have been counted a moment ago
        is_of_late_subscription = text.endswith("cannot be its reason") and self._has_subscribed(
            client, message, finding.at
        )
        if rule in _OF_SURPLUS or text.endswith("that is no subscriber") or is_of_late_subscription:
            messages = [message] if message else self._evidence.messages.values()
            consumer = None if rule == "receipt-twice" else client
            return any(self._has_subscribed(consumer, one, finding.at) for one in messages)
        if rule in _OF_RETAINED and message:
            same = (one for one in self._evidence.messages.values() if one.topic == message.topic)
            return any(self._has_subscribed(client, one, finding.at) for one in same if one.retain)
        if rule in ("superseded", "of-an-old-session"):
            links = self._evidence.links[client]
            return any(message.routed < one.opened < self._read_by(client, message.routed)
                       for one in links)  # fmt: skip
        if rule in ("no-receipt", "false-receipt"):
            return self._is_in_late_gap(finding) or any(
                text.endswith((f"receipt for {one}", f"but {one} had subscribed", "for a group"))
                for one in self._have_left(message)
            )
        is_lowered = rule == "lost" and self._was_lowered(client, message)
        return is_lowered or (rule == "expired" and self._has_other_rules(client, message))

    def _is_in_late_gap(self, finding):
        """Whether a `gap` stands for the only receipt, of a consumer that has subscribed late."""
        return finding.text.endswith("has no receipt") and any(
            self._has_subscribed(one.fields["client_id"], finding.message, one.at)
            for one in self._evidence.events
            if one.fields["event"] == "gap" and one.fields["client_id"]
        )

    def has_retained_first(self, finding):
        """Whether the retained messages of any SUBSCRIBE may have come before a message."""
        if not (finding.rule == "out-of-order" and finding.text.endswith("which is retained")):
            return False
        client, routed = finding.client, finding.message.routed
        until = min(finding.at, self._read_by(client, routed))
        return any(
            one.client == client and routed < one.asked < until
            for one in self._evidence.subscriptions
        )

    def is_of_ended_group(self, finding):
        """Whether a further receipt is of a group whose end the other shards had not read."""
        message = finding.message
        return finding.rule == "receipt-twice" and any(
            one.until < message.sent < self._read_by(one.client, one.until)
            and finding.text.count(f"'session_ended' for {one.group}") == 1
            for one in self._evidence.subscriptions
            if one.group and one.takes(message)
        )

    def _read_by(self, client, at):
        """Return when the home of a client has certainly read what was acknowledged at a time."""
        shards = self._shards
        spans = [one for one in shards.spans if one.where in (None, shards.home(client, one.begin))]
        busy = [(one.begin, one.end) for one in spans if any(why in one.what for why in _CAUSES)]
        # a shard catches up before it serves, unless it starts during one of these faults
        busy += [
            (one.begin, one.end)
            for one in spans
            if one.what in ("is killed", "is stopped")
            if any(begin < one.end < end for begin, end in busy)
        ]
        return first_free(sorted(busy), at - GRACE_S, GRACE_S + 1e-9) - 2e-9

    def is_read_again(self, finding):
        """Whether a new session may have received a message that its shard reread after a kill."""
        if finding.rule not in ("twice", "of-an-old-session"):
            return False
        client, message = finding.client, finding.message
        return any(
            link.clean_start and one.begin < link.opened < self._read_by(client, one.end)
            for one in kills_before_position(self._shards, client, message, self._evidence)
            if message.sent < one.begin
            for link in self._evidence.links[client]
        )

    def _has_subscribed(self, consumer, message, until):
        """Whether a shard may have handled a later SUBSCRIBE before it read a message.

        A ``consumer`` of None stands for any subscriber.
        """
        return any(
            message.routed < one.asked < min(until, self._read_by(one.client, message.routed))
            for one in self._evidence.subscriptions
            if consumer in (None, one.client, one.group) and one.takes(message)
        )

    def _has_other_rules(self, client, message):
        """Whether the rules of a topic may have changed before a shard read a message."""
        read = self._read_by(client, message.routed)
        rules = self._evidence.time.rules(message.topic, message.sent, read + RESTART_S)
        return read > message.routed and len(set(map(str, rules))) > 1

    def _was_lowered(self, client, message):
        """Whether a client may have asked for QoS 0 before its shard read a message."""
        return any(
            one.client == client and one.lowered < self._read_by(client, message.accepted)
            for one in DeliveryOutcomes(self._evidence).owed(message)
        )

    def _have_left(self, message):
        """Yield the subscribers of a message that may have left before their shards read it."""
        outcomes = DeliveryOutcomes(self._evidence)
        for one in outcomes.owed(message):
            read = self._read_by(one.client, message.accepted)
            if min(one.removed, one.lowered) < read or outcomes.causes(one.client, one.asked, read):
                yield one.client
