"""Faults of the broker that are still open. A campaign names them, and does not fail for them.

Each has a plan of its name in ``plans/open``. A test fails when that plan passes: then delete both.
"""

from __future__ import annotations


def _is_blamed_for_its_lease(finding, _evidence):
    """A retry is leased while it awaits its turn, so another retry's crashes count against it."""
    return finding.rule == "false-dead-letter" and "ProcessEnded, after 3 lapsed" in finding.text


KNOWN = {"retry-is-blamed-for-its-neighbour": _is_blamed_for_its_lease}
"""Name -> whether the fault explains a finding, given the evidence or the plan of a crowd."""


def name_of(finding, evidence):
    """Return the open fault that explains a finding, "" = none does."""
    return next((name for name, explains in KNOWN.items() if explains(finding, evidence)), "")
