"""Groups the recorded calls of one handler for the oracle's rules."""

from collections import defaultdict
from math import inf
from typing import NamedTuple

from tests.simulation.facts import Called, CallEnded, LossTold, Replayed, Started
from tests.simulation.handlers.cuts import CUTS
from tests.simulation.oracle.dead_letters import PAGE
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import GRACE_S

STOPPING_S = 0.001
"""The handlers know of a stop within this time."""


def offset_of(message_id):
    """Return the offset by which the admin API knows a QoS 1 or 2 message."""
    return int(message_id.rpartition("-")[2])


class Call(NamedTuple):
    """One call of a handler's function.

    got: the fact of its beginning.
    ended: when the call or its process ended.
    result: as in ``CallEnded``, or "killed".
    meaning: the result, with "waits", "rejected" or "failed" in place of an exception. An
        exception for a list means "halved", and an exception during a stop means "kept".
    uptime_s: how long the process had been up when the call began.
    """

    got: Called
    ended: float
    result: str
    meaning: str
    uptime_s: float

    @property
    def has_crashed(self):
        return self.meaning in ("fatal", "killed")


class HandlerCalls:
    """What one handler was called with, and what the operator did to the handler.

    by_id, by_key: the calls of each message. A message that its publisher resent has several ids.
    letters: the QoS 1 and 2 dead letters at the end, by offset.
    busy: the spans of the calls and of trouble, in their order.
    """

    def __init__(self, evidence, name, traits):
        self.name = name
        self.traits = traits
        self.client_id = f"$inline/{name}"
        self._evidence = evidence
        self._ends = {one.call: one for one in evidence.of(CallEnded)}
        self.calls = [self._call(one) for one in evidence.of(Called) if one.handler == name]
        self.by_id, self.by_key = defaultdict(list), defaultdict(list)
        for call in self.calls:
            self.by_id[call.got.id].append(call)
            self.by_key[call.got.key].append(call)
        spans = ((one.got.at, one.ended) for one in self.calls)
        self.replayed = [one for one in evidence.of(Replayed) if one.handler == name]
        replaying = ((one.at, one.at + traits["call_s"]) for one in self.replayed)
        self.busy = sorted([*spans, *replaying, *self._waits_of_on_loss(), *evidence.time.troubles])
        self.letters = {}
        for answer in self.answers("outbox_dead_letters", queue=self.client_id, limit=PAGE):
            if answer.status == 200:
                rows = answer.result["dead_letters"]
                self.letters = {row["offset"]: row for row in rows if row["qos"]}

    def _waits_of_on_loss(self):
        """Messages wait while `on_loss` raises an exception of `wait_on`."""
        waits = "ConnectionError" in self.traits["wait_on"]
        calls = (one for one in self._evidence.of(LossTold) if one.handler == self.name)
        return [(one.at, one.at) for one in calls if waits and not one.has_returned]

    def _call(self, got):
        uptime_s = got.at - max(one.at for one in self._evidence.of(Started) if one.at < got.at)
        if (end := self._ends.get(got.call)) is None:
            downs = self._evidence.time.downs
            kills = (one.at for one in downs if one.how == "killed" and one.at > got.at)
            return Call(got, next(kills, inf), "killed", "killed", uptime_s)
        return Call(got, end.at, end.result, self._meaning(got, end), uptime_s)

    def _meaning(self, got, end):
        if end.result in ("handled", "rejected", "wrongly rejected", "fatal", "cancelled", *CUTS):
            return end.result.removeprefix("wrongly ")
        if self._is_stopping(end.at, STOPPING_S):
            return "kept"
        base = "StoreUnavailable" if end.result == "RequestNotApplied" else end.result
        if base in self.traits["wait_on"]:
            return "waits"
        if len(got.together) > 1:
            return "halved"
        return "rejected" if end.result in self.traits["reject_on"] else "failed"

    def _is_stopping(self, at, for_s):
        """Whether the process that runs at a time was told to stop ``for_s`` seconds before."""
        started = max(one.at for one in self._evidence.of(Started) if one.at < at)
        downs = self._evidence.time.downs
        return any(one.how == "stopped" and started < one.at < at - for_s for one in downs)

    def finding(self, rule, text, at):
        return Finding(rule, f"handler {self.name}: {text}", at, self.client_id)

    def answers(self, name, **arguments):
        return [
            one
            for one in self._evidence.answers
            if one.name == name and arguments.items() <= one.arguments.items()
        ]

    def was_mistyped(self, before):
        starts = self._evidence.of(Started)
        return any(one.release == "mistypes" and one.at < before for one in starts)

    def may_be_reissued(self, begin, end):
        return any(one.at > begin and one.since < end for one in self.answers("outbox_reissue"))

    def is_kicked(self, begin, end):
        kicks = self.answers("kick", client_id=self.client_id)
        return any(one.at > begin and one.since < end for one in kicks)

    def may_have_reopened(self, begin, end):
        """Whether the handler's session may have ended between two times, in a running broker."""
        return self.is_kicked(begin, end) or self._evidence.time.has_fault(begin - GRACE_S, end)

    def is_settled(self, call, until):
        """Whether a call has settled its message, and nothing may have undone that by a time."""
        is_dead = call.meaning == "rejected" and not self.may_be_reissued(call.ended, until)
        return (call.meaning == "handled" or is_dead) and not self.may_be_forgotten(call)

    def may_be_forgotten(self, call):
        """Whether the result of a call may never have been stored."""
        time = self._evidence.time
        stored, sent = time.by(call.ended), self._evidence.messages[call.got.key].sent
        # The exception of an attached program may still be on its way when the stop begins.
        may_be_kept = call.meaning != "handled" and self._is_stopping(call.ended, -STOPPING_S)
        return bool(
            time.crashes(call.got.at, stored)
            or may_be_kept
            or time.restores_in(call.ended, inf)
            or self.may_have_reopened(sent, stored)
        )
