"""Checks that a handler's delays, commands and cancels commit with its acknowledgement (P22, P25).

They take effect only if their call has succeeded and no call for the same message follows.
"""

from math import inf

from tests.simulation.facts import Requested, Timed
from tests.simulation.handlers import answers
from tests.simulation.oracle.command_calls import Call
from tests.simulation.oracle.delayed import Change, of_changes
from tests.simulation.oracle.program_commands import of_calls

APPLY_S = 0.5
"""Without trouble, the broker acknowledges a message within this time after its call."""
STATES = (
    *(f"{what} by a handler" for what in ("delay", "cancel", "send")),
    *(f"{what} of a call that has failed" for what in ("delay", "send")),
)


def findings(evidence, handlers):
    """The handlers share their keys with each other, and not with the rest of the program."""
    calls = {call.got.call: (handler, call) for handler in handlers for call in handler.calls}

    def effect(fact, what):
        return _effect(evidence, what, *calls[fact.call])

    timed = [one for one in evidence.of(Timed) if one.call]
    changes = [Change(one, *effect(one, "delay" if one.delay else "cancel")) for one in timed]
    yield from of_changes(evidence, changes)
    ids = {one.id for one in evidence.of(Requested) if one.call}
    requests = [
        Call(one, *effect(one, one.verb)) if one.call else Call.of(evidence.time, one)
        for one in evidence.of(Requested)
        if one.id in ids
    ]
    yield from of_calls(evidence, requests)


def _effect(evidence, what, handler, call):
    """Return between which times a call takes effect, and whether it certainly does or does not."""
    time, calls = evidence.time, handler.by_id[call.got.id]
    is_repeated = any(one.got.at > call.ended for one in calls)
    is_void = call.meaning != "handled" or (
        is_repeated
        and not time.restores_in(call.got.at, inf)
        and not answers.has_earlier_delivery(evidence, handler, call)
    )
    is_only = [one for one in calls if one.meaning == "handled" and one.ended > call.got.at] == [
        call
    ]
    is_certain = is_only and not is_repeated and answers.is_acknowledged(evidence, handler, calls)
    evidence.reached[f"{what} by a handler"] += is_certain
    evidence.reached[f"{what} of a call that has failed"] += is_void
    return call.ended, time.by(call.ended, APPLY_S), is_certain, is_void
