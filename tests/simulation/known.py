"""Faults of the broker that are still open. A campaign names them, and does not fail for them.

Each has a plan of its name in ``plans/open``. A test fails when that plan passes: then delete both.
"""

from __future__ import annotations


def _job_from_memory_ends_with_an_expired_member(finding, evidence):
    """A group in memory has jobs queued when a persistent member joins. That member's session
    expires, and a job that it was never sent does not reach the clean member."""
    if finding.rule != "lost" or finding.message is None:
        return False
    members = [one for one in evidence.subscriptions if one.group and one.group == finding.client]
    sent = finding.message.sent
    return any(one.asked < sent and not one.link.expiry_s for one in members) and any(
        one.asked > sent and link.resume == "410 expired"
        for one in members
        for link in evidence.links[one.client]
    )


def _job_returned_to_a_former_group_has_no_receipt(finding, evidence):
    """The last member of a group in memory unsubscribes with a job in flight. It leaves after a
    persistent member has begun a new group of that name."""
    if finding.rule != "no-receipt" or finding.message is None:
        return False
    members = [one for one in evidence.subscriptions if one.group]
    return any(
        former.asked < finding.message.sent < former.removed < new.asked < former.link.gone
        for former in members
        for new in members
        if former.group == new.group and new.link.expiry_s and not former.link.expiry_s
    )


KNOWN = {
    "job-from-memory-ends-with-an-expired-member": _job_from_memory_ends_with_an_expired_member,
    "job-returned-to-a-former-group-has-no-receipt": _job_returned_to_a_former_group_has_no_receipt,
}
"""Name -> whether the fault explains a finding, given the evidence or the plan of a crowd."""


def name_of(finding, evidence):
    """Return the open fault that explains a finding, "" = none does."""
    return next((name for name, explains in KNOWN.items() if explains(finding, evidence)), "")
