"""Checks that the broker reports a gap in the history only if a limit may have deleted messages.

A false gap is a fault even if the manual has another reason for the missing message, such as a
member's Maximum Packet Size. No world damages a file.
"""

from math import inf

from tests.simulation.facts import Skipped
from tests.simulation.oracle.backlogs import LIMITS
from tests.simulation.oracle.evidence import Finding


def findings(evidence, outcomes):
    for gap in evidence.of(Skipped):
        evidence.reached["gap logged"] += 1
        if outcomes.members(gap.consumer) and not evidence.time.restores:
            has_cause = outcomes.backlogs.necessary(gap.consumer, 0, gap.at)
        else:
            has_cause = any(evidence.time.lowest(option) < inf for option in LIMITS)
        if not has_cause:
            text = f"{gap.consumer} skips a gap, although no limit has deleted its messages"
            yield Finding("false-gap", text, gap.at, gap.consumer)
