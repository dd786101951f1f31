"""Faults of the broker that are still open. A campaign names them, and does not fail for them.

Each has a plan of its name in ``plans/open``. A test fails when that plan passes: then delete both.
"""

from __future__ import annotations

OUTAGE_S = 8.0
"""Longer than an uplink is cut for."""


def _wider_filter_beside_own_ones(finding, evidence):
    """A remote broker has refused the filter that covers a bridge's patterns, and later grants it.
    Until the bridge has removed their own filters, a message may come through both."""
    needed = "patterns.overlap", "hub.refused_subscribes", "hub.sends_copies"
    return (
        finding.rule == "twice"
        and all(any(evidence.time.values(name)) for name in needed)
        and finding.message.topic.startswith("down/")
    )


def _fetch_skips_a_newer_value(finding, evidence):
    """A bridge has sent a retained message with QoS 0, and the remote broker gets a newer one while
    the bridge fetches. It skips that one, and a ping then confirms its own."""
    if finding.rule != "retained-differs":
        return False
    writes = [one for one in evidence.messages.values() if one.topic == finding.message.topic]
    return any(
        ours.publisher == "sensor" and theirs.publisher == "office"
        and 0 < theirs.sent - ours.sent < OUTAGE_S
        and (not ours.qos or 0 in evidence.time.values("patterns.state_qos"))
        for ours in writes
        for theirs in writes
    )  # fmt: skip


def _accounts_differ(finding, _evidence):
    """Messages that expire, are superseded or deleted while they are queued are counted twice or
    not at all, and traced as delivered."""
    return finding.rule in ("wrong-counter", "false-trace")


KNOWN = {
    "accounts-differ": _accounts_differ,
    "wider-filter-beside-own-ones": _wider_filter_beside_own_ones,
    "fetch-skips-a-newer-value": _fetch_skips_a_newer_value,
}


def name_of(finding, evidence):
    """Return the open fault that explains a finding, "" = none does."""
    return next((name for name, explains in KNOWN.items() if explains(finding, evidence)), "")
