"""Faults of the broker that are still open. A campaign names them, and does not fail for them.

Each has a plan of its name in ``plans/open``. A test fails when that plan passes: then delete both.
"""

from itertools import pairwise

from tests.simulation.facts import Called


def _calls_of(finding, evidence):
    return [one for one in evidence.of(Called) if finding.client == f"$inline/{one.handler}"]


def _qos0_raises_sequence(finding, evidence):
    """QoS 0 that overtakes QoS 1 messages raises the ``sequence`` of the overtaken messages.

    After a restart, the remaining QoS 1 messages get their own, lower numbers. The fault needs
    no faulty disk and no crash: a burst with 100 QoS 0 messages between two values, and a normal
    stop, are enough. This function recognizes only the case of the plan, which has both.
    """
    return finding.rule == "wrong-sequence" and any(
        not one.qos
        and evidence.time.has_fault(one.at, one.at)
        and evidence.time.crashes(one.at, finding.at)
        for one in _calls_of(finding, evidence)
    )


def _max_age_changes_sequence(finding, evidence):
    """A redelivery that ``max_age`` has deleted since its read gets another ``sequence``.

    The last calls of all messages still have their numbers in order.
    """
    if finding.rule != "wrong-sequence" or not any(evidence.time.values("max_age")):
        return False
    last = {one.id: one for one in _calls_of(finding, evidence) if one.qos}
    calls = sorted(last.values(), key=lambda one: int(one.id.rpartition("-")[2]))  # the offset
    is_in_order = all(one.sequence < following.sequence for one, following in pairwise(calls))
    return is_in_order and any(one.dup for one in calls)


KNOWN = {
    "qos-0-raises-a-sequence-before-a-crash": _qos0_raises_sequence,
    "max-age-changes-the-sequence-of-a-redelivery": _max_age_changes_sequence,
}
"""Name -> whether the fault explains a finding, given the evidence or the plan of a crowd."""


def name_of(finding, evidence):
    """Return the open fault that explains a finding, "" = none does."""
    return next((name for name, explains in KNOWN.items() if explains(finding, evidence)), "")
