"""The oracle's additional checks (``findings``) and exemptions (``excuse``) for shards.

A client's *home* is the shard that has its session. A shard is *given up* when the shared log no
longer keeps messages for it, and its sessions are then reset. A *job* is a message for a shared
subscription. An exemption is the sentence of the manual that allows a finding.
"""

import base64
from math import inf
from zlib import crc32

from broker_ext.wire import Connack, Reason
from tests.simulation.facts import Copied
from tests.simulation.machine import Disk
from tests.simulation.networked import shard_lag
from tests.simulation.oracle import events, manual, sessions, wills
from tests.simulation.oracle.backlogs import SINK
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.manual import cite
from tests.simulation.oracle.outcomes import DeliveryOutcomes
from tests.simulation.oracle.timeline import GRACE_S

START_S = 5.0
"""A healthy shard starts within this time."""
ANSWER_S = 5.0
_SERVING = (f"has a disk that {Disk.NEARLY_FULL.value}", shard_lag.CATCHES_UP)
"""Troubles in which a shard serves its clients."""

FULL_LOG = "NATS has a full log"
BY_A_SHARD = "given up by another shard"
DISK_LOST = "has lost its disk"
RESET = "shard-given-up"

DEAD_DISK = cite("dead disk of a shard", "shards", "whose session was lost with the disk")
CRASH = cite("crash of a shard", "events", "`crash`")
LOSS_OF_GROUP = cite("loss of a group", "shards", "`history` lists a loss for each affected group")
UNKNOWN = cite(
    "shard unknown", "broker_ext/shards/README.md", "a `gap` event with the reason `shard-unknown`"
)
JOINT_START = cite(
    "joint start", "shards", "wait for each other at the first start, and after a split"
)
IN_MEMORY = cite(
    "jobs in the memory of a shard",
    "mqtt",
    "queued on disk as long as one member, online or offline, has a persistent session",
)
GIVEN_UP = cite("reset by giving up", "shards", "The shard's sessions are reset")


def findings(shards, evidence):
    outcomes = DeliveryOutcomes(evidence)
    yield from _served(shards, evidence)
    yield from _present_after_giving_up(shards, evidence)
    yield from _losses_of_groups(shards, evidence, outcomes)
    yield from _jobs_beside_members(evidence, outcomes)
    yield from _receipts_beside_gaps(shards, evidence, outcomes)
    yield from _full_log(shards)
    yield from _wills_over_newer_messages(shards, evidence)
    for subscription in evidence.subscriptions if evidence.time.restores else ():
        if subscription.client == "reader":  # a restored shard takes those of another one
            yield from wills._retained(evidence, subscription)
    for message in evidence.messages.values():
        for subscription in outcomes.owed(message):
            if not (subscription.group or message.arrivals_at(subscription.client)):
                yield from _lost(shards, outcomes, message, subscription)


def _is_at_home(shards, span, client):
    return span.where is shards.home(client, span.begin)


def _is_well(shards, client, begin, end):
    """Whether a client's shard and NATS had no disabling fault between two times."""
    return not _faults(shards, [shards.home(client, begin), None], begin, end)


def _faults(shards, places, begin, end):
    """Return what may keep some shards from serving between two times."""
    return [
        one
        for one in (*shards.spans, *shards.given_up, *shards.restored)
        if one.where in places and one.what not in (*_SERVING, "is killed", "is stopped")
        if one.begin < end and one.end + START_S > begin
    ]


def _waits_for_others(shards, client, at):
    """Whether a client's shard is waiting for a faulty shard, in a start that needs all shards."""
    since = max((one for one in shards.joint_starts if one < at), default=None)
    return since is not None and any(
        one.begin < since + 1e-3 and one.end > at and _faults(shards, shards.nodes, at, at)
        for one in shards.spans
        if one.where is shards.home(client, at) and one.what in ("is killed", "is stopped")
    )


def _is_turned_away(link):
    """Whether a CONNECT was refused for any reason except Quota Exceeded."""
    answers = (one.packet for one in link.packets if type(one.packet) is Connack)
    return any(one.reason not in (0, Reason.QUOTA_EXCEEDED) for one in answers)


