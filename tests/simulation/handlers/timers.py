"""Checks that a handler's delays and cancels commit with its acknowledgement (P22).

They take effect only if their call has succeeded and no call for the same message follows.
"""

from math import inf

from tests.simulation.facts import Timed
from tests.simulation.handlers import answers
from tests.simulation.oracle.delayed import Change, of_changes

APPLY_S = 0.5
"""Without trouble, the broker acknowledges a message within this time after its call."""
STATES = ("delay by a handler", "cancel by a handler", "delay of a call that has failed")


def findings(evidence, handlers):
    """The handlers share their keys with each other, and not with the rest of the program."""
    calls = {call.got.call: (handler, call) for handler in handlers for call in handler.calls}
    facts = [one for one in evidence.of(Timed) if one.call]
    return of_changes(evidence, [_change(evidence, one, *calls[one.call]) for one in facts])


def _change(evidence, fact, handler, call):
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
    evidence.reached["delay by a handler" if fact.delay else "cancel by a handler"] += is_certain
    evidence.reached["delay of a call that has failed"] += is_void and bool(fact.delay)
    return Change(fact, call.ended, time.by(call.ended, APPLY_S), is_certain, is_void)
