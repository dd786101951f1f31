"""Checks the events ``active`` and ``silent`` (P23), as read by a client that has missed none.

A *sign* of life is a client's message on a topic of a source. An event's time is its ``at_ms``.
"""

from collections import defaultdict
from itertools import pairwise
from math import inf
from typing import NamedTuple

from tests.simulation.machine import START_S
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import GRACE_S, matches

ALARMS = "alarms"
"""The client whose persistent session receives these events."""
SLACK_S = 0.05
OUTAGE_S = 10.0
STATES = ("silence: silent", "silence: silent after a start", "silence: active again")


class _Report(NamedTuple):
    at: float
    kind: str


def findings(evidence, _outcomes):
    rules = next(iter(evidence.time.values("silence")), None)
    subscribed = _subscribed(evidence)
    if not rules or subscribed == inf:
        return
    signs, reports = defaultdict(list), defaultdict(list)
    for message in evidence.messages.values():
        if any(matches(name, message.topic) for name in rules):
            signs["/".join(message.topic.split("/")[:2])].append(message)
    for _, reader, fields in evidence.events:
        if reader == ALARMS:
            at = fields["at_ms"] / 1000 - START_S
            reports[fields["source"]].append(_Report(at, fields["event"]))
    for name in sorted({*signs, *reports}):
        if all(one.sent > subscribed for one in signs[name]):
            periods = [period_s for one, period_s in rules.items() if matches(one, name)]
            source = _Source(evidence, rules.get(name, max(periods)), signs[name], reports[name])
            yield from (Finding(rule, f"{name} {text}", at) for rule, text, at in source.problems())


def _subscribed(evidence):
    """Return the time from which the reader has had its subscriptions until the end."""
    granted = min((one.granted for one in evidence.subscriptions_of(ALARMS)), default=inf)
    links = [one for one in evidence.links.get(ALARMS, ()) if one.opened > granted]
    is_kept = all(one.is_present for one in links if one.is_accepted)
    return granted if is_kept and evidence.time.ended < inf else inf


class _Source:
    def __init__(self, evidence, period_s, signs, reports):
        self._reached = evidence.reached
        self._time = evidence.time
        self._period_s = period_s
        self._recovery_s = self._time.lowest("will_recovery_delay", default=150)
        self._signs = signs
        self._reports = reports

    def problems(self):
        for before, report in pairwise([_Report(0.0, "silent"), *self._reports]):
            if report.kind == before.kind:
                yield "silence-twice", f"is reported {report.kind} out of turn", report.at
            elif report.kind == "active":
                yield from self._of_active(before, report)
            else:
                yield from self._of_silent(before, report)
        if self._time.lowest("max_silence_sources") == inf:
            yield from self._unnoticed_signs()

    def _of_active(self, silent, active):
        self._reached["silence: active again"] += bool(silent.at)
        if not any(
            one.sent < active.at + SLACK_S and one.routed > silent.at for one in self._signs
        ):
            yield "false-active", "is reported active without a sign of life", active.at
        following = next((one.at for one in self._reports if one.at > active.at), self._time.ended)
        due = self._due(active.at)
        for sign in self._signs:
            if sign.sent < due and sign.routed > active.at:
                due = max(due, self._due(sign.routed))
        if due + GRACE_S < following:
            yield "no-alarm", "is not reported silent in time", due

    def _due(self, heard):
        """Return when an alarm is due at the latest, without a further sign of life."""
        time = self._time
        due = time.by(heard, self._period_s + GRACE_S)
        has_grace = time.next_up(heard) < due or self._has_outage(heard, due)
        return time.by(heard, self._period_s + self._recovery_s + GRACE_S) if has_grace else due

    def _has_outage(self, heard, due):
        """Whether faults may have stopped the broker for so long that sources get a grace."""
        begin = end = -inf
        for first, last in sorted(self._time.faults):
            begin, end = (begin if first < end + GRACE_S else first), max(end, last)
            if end - begin + GRACE_S >= OUTAGE_S and begin < due and heard < end + 2 * GRACE_S:
                return True
        return False

    def _of_silent(self, active, silent):
        """The broker has to listen for one period without a break, or for two periods in all."""
        time = self._time
        heard = max([active.at, *(one.sent for one in self._signs if one.accepted < silent.at)])
        ups = [up.at for up in time.ups if heard < up.at < silent.at + SLACK_S]
        runs_s = [self._listens_until(at, silent.at) - at for at in (heard, *ups)]
        self._reached["silence: silent after a start" if ups else "silence: silent"] += 1
        slack_s = SLACK_S * len(runs_s)
        if max(runs_s) + slack_s < self._period_s and sum(runs_s) + slack_s < 2 * self._period_s:
            text = f"is reported silent after the broker has listened for {sum(runs_s):.2f} s"
            yield "false-alarm", text, silent.at

    def _listens_until(self, at, limit):
        """Beside a fault, the facts do not show when a broker has ceased to listen."""
        time = self._time
        down = time.next_down(at)
        is_unclear = down < inf and time.has_fault(down - GRACE_S, time.next_up(down))
        return min(time.next_up(down) if is_unclear else down, limit)

    def _unnoticed_signs(self):
        for sign in self._signs:
            due = sign.accepted + GRACE_S
            if due < self._time.ended and not self._time.has_trouble(sign.sent - GRACE_S, due):
                ends = [*(one.at for one in self._reports[1:]), inf]
                spans = zip(self._reports, ends, strict=False)
                if not any(
                    one.kind == "active" and one.at < due and end > sign.sent for one, end in spans
                ):
                    yield "no-active", f"is not reported active after {sign}", due