def _served(shards, evidence):
    """Check that a faulty shard harms only its own clients, and a nearly full shard serves."""
    if evidence.time.lowest("max_connects_per_second") < inf:
        return
    for client, at in shards.refusals:
        ends = [
            one for one in shards.spans if one.where is shards.home(client, at) and one.begin < at
        ]
        is_ending = any(one.what not in _SERVING and one.begin + START_S > at for one in ends)
        if _is_well(shards, client, at, at) and not (is_ending or shards.restored):
            yield Finding("not-served", f"the shard of {client} does not start", at, client)
    for client, links in evidence.links.items():
        for link in links:
            end = min(link.left, link.opened + ANSWER_S)
            is_ignored = link.opened + ANSWER_S < min(link.accepted, link.left, evidence.time.last)
            is_ending = any(
                _is_at_home(shards, one, client) and one.what not in _SERVING
                for one in shards.spans
                if one.begin < end and one.end > link.opened
            )
            is_unserved = (_is_turned_away(link) or is_ignored) and not is_ending
            if is_unserved and _is_well(shards, client, link.opened, end):
                yield Finding("not-served", f"{link} is not accepted", end, client)


def _present_after_giving_up(shards, evidence):
    """Check that no session resumes between the give-up of its shard and the resulting reset."""
    for client, links in evidence.links.items():
        times = [one.begin for one in shards.given_up if _is_at_home(shards, one, client)]
        firsts = {}  # a client without a record may hear of its last loss again, much later
        for reset in (link for link in links if link.resume.endswith(RESET)):
            firsts.setdefault(max((at for at in times if at < reset.accepted), default=inf), reset)
        for since, reset in firsts.items():
            between = (one for one in links if since < one.opened < reset.opened)
            link = next((one for one in between if one.is_accepted), None)  # later ones may be new
            if link is not None and link.is_present:
                text = f"{link} resumes on a shard that has missed messages"
                yield Finding("present-with-gap", text, link.accepted, client)


def _losses_of_groups(shards, evidence, outcomes):
    """Check that a loss is listed for each group that lost a member when a shard was given up."""
    for member in (one for one in evidence.subscriptions if one.group and one.qos):
        for link in evidence.links[member.client]:
            if not (link.resume.endswith(RESET) and member.granted < link.opened < member.changed):
                continue
            causes = outcomes.causes(member.client, member.asked, link.accepted)
            was_member = not outcomes.causes(member.client, member.asked, member.granted)
            is_lost = was_member and {cause.reason for cause in causes} == {RESET}
            if not is_lost or _may_be_listed(shards, member.group):
                continue
            if not sessions.may_repeat_reset(evidence, link):
                text = f"{member.group} has lost {member.client}, and no loss is listed"
                yield Finding("unlisted-loss", text, link.accepted, member.group)


def _jobs_beside_members(evidence, outcomes):
    """P15: a group keeps a QoS 1 message as long as it has a member on any shard."""
    for event in evidence.events if not evidence.time.restores else ():
        key = base64.b64decode(event.fields.get("correlation_data") or "").decode()
        message, group = evidence.messages.get(key), event.fields.get("client_id")
        if message is None or message.qos != 1 or event.fields.get("reason") != "session_ended":
            continue
        for one in outcomes.owed(message):
            if one.group == group and not outcomes.ends(message, one, event.at):
                text = f"{message} ends with the members of {group}, and {one.client} is one"
                yield Finding("group-ends-early", text, event.at, group, message)


def _receipts_beside_gaps(shards, evidence, outcomes):
    """The ``gap`` of a shard stands only for the receipts of that shard's clients."""
    watcher = events.watcher(evidence, outcomes, "$events/#")
    gaps = [one.fields for one in evidence.events if one.fields["event"] == "gap"]
    of_shards = [one for one in gaps if "shard" in one]
    if watcher is None or not of_shards or evidence.time.ended == inf:
        return
    excused = {one["client_id"] for one in gaps if "shard" not in one and "topic" not in one}
    for one in of_shards if shards.given_up else ():  # else all were restored, without a loss
        homes = ((name, crc32(name.encode()) % one["shards"]) for name in evidence.links)
        excused |= {name for name, home in homes if home == one["shard"]}
    read = [one for one in evidence.events if one.reader == watcher.client]
    if all(evidence.time.values("events")) and None not in excused:
        yield from events._presence(evidence, watcher, read)
    for finding in events._Receipts(evidence, outcomes, watcher, read, excused).findings():
        is_polled = not finding.client and finding.message.publisher in excused
        if finding.rule == "no-receipt" and not is_polled:
            yield finding


