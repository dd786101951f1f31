"""The oracle's additional checks (``findings``) and exemptions (``excuse``) for bridges.

The common rules treat the gateway (``edge``) and the remote broker (``hub``) as one slow broker.
This module also checks dead letters, loops, and that retained messages converge. Each ``_why_*``
function returns the documented sentence that allows a deviation, or None. A *write* is a retained
PUBLISH, and a *round* is the time between two moments at which the bridge was idle.
"""

from math import inf

from tests.simulation.machine import Disk
from tests.simulation.networked.bridge_script import AT_EDGE, IN, OUT, SHARED, STATE
from tests.simulation.networked.remote import is_disliked
from tests.simulation.networked.uplink import LONG_BYTES
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.manual import cite
from tests.simulation.oracle.timeline import matches

PACKET_OVERHEAD_BYTES = 40
RETRY_S = 2
"""Within this time a broker commits again when its disk works."""

DEAD_LETTER = cite("dead letter of a bridge", "bridges", "becomes a dead letter")
LOST_SESSION = cite(
    "lost remote session", "bridges", "QoS 2 messages in flight may be lost or repeated"
)
CLEAN_START = cite(
    "clean start", "options", "the remote broker queues nothing, and QoS 2 is at least once"
)
NEW_PATTERN = cite("new pattern", "bridges", "the bridge forwards the existing retained messages")
PARKED_IN_FLIGHT = cite(
    "parked in flight", "broker_ext/bridges/README.md", "that was in flight may arrive twice"
)
PARKED_LATE = cite(
    "parked", "broker_ext/bridges/README.md", "that a pattern still matches overtake them"
)
LOST_CONNACK = cite(
    "lost CONNACK", "broker_ext/bridges/README.md", "With other brokers that loss is not recorded."
)
OTHER_TOPIC = cite("order between topics", "bridges", "ahead of newer messages on their topics")
FIRST_CONNECTION = cite(
    "before the first connection",
    "broker_ext/bridges/README.md",
    "only when the bridge next connects",
)
PATTERN_QOS = cite("QoS of a pattern", "options", "The highest QoS with which a message crosses.")
OVERTAKEN = cite("overtaken", "bridges", "later messages may overtake that message")
OWN_FILTERS = cite(
    "wider filter refused", "broker_ext/bridges/README.md", "subscribes to each pattern separately"
)
ONE_FAILURE = cite("topic of a culprit", "broker_ext/bridges/README.md", "one failure is enough")
NO_SESSION_PRESENT = cite(
    "MQTT 3.1", "broker_ext/bridges/README.md", "MQTT 3.1 has no Session Present flag"
)
NOT_DELETED = cite("missed deletion", "bridges", "deleted only by a message that deletes it")
NOT_SENT_BACK = cite("not sent back", "bridges", "from the hub is never sent back")
SENT_AGAIN = cite(
    "values sent again", "broker_ext/bridges/README.md", "the bridge sends its own values again"
)
NO_DOWNLOAD = cite("no download", "bridges", "the gateway keeps its old value")
DELETED_AT_ONCE = cite(
    "set and deleted", "broker_ext/bridges/README.md", "the value may remain on one side only"
)
OLD_STORE = cite("restored values", "bridges", "of either broker can bring old values back")
LEFT_OVER = cite("left over", "broker_ext/bridges/README.md", "a value may be delivered twice")
NEXT_DOWNLOAD = cite(
    "next download", "broker_ext/bridges/README.md", "that download also delivers the values again"
)
UNSTORED = cite(
    "value that was not stored",
    "broker_ext/bridges/README.md",
    "a QoS 0 value only on the remote broker",
)


def _is_outbound(message):
    return message.publisher in AT_EDGE


def _upsets(bridged, message):
    """Return the session losses of the bridge in the round of a message."""
    begin, end = bridged.round_of(message.sent)[0], bridged.round_of(message.routed)[1]
    return [one for one in bridged.upsets if begin < one.begin < end]


def _is_dead(bridged, message):
    return bool({(message.topic, message.key), (message.topic, "")} & bridged.dead_letters)


