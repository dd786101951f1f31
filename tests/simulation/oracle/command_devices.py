"""What the facts prove about the device of a command: when it could take the command, or not."""

from math import inf

from tests.simulation.facts import Denied
from tests.simulation.oracle.command_calls import TIMER_S, topic_of
from tests.simulation.oracle.timeline import QUIET_S, matches


class Addressee:
    """The device of one life of an id.

    newer: the messages that may end the wait of a command, which are plain or delayed.
    """

    def __init__(self, evidence, life, newer):
        self._evidence = evidence
        self._time = evidence.time
        self._life = life
        self._name, self._topic = life.command.device, life.command.topic
        self._newer = [one for one in newer if one.topic.startswith(topic_of(self._name))]

    def has_newer_message(self, until):
        """Whether a message may have ended the wait. It takes the device's other commands along."""
        return any(one.begin < until and one.end > self._life.due[0] for one in self._newer)

    def forgets(self, begin, end):
        """Return the operator's requests to forget the device that may have acted in a period."""
        return [
            one
            for one in self._evidence.answers
            if (one.name, one.arguments.get("client_id")) == ("forget", self._name)
            and one.since < end
            and one.at > begin
        ]

    def is_forgotten(self, begin, end):
        """Whether a `forget` has certainly acted within a period."""
        requests = self.forgets(begin, end)
        return any(one.status == 200 and begin < one.since and one.at < end for one in requests)

    def precedes_its_suback(self, arrival):
        """Whether a command that has waited for a new session's SUBSCRIBE comes before the SUBACK.

        A newer message may publish the command while the subscription is being saved.
        """
        life, link = self._life, arrival.link
        subscriptions = self._evidence.subscriptions_of(self._name, link.opened, arrival.at)
        own = [one for one in subscriptions if one.link is link and matches(one.name, self._topic)]
        if link.is_present or not own or self.has_newer_message(arrival.at):
            return False
        waits_since = max(life.stored, life.due[1])
        has_waited = all(waits_since < one.asked for one in own)
        self._evidence.reached["send: follows a SUBACK"] += has_waited
        return has_waited and all(arrival.at < one.granted for one in own)

    def may_be_denied(self, begin, end):
        return any(self._time.denials(self._name, self._topic, begin, end))

    def may_be_subscribed(self, begin, end):
        subscriptions = self._evidence.subscriptions_of(self._name, begin, end)
        return any(matches(one.name, self._topic) for one in subscriptions)

    def subscription(self, begin, end):
        """Return the subscription that the device certainly had during a period, or None."""
        for one in self._evidence.subscriptions_of(self._name, begin, begin):
            links = [link for link in self._evidence.links[self._name] if link.opened > one.asked]
            proofs = (link for link in (one.link, *links) if link.is_accepted and end < link.alive)
            if (proof := next(proofs, None)) is None:
                continue
            is_kept = all(
                link.is_present and not link.clean_start
                for link in links
                if link.opened <= proof.opened and (link.is_accepted or link.clean_start)
            )
            is_restored = self._time.restores_in(one.asked, proof.accepted)
            is_unchanged = one.granted < begin and end < one.changed
            if is_unchanged and is_kept and not is_restored and not self.forgets(one.asked, end):
                return one
        return None

    def could_take_by(self):
        """Return when the device had been online, subscribed, allowed and idle for a while."""
        life, time, evidence = self._life, self._time, self._evidence
        queued = time.by(max(life.stored, life.due[1]), TIMER_S)
        changes = [one.granted for one in evidence.subscriptions_of(self._name)]
        changes += (time.by(one.at) + TIMER_S for one in evidence.of(Denied))
        for since in sorted({max(at, queued) for at in changes}):
            end = evidence.served(self._name, since + TIMER_S)
            if end > min(life.expired[0], life.until) or time.restores_in(life.begin, end):
                break
            if self.subscription(end - QUIET_S, end) and not self.may_be_denied(end - QUIET_S, end):
                return end
        return inf

    def may_have_had_room(self, until, earlier):
        """Whether the broker may have found the device online, subscribed, allowed and with room.

        earlier: the lives of the commands that certainly came before, on the same topic.
        """
        begin = self._life.due[0]
        if all(self._time.denials(self._name, self._topic, begin, until)):
            return False
        return any(
            self.may_be_subscribed(max(begin, link.opened), min(until, link.gone))
            and not self._is_full(link, min(until, link.gone), earlier)
            for link in self._evidence.links_in(self._name, begin, until)
        )

    def _is_full(self, link, until, earlier):
        """Whether a device that answers nothing has a window of earlier commands."""
        has_replied = any(one.link is link for one in self._evidence.messages.values())
        in_flight = sum(
            any(one.link is link and one.packet.qos and not one.packet.dup for one in life.arrivals)
            for life in earlier
            if until < life.expired[0]
        )
        return link.is_silent and not has_replied and in_flight >= link.window

    def let_go_by(self, published):
        """Return when neither a backlog nor the window can have a command that was published."""
        time, evidence = self._time, self._evidence
        ends = [time.by(one.at) for one in self.forgets(published, inf) if one.since > published]
        ends = ends if all(one.status == 200 for one in self.forgets(published, inf)) else []
        for link in evidence.links[self._name]:
            if link.is_accepted and link.opened > published and not link.is_present:
                ends.append(time.by(link.accepted))
            elif link.accepted < published < link.alive and not link.expiry_s:
                ends.append(time.by(link.gone))
        served = time.by(evidence.served(self._name, published), TIMER_S)
        return min([*ends, inf if self.may_be_denied(published, served) else served])
