"""Faults of the broker that are still open. A campaign names them, and does not fail for them.

Each has a plan of its name in ``plans/open``. A test fails when that plan passes: then delete both.
"""

from __future__ import annotations

KNOWN = {}
"""Name -> whether the fault explains a finding, given the evidence or the plan of a crowd."""


def name_of(finding, evidence):
    """Return the open fault that explains a finding, "" = none does."""
    return next((name for name, explains in KNOWN.items() if explains(finding, evidence)), "")
