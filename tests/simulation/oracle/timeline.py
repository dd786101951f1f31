"""Tells the oracle which options, ACLs and faults were in effect at each time.

*Trouble* is any period in which the broker may be late: a fault, downtime or throttling. The
oracle's deadlines run only outside such periods.
"""

from bisect import bisect_right
from copy import copy
from functools import cache
from itertools import zip_longest
from math import inf
from typing import NamedTuple

from tests.simulation.facts import Denied, Down, Ended, LinkTrouble, Restored, Sent, Trouble, Up
from tests.simulation.oracle.spans import Spans

GRACE_S = 2.0
"""Without trouble, a broker handles a packet and commits its effects within this time."""
QUIET_S = 2.0
"""Without trouble, a prompt client that receives nothing for this long has no backlog."""
BURST_S = 2.0
"""Under a rate limit, a client may publish so many seconds' worth at once."""
SLOW = "the machine may be slow"
"""A trouble that never ends: the broker is a real process."""


@cache
def matches(topic_filter, topic):
    """Whether a topic filter matches a topic [MQTT-4.7.1], [MQTT-4.7.2-1]."""
    wanted, levels = topic_filter.split("/"), topic.split("/")
    if topic.startswith("$") and wanted[0] in "+#":
        return False
    if wanted[-1] == "#":
        wanted = wanted[:-1]
        levels = levels[: len(wanted)]
    return len(wanted) == len(levels) and all(
        one in ("+", level) for one, level in zip(wanted, levels, strict=True)
    )


def first_free(busy, at, seconds):
    """Return the end of the first period of ``seconds`` after ``at`` that overlaps no busy span."""
    for begin, end in busy:
        if begin >= at + seconds or at == inf:
            break
        at = max(at, end)
    return at + seconds


def _spans(troubles):
    for one in troubles:
        ends = (other.at for other in troubles if other.what == one.what and other.at > one.at)
        if one.begins:
            yield one.at, next(ends, inf)


class DenialPeriod(NamedTuple):
    """A time in which the ACL denied a topic to a client.

    begin, end: when the file was edited. begun, ended: when that edit was certainly in force.
    filters: the denied filters that cover the topic during the whole time.
    """

    begin: float
    begun: float
    end: float
    ended: float
    filters: set[str]