def _full_log(shards):
    """A shard that fills the log is given up in time, and no sooner."""
    after_s = shards.world.plan.speeds.get("give_up_after", 60)
    for span in (one for one in shards.given_up if one.what == BY_A_SHARD):
        faults = [one for one in shards.spans if one.begin < span.begin < one.end + START_S]
        is_full = any(one.what == FULL_LOG for one in faults)
        if not (after_s and is_full and any(one.where is span.where for one in faults)):
            yield Finding("needless-give-up", f"{span.where.address[0]} is given up", span.begin)
    for full in shards.standstills.values() if after_s else ():
        due = full.begin + after_s + 10
        # a start may store a few records, even on a nearly full disk
        starts = (one.end for one in shards.spans if one.what in ("is killed", "is stopped"))
        due = max([due, *(at + after_s + 10 for at in starts if at < due)])
        others = (one for one in shards.spans if one.what != FULL_LOG)
        sick = {one.where for one in others if one.begin < due and one.end + START_S > full.begin}
        if full.end > due and len(sick) < 2 and not sick & {None, full.where}:
            yield Finding("log-stays-full", "one sick shard stops all others", due)


def _wills_over_newer_messages(shards, evidence):
    """P9: a recovered will never replaces a retained message from after the outage."""
    time = evidence.time
    if min(time.lowest("max_retained_messages"), time.lowest("max_retained_bytes")) < inf:
        return
    for arrival in (one for link in evidence.links.get("reader", ()) for one in link.arrivals):
        will = arrival.message
        if will is None or not will.is_will:
            continue
        kills = (one for one in shards.spans if one.what == "is killed")
        outage = min(
            (
                one.begin
                for one in kills
                if one.begin > will.link.opened and _is_at_home(shards, one, will.publisher)
            ),
            default=inf,
        )
        for newer in evidence.messages.values():
            is_retained = newer.retain and newer.accepted < inf and newer.topic == will.topic
            if is_retained and newer.sent > outage + 0.5:
                text = f"the will of {will.link} has replaced {newer}"
                yield Finding("will-over-newer", text, arrival.at, "", will)


def _lost(shards, outcomes, message, subscription):
    """Apply the stricter rules of shards to losses from a restore or a full queue."""
    client, evidence = subscription.client, outcomes.evidence
    until = evidence.served(client, message.accepted)
    if until == inf or any(_is_at_home(shards, one, client) for one in shards.restored):
        return
    ends = outcomes.ends(message, subscription, until)
    if ends == {manual.UNCHECKED}:
        text = f"{client} never got {message}, and its shard was not restored"
        yield Finding("lost-beside-restore", text, until, client, message)
    if ends == {manual.QUEUE_FULL} and _keeps_up(outcomes, message, subscription.link, until):
        text = f"{client} never got {message}, although it was faster than its publishers"
        yield Finding("overrun", text, until, client, message)


def _keeps_up(outcomes, message, link, until):
    """Whether the queue of a clean session would have had room, had its shard not lagged."""
    if link.left < until or link.spans("withholding", "deaf"):
        return False
    if outcomes.time.lowest("max_queued_bytes") < inf:
        return False
    near = [
        one
        for one in outcomes.takers
        if (one.sent < message.routed + 0.2 and one.routed > message.sent - 0.2) or one.retain
    ]
    return len(near) == 1 == message.copies


def _has_had(shards, client, what, begin=0.0, end=inf):
    """Whether the home of a client, or NATS, has had one of some faults between two times."""
    return any(
        one.begin < end and one.end > begin
        for one in shards.spans
        if one.where is None or _is_at_home(shards, one, client)
        if any(word in one.what for word in what)
    )


def _has_crashed(shards, client, since):
    """Whether the home of a client has been killed, or stopped while it could not write."""
    return _has_had(shards, client, ["killed"], since) or any(
        _has_had(shards, client, ["disk"], one.begin - GRACE_S, one.end)
        for one in shards.spans
        if one.what == "is stopped" and one.end > since and _is_at_home(shards, one, client)
    )


def _is_first_disk(shards, span):
    return (span.where, span.what) == (shards.nodes[0], DISK_LOST)


def _may_be_listed(shards, consumer):
    """Whether a loss with a shard is listed for a group or the webhook, or its record is gone."""
    names = (row["client_id"] for row in shards.losses if row["reason"].startswith("shard-"))
    is_listed = any(name == consumer or (consumer == SINK and "hook" in name) for name in names)
    disks = [one for one in shards.given_up if one.what == DISK_LOST]
    return is_listed or any(
        one is not later and one.begin < later.end
        for one in (*shards.given_up, *shards.restored)
        for later in (*disks, *shards.restored)
    )


def _passed_over(shards, evidence, message, until):
    """Return the give-ups and restores through which a shard may have lost a message."""
    return [
        one
        for one in (*shards.given_up, *shards.restored)
        if one.begin < until and evidence.time.by(one.end, START_S) > message.sent
    ]