def _is_odd(bridged, message):
    """Whether a broker may refuse a message for its size, topic or RETAIN flag."""
    size, habits = message.size + PACKET_OVERHEAD_BYTES, bridged.remote and bridged.remote.habits
    if message.retain and "max_retained_messages" in bridged.hub_options:
        return True
    if not _is_outbound(message):
        carried = inf if bridged.uplink.is_steady else LONG_BYTES
        size_max = min(bridged.options.get("max_packet_bytes", inf), carried)
        return size > size_max or "invalid" in message.topic
    return size > bridged.bridge.get("max_packet_bytes", inf) or (
        habits and is_disliked(habits, message.topic, message.size)
    )


def findings(bridged, evidence):
    if bridged.is_blocked or evidence.time.ended == inf:
        return
    for message in evidence.messages.values():
        if (message.topic, message.key) in bridged.dead_letters and not _is_odd(bridged, message):
            text = f"{message} is a dead letter, and both brokers would take it"
            yield Finding("innocent-dead-letter", text, evidence.time.ended, "", message)
        if message.key in bridged.uplink.sent_up and not _is_outbound(message):
            text = f"{message} has come from the hub, and the gateway has sent it back"
            yield Finding("sent-back", text, evidence.time.ended, "", message)
    if _has_missed_a_wipe(bridged):
        yield Finding("unrecorded-loss", "the hub has a new store", evidence.time.ended)
    if bridged.hub_options.get("has_retain", True):
        for topic in sorted({*STATE["sensor"], *STATE["office"], *SHARED}):
            yield from _converged(bridged, evidence, topic)


def _has_missed_a_wipe(bridged):
    span = bridged.forgotten
    if span is None or span.where is bridged.edge or span.what != "is wiped":
        return False
    can_tell = bridged.version == 5 and not bridged.bridge.get("clean_start")
    return can_tell and len(bridged.losses) == bridged.losses_before


# ---------------------------------------------------------------------------------- retained values


def _value(evidence, reader, topic):
    arrivals = evidence.links[reader][0].arrivals
    return next((one.message for one in arrivals if one.packet.topic.decode() == topic), None)


def _may_be_missed(bridged, write):
    """Whether a write beyond the uplink may not have reached the gateway as a retained message."""
    return not _is_outbound(write) and bool(
        not (write.qos and bridged.bridge["topics"][-1]["qos"])
        or bridged.bridge.get("clean_start")
        or bridged.clears_retain
        or _upsets(bridged, write)
        or not bridged.round_of(write.sent)[0]
    )


def _taken(write):
    """Return when a write was acknowledged, or else sent. It may be resent much later."""
    return write.accepted if write.accepted < inf else write.sent


def _converged(bridged, evidence, topic):
    """Check that both brokers retain the same message, and the newest if the order is known."""
    writes = [one for one in evidence.messages.values() if one.topic == topic]
    if not writes or "max_retained_messages" in bridged.hub_options:
        return
    evidence.reached["retained values compared"] += 1
    writes.sort(key=lambda one: bridged.round_of(_taken(one)))
    sure = [one for one in writes if one.accepted < inf]
    possible = [
        one
        for one in writes
        if not any(
            other.sent > (one.sent if other.link is one.link else bridged.round_of(_taken(one))[1])
            for other in sure
        )
    ]
    allowed = {one if one.has_id else None for one in possible} | (set() if sure else {None})
    edge, hub = (_value(evidence, reader, topic) for reader in ("panel", "screen"))
    text = f"of {topic} the gateway retains {edge} and the hub {hub}"
    if topic in SHARED:
        evidence.reached["values of two gateways compared"] += 1
        twin = _value(evidence, "display", topic)
        why = _why_unstored(bridged, possible, twin, hub)
        if twin is not hub and not evidence.grants(why):
            differs = f"of {topic} the second gateway retains {twin} and the hub {hub}"
            yield Finding("retained-differs", differs, evidence.time.ended, "", writes[-1])
    if edge is hub and edge in allowed:
        return
    why = (
        _why_forgotten(bridged, writes[-1], edge, hub)
        or _why_missed(bridged, possible, edge, hub)
        or _why_unstored(bridged, possible, edge, hub)
    )
    if not evidence.grants(why):
        rule = "retained-outdated" if edge is hub else "retained-differs"
        yield Finding(rule, text, evidence.time.ended, "", writes[-1])


