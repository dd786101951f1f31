"""Faults of the broker that are still open. A campaign names them, and does not fail for them.

Each has a plan of its name in ``plans/open``. A test fails when that plan passes: then delete both.
"""

from __future__ import annotations

from itertools import pairwise

from tests.simulation.facts import Noted


def _expiry_looks_at_all_online_subscribers(finding, plan):
    """A message with receipts expires while many online sessions have it queued. One transaction
    looks at all of them, some five rows each. Only offline ones are spread over several."""
    if finding.rule != "long-turn" or "sessions, one transaction that writes" not in finding.text:
        return False
    gather, flood = (step.arguments for step in plan.steps[:2])
    return "receipts" in plan.options and gather["stays"] and gather["shares"] and flood["expiry_s"]


def _given_up_shard_repeats_a_will(finding, evidence):
    """A shard passes over its own last records, so it does not learn that they have a will."""
    if finding.rule != "twice" or not finding.message.is_will:
        return False
    since = finding.message.sent
    return any("given up" in one.text and since < one.at < finding.at for one in evidence.of(Noted))


def _lost_connack_hides_a_dead_disk(finding, evidence):
    """The first CONNECT after a dead disk makes a new session. If its CONNACK is lost, the next one
    has Session Present 1."""
    if finding.rule != "lost":
        return False
    deaths = [one.at for one in evidence.of(Noted) if one.text.endswith(" dies")]
    links = evidence.links.get(finding.client, ())
    return any(
        not first.is_accepted and second.is_present
        for at in deaths
        for first, second in pairwise(one for one in links if one.opened > at)
        if not any(at < one.accepted < first.opened for one in links)
    )


KNOWN = {
    "expiry-looks-at-all-online-subscribers": _expiry_looks_at_all_online_subscribers,
    "given-up-shard-repeats-a-will": _given_up_shard_repeats_a_will,
    "lost-connack-hides-a-dead-disk": _lost_connack_hides_a_dead_disk,
}
"""Name -> whether the fault explains a finding, given the evidence or the plan of a crowd."""


def name_of(finding, evidence):
    """Return the open fault that explains a finding, "" = none does."""
    return next((name for name, explains in KNOWN.items() if explains(finding, evidence)), "")