def _has_met_failure(shards, message):
    """Whether a shard may have routed a message for a SUBSCRIBE that it could not save."""
    failures = (f"has a disk that {disk.value}" for disk in (Disk.FULL, Disk.FAILING))
    return any(
        one.what == what
        and one.begin < message.routed + GRACE_S
        and one.end + GRACE_S > message.sent
        for what in failures
        for one in shards.spans
    )


def _lost_with_shard(shards, finding, evidence):
    """Return the sentence that allows a message to be lost together with a shard, or None."""
    consumer = finding.client
    spans = _passed_over(shards, evidence, finding.message, finding.at)
    if consumer in evidence.links:  # a restored shard joins at the end, and resets no session
        own = [one for one in spans if _is_at_home(shards, one, consumer)]
        since = min((one.begin for one in own), default=inf)
        restores = [one.at for one in evidence.of(Copied) if one.at > since]
        restores += (one.end for one in own if one in shards.restored)
        is_told = any(
            one.opened > at and (one.version < 5 or one.resume.startswith("409"))
            for at in restores
            for one in evidence.links[consumer]
        )
        return manual.UNCHECKED if is_told else None
    if consumer == SINK and any(_is_first_disk(shards, one) for one in spans):
        return DEAD_DISK
    if spans and _may_be_listed(shards, consumer):
        return LOSS_OF_GROUP
    if any(one.what == DISK_LOST and one.end < at for one in spans for at in shards.lost_logs):
        return manual.UNCHECKED  # no membership names the group any more, and all are restored
    return IN_MEMORY if _has_died_in_memory(shards, finding, evidence) else None


def _has_died_in_memory(shards, finding, evidence):
    """Whether a message of a group without a record may have waited on a shard that was killed."""
    message, group, outcomes = finding.message, finding.client, DeliveryOutcomes(evidence)
    if any(
        one.group == group and one.link.expiry_s and outcomes.is_certain(one, message)
        for one in outcomes.owed(message)
    ):
        return False
    return any(
        member.asked < kill.begin < member.until and _is_at_home(shards, kill, member.client)
        for kill in shards.spans
        if kill.what == "is killed" and message.sent < kill.begin < finding.at
        for member in evidence.subscriptions
        if member.group == group
    )


def excuse(shards, finding, evidence):
    rule, message = finding.rule, finding.message
    if "'shard-unknown'" in finding.text and (
        _passed_over(shards, evidence, message, finding.at) or _has_met_failure(shards, message)
    ):
        return UNKNOWN
    if rule == "lost":
        return _lost_with_shard(shards, finding, evidence) or shard_lag.excuse(
            shards, finding, evidence
        )
    clients = [finding.client] if finding.client in shards.world.clients else []
    if message is not None and not clients:
        clients = [one.client for one in evidence.subscriptions if one.takes(message)]
    reasons = (_excuse_at_home(shards, finding, client, evidence) for client in clients)
    return next(filter(None, reasons), None) or shard_lag.excuse(shards, finding, evidence)


def _excuse_at_home(shards, finding, client, evidence):
    rule, message = finding.rule, finding.message
    for span in (one for one in shards.given_up if _is_at_home(shards, one, client)):
        if _follows_from(span, finding, client, evidence):
            return DEAD_DISK if span.what == DISK_LOST else GIVEN_UP
    if rule == "not-served" and _waits_for_others(shards, client, finding.at):
        return JOINT_START
    if rule == "false-crash" and _has_had(shards, client, ["killed", "disk", "NATS"]):
        return CRASH
    is_clean = not all(link.expiry_s for link in evidence.links.get(client, ()))
    if rule == "no-receipt" and is_clean and _has_crashed(shards, client, message.sent):
        return manual.CLEAN_CRASH
    if rule == "false-receipt" and is_clean and finding.text.endswith(f"{client} had subscribed"):
        has_died = shard_lag.kills_before_position(shards, client, message, evidence)
        return shard_lag.LAG if has_died and not message.arrivals_at(client) else None
    return None


def _follows_from(span, finding, client, evidence):
    """Whether a finding follows from the end of a client's session with its shard."""
    rule, message = finding.rule, finding.message
    if rule == "false-receipt" and finding.text.endswith(f"{client} had subscribed"):
        return message.sent < span.begin < finding.at  # the shard has read it after the reset
    if rule == "false-will" and finding.text.endswith("before its delay"):
        return span.begin < finding.at and span.end > message.sent
    if span.what != DISK_LOST:
        return False
    if rule == "no-will":
        return message.link.opened < span.begin < message.routed
    return rule == "presence" and any(  # the disk had its connection, or events of it
        one.opened < min(span.begin, finding.at) and evidence.time.by(one.gone) > span.begin
        for one in evidence.links[client]
    )