def _why_missed(bridged, possible, edge, hub):
    """Return why the gateway may lack the last write beyond its uplink."""
    missed = [one for one in possible if _may_be_missed(bridged, one)]
    is_blind = bridged.hub_options.get("downloads") or bridged.bridge.get("retained_sync")
    has_deletion = any(not one.has_id for one in missed)
    if hub is None and has_deletion:
        return NOT_DELETED
    if is_blind and hub in missed:
        return NO_DOWNLOAD
    is_resent = edge and edge is hub and _is_outbound(edge)
    if is_resent and (has_deletion or (missed and is_blind)):
        return SENT_AGAIN if _may_lack_its_session(bridged) or bridged.forgotten else None
    value = edge or hub
    is_deleted_opposite = value in possible and any(
        not one.has_id and _is_outbound(one) != _is_outbound(value) for one in possible
    )
    return DELETED_AT_ONCE if is_deleted_opposite and None in (edge, hub) else None


def _why_unstored(bridged, possible, edge, hub):
    """Return why a value may have crossed that its own broker has lost in a crash."""
    if edge in possible and _is_lost_with_the_hub(bridged, edge):
        return NOT_SENT_BACK
    unstored = (one if one.has_id else None for one in possible if _is_unstored(bridged, one))
    return UNSTORED if hub in unstored else None


def _is_lost_with_the_hub(bridged, write):
    """Whether the hub was killed in the round of a write that it has not acknowledged."""
    kills = (
        one for one in bridged.spans if one.what == "is killed" and one.where is not bridged.edge
    )
    is_killed = any(write.sent < one.begin < bridged.round_of(write.sent)[1] for one in kills)
    return is_killed and write.accepted == inf and not _is_outbound(write)


def _is_unstored(bridged, write):
    """Whether the gateway has taken a write with QoS 0 while its commits failed, and then ended."""
    spans = [one for one in bridged.spans if one.where is bridged.edge]
    faults = [f"has a disk that {disk.value}" for disk in (Disk.FULL, Disk.FAILING)]
    ends = [one.begin for one in spans if one.what in ("is killed", "is stopped")]
    return (
        _is_outbound(write)
        and not write.qos
        and any(
            one.what in faults and one.begin < write.sent < at < one.end + RETRY_S
            for one in spans
            for at in ends
        )
    )


def _may_lack_its_session(bridged):
    """Whether a CONNACK of the hub may have had Session Present 0, after the first one."""
    return bridged.upsets or bridged.bridge.get("clean_start") or bridged.version == 3


def _why_forgotten(bridged, last, edge, hub):
    """Return why a value may be missing or old, because a broker has lost its store."""
    span = bridged.forgotten
    if span is None or _taken(last) < span.begin:
        return None
    if span.where is bridged.edge:
        is_hidden = bridged.remote is None and bridged.version < 5
        is_inbound = last.topic in STATE["office"] and not bridged.hub_options.get("downloads")
        is_downloaded = is_inbound and not is_hidden and hub is not None and hub is not edge
        return None if is_downloaded else OLD_STORE
    is_own = edge is not None and _is_outbound(edge)
    if hub is None and not is_own:
        return NOT_SENT_BACK
    is_told = bridged.version == 5 and not bridged.bridge.get("clean_start")
    if span.what == "is wiped":
        return None if bridged.version == 5 else LOST_CONNACK
    return None if is_told and edge not in (None, hub) else OLD_STORE


# --------------------------------------------------------------------------------------- exceptions


def excuse(bridged, finding, evidence):
    rule, message = finding.rule, finding.message
    if rule == "lost" and not message.arrivals:
        return _why_lost(bridged, message)
    qos = message and min(message.qos, bridged.bridge["topics"][0]["qos"])
    if rule == "twice":
        return PATTERN_QOS if qos == 1 else _why_twice(bridged, message)
    if rule == "innocent-dead-letter":
        return ONE_FAILURE if _follows_a_culprit(bridged, evidence, message) else None
    if rule == "wrong-qos":
        return PATTERN_QOS if all(one.packet.qos == qos for one in message.arrivals) else None
    if rule == "out-of-order" and _is_overtaken_by_parked(bridged, evidence, finding):
        return OTHER_TOPIC
    return _why_late(bridged, message) if rule in ("lost", "out-of-order") else None


