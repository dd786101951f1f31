"""Faults of the broker that are still open. A campaign names them, and does not fail for them.

Each has a plan of its name in ``plans/open``. A test fails when that plan passes: then delete both.
"""

from __future__ import annotations


def _expiry_looks_at_all_online_subscribers(finding, plan):
    """A message with receipts expires while many online sessions have it queued. One transaction
    looks at all of them, some five rows each. Only offline ones are spread over several."""
    if finding.rule != "long-turn" or "sessions, one transaction that writes" not in finding.text:
        return False
    gather, flood = (step.arguments for step in plan.steps[:2])
    return "receipts" in plan.options and gather["stays"] and gather["shares"] and flood["expiry_s"]


KNOWN = {
    "expiry-looks-at-all-online-subscribers": _expiry_looks_at_all_online_subscribers,
}
"""Name -> whether the fault explains a finding, given the evidence or the plan of a crowd."""


def name_of(finding, evidence):
    """Return the open fault that explains a finding, "" = none does."""
    return next((name for name, explains in KNOWN.items() if explains(finding, evidence)), "")
