"""Faults of the broker that are still open. A campaign names them, and does not fail for them.

Each has a plan of its name in ``plans/open``. A test fails when that plan passes: then delete both.
"""

from __future__ import annotations


def _accounts_differ(finding, _evidence):
    """Messages that expire, are superseded or deleted while they are queued are counted twice or
    not at all, and traced as delivered."""
    return finding.rule in ("wrong-counter", "false-trace")


KNOWN = {
    "accounts-differ": _accounts_differ,
}


def name_of(finding, evidence):
    """Return the open fault that explains a finding, "" = none does."""
    return next((name for name, explains in KNOWN.items() if explains(finding, evidence)), "")