def _is_overtaken_by_parked(bridged, evidence, finding):
    """Whether only messages of other topics are early, which were parked while in flight.

    The bridge releases the packet id of such a message at once, and some brokers pass a QoS 2
    message on at its PUBREL. MQTT promises no order between topics [MQTT-4.6.0-6].
    """
    message = finding.message
    early = [
        one
        for one in evidence.messages.values()
        if one.sent > message.sent
        and any(arrival.at < finding.at for arrival in one.arrivals_at(finding.client))
    ]
    is_possible = early and bridged.hub_options.get("releases_late")
    return is_possible and all(
        one.topic != message.topic and _parkings(bridged, one) for one in early
    )


def _parkings(bridged, message):
    """Return the slips after the publication of a message that leave it without a pattern."""
    return [
        one
        for one in bridged.slips
        if message.topic.startswith(one.stem)
        and message.sent < one.end
        and not _has_pattern(one, message.topic)
    ]


def _has_pattern(slip, topic):
    return any(matches(pattern, topic) for pattern in slip.patterns)


def _why_late(bridged, message):
    for slip in _parkings(bridged, message):
        is_narrow = any(_has_pattern(slip, one) for one in OUT + IN if one.startswith(slip.stem))
        if is_narrow and message.arrivals and message.arrivals[-1].at > slip.end:
            return PARKED_LATE
    habits = bridged.hub_options
    if habits.get("dislikes") or (message.retain and "max_retained_messages" in habits):
        return OVERTAKEN
    if message.arrivals and any(
        message.sent < at < message.arrivals[-1].at for at in bridged.uplink.refusals
    ):
        return OVERTAKEN  # the bridge has searched the queue for a message that is taken
    is_value = message.retain and message.qos == 2 and _is_outbound(message)
    is_lost = is_value and _why_not_once(bridged, message) in (LOST_SESSION, NO_SESSION_PRESENT)
    return SENT_AGAIN if is_lost else None  # it was in flight, and only its value comes


def _follows_a_culprit(bridged, evidence, message):
    return any(
        one.topic == message.topic and one.sent < message.sent and _is_odd(bridged, one)
        for one in evidence.messages.values()
    )


def _why_lost(bridged, message):
    if _is_dead(bridged, message):
        return DEAD_LETTER
    if not _is_outbound(message) and not bridged.round_of(message.sent)[0]:
        return FIRST_CONNECTION
    if _is_outbound(message) and (message.qos < 2 or bridged.bridge.get("clean_start")):
        return LOST_SESSION if message.qos == 2 and bridged.losses else None
    return _why_not_once(bridged, message)


def _why_twice(bridged, message):
    habits = bridged.hub_options
    is_split = habits.get("refused_subscribes") == 1 or habits.get("refuses_wide")
    if is_split and habits.get("sends_copies") and "/valve/" in message.topic:
        return OWN_FILTERS
    sent_at, slips = bridged.uplink.sent_up.get(message.key, inf), _parkings(bridged, message)
    if any(bridged.round_of(one.begin)[0] < sent_at < one.end for one in slips):
        return PARKED_IN_FLIGHT
    why = _why_value_twice(bridged, message) if message.retain else None
    return why or _why_not_once(bridged, message)


def _why_value_twice(bridged, message):
    if _is_outbound(message):
        if any(message.sent < at < message.arrivals[-1].at for at in bridged.edits):
            return NEW_PATTERN
        return SENT_AGAIN if _may_lack_its_session(bridged) or bridged.forgotten else None
    last = message.arrivals[-1].at
    if bridged.clears_retain and any(message.sent < one.begin < last for one in bridged.upsets):
        return NEXT_DOWNLOAD
    if message.key in bridged.uplink.after_cut_fetch and _parkings(bridged, message):
        return LEFT_OVER  # a parked copy cannot be told from a new message
    is_unmarked = any(message.sent < at < last for at in bridged.uplink.unmarked)
    return LEFT_OVER if is_unmarked or message.key in bridged.uplink.left_over else None


def _why_not_once(bridged, message):
    if bridged.bridge.get("clean_start"):
        return CLEAN_START
    for upset in _upsets(bridged, message):
        if any(loss["reason"].startswith("remote-") for loss in bridged.losses):
            return LOST_SESSION
        if bridged.bridge.get("version") == 3:
            return NO_SESSION_PRESENT
        made = (
            [at for at in bridged.remote.new_sessions if at > upset.begin] if bridged.remote else []
        )
        if made and bridged.uplink.misses_connack(made[0]):
            return LOST_CONNACK
    return None
