"""The oracle: checks what clients and operators observed against the promises of the manual.

It shares no logic with the broker. Where the facts leave open what the broker knew, it decides for
the broker, so each finding is a broken promise. Each exception is a sentence in ``manual``.

timeline    when the broker was in trouble, and which options it had
evidence    the facts as links, messages, arrivals and subscriptions
feeds       the subscriptions of followers, and what each has received
positions   where messages are in the history
backlogs    the least and the most that each consumer was owed, and which limit that reaches
outcomes    who is owed a message, and what else may have become of it
deliveries  conservation, and what may arrive: once, and within the window
qos0        queued QoS 0 that was never sent
order       the order of first arrivals
group_balancing which member of a group gets a message
handshakes  retransmissions and packet ids
sessions    Session Present, and the necessity of each reset
gaps        the cause of each gap that the broker logs
connacks    the reason that each CONNACK gives, or leaves out
events      receipts and presence
wills       wills and retained messages
stores      sessions and retained messages in a store that is opened without a broker
operators   answers of the admin API, and webhooks
accounts    drop counters, `sessions` and `trace` against receipts and arrivals
access      logins that end, and rate limits
acl_edits   backlogs that are kept through a typo, and what a correction must not reveal
limits      refusals for a quota, and backlogs that stay too large
stalls      clients that wait too long for an answer
commands    the outcomes that a ``Commander`` reports
dead_letters    what sessions have given up
followers   what follows a position, and the truth of each 409 and 410
delayed     delayed messages, their replacements and their cancels
silence     the reports of active and silent sources
waiting     the order of a topic with overdue messages or queued commands
command_calls       the calls and arrivals of each id of ``send``
command_devices     when the device of a command could take it
program_commands    the commands of ``send``, and their status
withheld    the topics that each URL of a webhook gets
"""

from collections import Counter

from tests.simulation import known
from tests.simulation.oracle import (
    access,
    accounts,
    acl_edits,
    commands,
    dead_letters,
    delayed,
    deliveries,
    events,
    followers,
    gaps,
    group_balancing,
    handshakes,
    limits,
    operators,
    order,
    program_commands,
    qos0,
    sessions,
    silence,
    stalls,
    stores,
    wills,
    withheld,
)
from tests.simulation.oracle.evidence import Evidence, Finding
from tests.simulation.oracle.outcomes import DeliveryOutcomes

__all__ = ["Finding", "find_violations"]

RULES = (
    deliveries,
    qos0,
    order,
    group_balancing,
    handshakes,
    sessions,
    gaps,
    events,
    wills,
    stores,
    operators,
    accounts,
    access,
    acl_edits,
    limits,
    dead_letters,
    stalls,
    commands,
    followers,
    delayed,
    silence,
    program_commands,
    withheld,
)


def find_violations(facts, reached=None, deployment=None):
    """Return the findings, the earliest first.

    reached: counts the rare states that the facts show.
    deployment: has further findings and exceptions (``Deployment``).
    """
    evidence = Evidence(facts, Counter() if reached is None else reached)
    outcomes = DeliveryOutcomes(evidence)
    found = [finding for rules in RULES for finding in rules.findings(evidence, outcomes)]
    if deployment is not None:
        found += (one for rules in deployment.rules for one in rules.findings(evidence, outcomes))
        found += deployment.findings(evidence)
        found = [one for one in found if not evidence.grants(deployment.excuse(one, evidence))]
    found = [one._replace(known=known.name_of(one, evidence)) for one in found]
    return sorted(found, key=lambda finding: finding.at)
