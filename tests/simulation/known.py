"""Faults of the broker that are still open. A campaign names them, and does not fail for them.

Each has a plan of its name in ``plans/open``. A test fails when that plan passes: then delete both.
"""

from __future__ import annotations

from itertools import pairwise
from math import inf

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


def _removed_rule_revives_a_superseded_message(finding, evidence):
    """A restart removes ``keep: latest`` while a message is on disk that has ended as superseded.
    Readers without the rule do not ask the store, and deliver it."""
    if finding.rule not in ("false-receipt", "receipt-twice") or "'superseded'" not in finding.text:
        return False
    rules = evidence.time.rules(finding.message.topic, finding.message.sent, inf)
    return any("keep" in earlier and "keep" not in later for earlier, later in pairwise(rules))


KNOWN = {
    "removed-rule-revives-a-superseded-message": _removed_rule_revives_a_superseded_message,
    "expiry-looks-at-all-online-subscribers": _expiry_looks_at_all_online_subscribers,
    "given-up-shard-repeats-a-will": _given_up_shard_repeats_a_will,
    "lost-connack-hides-a-dead-disk": _lost_connack_hides_a_dead_disk,
}
"""Name -> whether the fault explains a finding, given the evidence or the plan of a crowd."""


def name_of(finding, evidence):
    """Return the open fault that explains a finding, "" = none does."""
    return next((name for name, explains in KNOWN.items() if explains(finding, evidence)), "")
