"""Checks the calls that have outlasted the connection of a program on another host (P26).

Such a cut is no crash, which the rules in ``crashes`` and ``reports`` check. Only long calls count.
"""

from tests.simulation.facts import Up

CUTS = ("cut", "long cut")
CUTS_MAX = 3
"""This many long cuts of a message are a failed attempt."""
LONG_S = 0.999
STATES = ()


def findings(evidence, handler):
    """Without retries, the failed attempt makes a dead letter, and so ends the calls."""
    for calls in () if handler.traits["retry"] else handler.by_id.values():
        in_a_row = 0
        for call in calls:
            got = call.got
            if in_a_row >= CUTS_MAX:
                if not _may_begin_anew(evidence, handler, calls[0].got.at, got.at):
                    yield handler.finding("cut-loop", f"{got.key} is cut off for ever", got.at)
                break
            is_counted = call.meaning == "long cut" and len(got.together) == 1
            in_a_row = in_a_row + 1 if is_counted else 0


def _may_begin_anew(evidence, handler, begin, end):
    """The counts are in the broker's memory."""
    return handler.may_be_reissued(begin, end) or any(
        begin < one.at < end for one in evidence.of(Up)
    )


def may_have_failed(calls):
    """Whether cuts may have used up attempts of a message, without a call of the function."""
    return sum(one.meaning == "long cut" for one in calls) >= CUTS_MAX