class Timeline:
    """The starts, stops, restores and faults of a run.

    troubles: the spans in which anything may be late, in their order.

    of_program: the same for the program's calls, for which a fault of their link is trouble too.
    is_slow: see ``SLOW``.
    ended: the time of ``Ended``; inf = the facts end before.
    """

    def __init__(self, facts):
        def of(kind):
            return [fact for fact in facts if type(fact) is kind]

        self.ups, self.downs, self.restores = of(Up), of(Down), of(Restored)
        self._acls = of(Denied)
        self.ended = next((fact.at for fact in of(Ended)), inf)
        self.last = facts[-1].at if facts else 0.0
        self.is_slow = any(one.what == SLOW for one in of(Trouble))
        self._up_times = [*(up.at for up in self.ups), inf]
        self._down_times = [*(down.at for down in self.downs), inf]
        self.faults = list(_spans(of(Trouble)))
        outages = [(down.at, self.next_up(down.at)) for down in self.downs]
        stops = [self.next_down(up.at) for up in self.ups]
        options = (up.options for up in self.ups)
        self._runs = Spans(zip([0.0, *stops], map(self.next_up, stops), options, strict=False))
        self._has_rules = any(self.values("filters"))
        self.troubles = sorted(self.faults + outages)
        self.troubles = sorted([*self.troubles, *self._throttled(of(Sent))])
        self.link_faults = list(_spans(of(LinkTrouble)))
        self.of_program = copy(self)
        self.of_program.troubles = sorted([*self.troubles, *self.link_faults])

    def rate(self):
        """Return the messages that a client may publish in a second."""
        limits = self.values("rate_limit", default={})
        return min((limit.get("messages_per_second", inf) for limit in limits), default=inf)

    def _throttled(self, sent):
        """Yield the spans in which a message, and all behind it, may wait for its rate limit."""
        rate, clients, paid = self.rate(), {}, {}
        for at, link, packet in sent if rate < inf else ():
            client = clients.setdefault(link, getattr(packet, "client_id", None))
            if type(packet).__name__ == "Publish":
                # messages that were held up for another reason come to the limit together
                read = self.by(at, 0.1) if self.has_trouble(at - 0.1, at + 0.1) else at + 0.1
                paid[client] = max(paid.get(client, 0), read) + 1 / rate
                if paid[client] - read > BURST_S - 0.1:
                    yield at, paid[client] - BURST_S + 0.1

    def next_up(self, at):
        return self._up_times[bisect_right(self._up_times, at, hi=len(self.ups))]

    def next_down(self, at):
        return self._down_times[bisect_right(self._down_times, at, hi=len(self.downs))]

    def by(self, at, seconds=GRACE_S):
        """Return the deadline for work that was due at ``at``, allowing for trouble."""
        return first_free(self.troubles, at, seconds)

    def has_trouble(self, begin, end):
        return any(first < end and last > begin for first, last in self.troubles)

    def has_fault(self, begin, end):
        """Like ``has_trouble``, but ignore downtime and throttling."""
        return any(first < end and last > begin for first, last in self.faults)

    def crashes(self, begin, end):
        """Return the times at which the broker ended without writing everything."""
        return [
            down.at
            for down in self.downs
            if begin <= down.at <= end
            and (down.how == "killed" or self.has_fault(down.at - GRACE_S, self.next_up(down.at)))
        ]

    def restores_in(self, begin, end):
        return [one for one in self.restores if begin <= one.at <= end]

    def options(self, begin=0.0, end=inf):
        """Return the options of each run that may have acted between two times."""
        return self._runs.during(begin, end)

    def values(self, option, begin=0.0, end=inf, default=None):
        return [options.get(option, default) for options in self.options(begin, end)]

    def lowest(self, option, begin=0.0, end=inf, default=inf):
        return min(self.values(option, begin, end, default), default=default)

    def rules(self, topic, begin, end):
        """Return what ``filters`` says of a topic, for each run between two times."""
        if not self._has_rules:
            return [{}]
        return [
            {
                key: one
                for name, rule in rules.items()
                if matches(name, topic)
                for key, one in rule.items()
            }
            for rules in self.values("filters", begin, end, {})
        ]

    def denials(self, client, topic, begin, end):
        """Return whether each ACL that may have been in force denies a topic to a client."""
        return self._denied(client, lambda name: matches(name, topic), begin, end)

    def denial_periods(self, client, topic, since):
        """Return the unbroken periods in which a topic was denied, unless over before ``since``."""
        periods = []
        for acl, following in zip_longest(self._acls, self._acls[1:]):
            filters = {name for who, name in acl.rules if who == client and matches(name, topic)}
            if not filters:
                continue
            begin, end = acl.at, inf if following is None else following.at
            if periods and periods[-1].end == begin:
                earlier = periods.pop()
                begin, filters = earlier.begin, filters & earlier.filters
            periods.append(DenialPeriod(begin, self.by(begin), end, self.by(end), filters))
        return [one for one in periods if one.ended > since]

    def exclusions(self, client, group, begin, end):
        """Return whether each ACL that may have been in force excludes a client from a group.

        Shards exclude a client that is denied any topic, and a single broker only a client that is
        denied all topics.
        """
        topic_filter = group.split("/", 2)[2]
        partly = self._denied(client, lambda name: matches(topic_filter, name), begin, end)
        wholly = self._denied(client, lambda name: name == topic_filter, begin, end)
        counts = self.values("shards", begin, end, default=1)
        return [one for count in counts for one in (partly if count > 1 else wholly)]

    def _denied(self, client, applies, begin, end):
        if not self._acls:
            return [False]
        acls = [Denied(0.0, ()), *self._acls]
        ends = [*(self.by(acl.at) for acl in self._acls), inf]
        return [
            any(who == client and applies(name) for who, name in acl.rules)
            for acl, last in zip(acls, ends, strict=True)
            if acl.at <= end and last >= begin
        ]
