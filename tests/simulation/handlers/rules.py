"""Checks which messages a handler gets, in which order, and that its outputs arrive."""

from itertools import combinations, pairwise
from math import inf

from tests.simulation.facts import Called, CallEnded
from tests.simulation.handlers import crashes, cuts, exemptions, kept_filters, losses
from tests.simulation.handlers.calls import offset_of
from tests.simulation.handlers.program import COLLECTOR
from tests.simulation.oracle import manual
from tests.simulation.oracle.timeline import matches

TRANSIT_S = 0.01
"""A call begins within this time after the broker has checked the expiry of its message."""
COMMIT_RETRY_S = 1.0
"""A failed commit is retried within this time. Until then, the broker takes its disk for faulty."""
SEQUENCE_TICK_S = 0.001
"""Within this time only the offset orders ``sequence``, and a kept QoS 0 message has none."""
STATES = (
    *(f"call after one that {what}" for what in ("failed", "waits", "killed", "handled")),
    *(f"call after one that {what}" for what in ("halved", "kept")),
    *(f"output with wait={wait}" for wait in (True, False)),
    "order after a wait",
    "order by topic",
    "QoS 0 through a kill",
    "QoS 0 through a stop",
)


def findings(evidence, handler):
    yield from _attributes(evidence, handler)
    yield from _concurrent(evidence, handler)
    for calls in handler.by_id.values():
        yield from _repetitions(evidence, handler, calls)
        yield from _attempts(evidence, handler, calls)
    called = [one for one in evidence.messages.values() if one.key in handler.by_key]
    backlog = _qos0_backlog(handler, called)
    for earlier, later in combinations(called, 2):
        if _arrived_before(earlier, later) and not _may_swap(
            evidence, handler, earlier, later, backlog
        ):
            may_come_first = _may_come_first(evidence, handler, earlier, later)
            # A kept message is numbered by its arrival, and a stored message by its commit.
            if not (may_come_first and later.sent < earlier.routed + SEQUENCE_TICK_S):
                yield from _sequence(handler, earlier, later)
            if not may_come_first:
                yield from _order(evidence, handler, earlier, later)
    if evidence.time.ended < inf:
        yield from _conserved(evidence, handler)


def of_collector(handler):
    for got in (call.got for call in handler.calls if call.got.publisher):
        yield handler.finding("wrong-publisher", f"an output is from {got.publisher}", got.at)


def _takes(handler, message):
    return any(matches(name, message.topic) for name in handler.traits["filters"])


def _attributes(evidence, handler):
    for got in (call.got for call in handler.calls):
        message, first = evidence.messages[got.key], handler.by_id[got.id][0].got
        if (got.topic, got.qos) != (message.topic, min(message.qos, 1)):
            yield handler.finding("altered", f"{message} has another topic or QoS", got.at)
        if message.is_refused or not _takes(handler, message):
            yield handler.finding("not-subscribed", f"{message} is not for it", got.at)
        if got.publisher != message.publisher:
            yield handler.finding("wrong-publisher", f"{message} is from {got.publisher!r}", got.at)
        expired = message.routed + evidence.lifetime_s(message)[1]
        is_late = got.at > expired + TRANSIT_S and not handler.may_be_reissued(message.sent, got.at)
        if is_late and not any(excuse(evidence, got, expired) for excuse in _LATE_CALLS):
            yield handler.finding("expired", f"{message} has expired", got.at)
        if got.key != first.key:
            yield handler.finding("wrong-id", f"{message} has the id of {first.key}", got.at)
    for key, calls in handler.by_key.items():
        message, ids, at = evidence.messages[key], {one.got.id for one in calls}, calls[-1].got.at
        if len(ids) > message.copies:
            yield handler.finding("wrong-id", f"{message} has {len(ids)} ids", at)


def _has_waited_for_old_call(evidence, got, expired):
    """Whether a call begins at the end of a call whose broker was killed before the expiry."""
    ended = {one.call for one in evidence.of(CallEnded) if 0 < got.at - one.at < TRANSIT_S}
    old = (one for one in evidence.of(Called) if one.call in ended)
    has_waited = any(_is_killed_since(evidence, one, expired) for one in old)
    return evidence.grants(exemptions.EXPIRES_IN_WAIT if has_waited else None)


def _was_on_a_slow_link(evidence, got, expired):
    """Whether a fault of the link has lasted from before the expiry until the call."""
    faults = evidence.time.link_faults
    is_held = any(first < expired + TRANSIT_S and got.at < last for first, last in faults)
    return evidence.grants(exemptions.EXPIRES_ON_LINK if is_held else None)


_LATE_CALLS = _has_waited_for_old_call, _was_on_a_slow_link


# ------------------------------------------------------------------------------------ conservation


def _conserved(evidence, handler):
    """Each acknowledged message is a dead letter, or is handled and has its output."""
    time, output = evidence.time, handler.traits["output"]
    collected = {(one.topic, one.key) for one in evidence.of(Called) if one.handler == COLLECTOR}
    for message in evidence.messages.values():
        if not _takes(handler, message) or _exemption(evidence, message):
            continue
        calls = handler.by_key.get(message.key, [])
        if not calls and evidence.grants(kept_filters.exemption(evidence, handler, message)):
            continue
        if not message.qos:
            if _has_lost_qos0(evidence, handler, message, calls):
                yield handler.finding("lost-qos0", f"never finished {message}", time.ended)
            continue
        is_dead = any(offset_of(one.got.id) in handler.letters for one in calls)
        if is_dead or (message.accepted == inf and not calls):
            continue
        if not any(one.meaning == "handled" for one in calls):
            if not evidence.grants(losses.exemption(evidence, handler, message)):
                yield handler.finding("lost", f"{message} is not handled, nor dead", time.ended)
        elif output:
            evidence.reached[f"output with wait={output['wait']}"] += 1
            if (f"out/{handler.name}", message.key) not in collected:
                yield handler.finding("lost-output", f"{message} has no output", time.ended)


def _exemption(evidence, message):
    if evidence.time.restores_in(message.sent, inf):
        return manual.UNCHECKED
    return manual.EXPIRED if evidence.lifetime_s(message)[0] < inf else None


def _has_lost_qos0(evidence, handler, message, calls):
    """QoS 0 is kept while the broker runs, through stops, and through a crash during an outage."""
    time = evidence.time
    if not _is_routed(evidence, message) or handler.may_have_reopened(message.sent, inf):
        return False
    if "commit_bytes_max" in time.options()[0] or False in time.values("queue_qos0"):
        return False
    if losses.limit_of(evidence)[0]:  # QoS 0 yields first
        return False
    if time.crashes(message.sent, inf):
        return _waits_until_crash(evidence, handler, message) and not calls
    ends = [one.ended for one in calls if one.meaning in ("handled", "rejected", "failed")]
    evidence.reached["QoS 0 through a stop"] += time.next_up(message.sent) < min(ends, default=0)
    return not (ends or _is_dead_after_stop(handler, message, calls))


def _is_dead_after_stop(handler, message, calls):
    """Whether a stop has cancelled the last call, and the operator then saw such a dead letter."""
    expects_repeats = handler.traits["wait_on"] or handler.traits["batch"]
    if expects_repeats or not calls or calls[-1].meaning != "cancelled":
        return False
    return any(
        row["said"].startswith("Interrupted") and row["topic"] == message.topic
        for answer in handler.answers("outbox_dead_letters", queue=handler.client_id)
        if answer.status == 200 and answer.at > calls[-1].ended
        for row in answer.result["dead_letters"]
    )


def _is_routed(evidence, message):
    """Whether the broker has certainly read a QoS 0 message."""
    return message.link.alive >= message.routed or any(
        one.link is message.link and one.sent > message.sent and one.accepted < one.link.alive
        for one in evidence.messages.values()
    )


def _waits_until_crash(evidence, handler, message):
    """Whether a message has met a waiting handler, which takes nothing until the only restart."""
    time, traits = evidence.time, handler.traits
    down = time.next_down(message.sent)
    takes_ahead = traits["by_topic"] and traits["concurrency"] > 1
    if takes_ahead or message.link.alive < message.routed or time.next_down(down) < inf:
        return False
    before = [one for one in handler.calls if one.ended < message.sent][-1:]
    during = [one for one in handler.calls if one.ended > message.sent and one.got.at < down]
    waits = bool(before) and all(one.meaning == "waits" for one in before + during)
    evidence.reached["QoS 0 through a kill"] += waits
    return waits


# ------------------------------------------------------------------------------------- repetitions


def _repetitions(evidence, handler, calls):
    """A settled message does not come again, and any other repetition has ``dup``.

    Only a call that is repeated in place, after a wait or for half of a list, needs no ``dup``.
    """
    for call, following in pairwise(calls):
        got = following.got
        evidence.reached[f"call after one that {call.meaning}"] += 1
        lacks_dup = call.meaning not in ("waits", "halved") and not got.dup
        if lacks_dup and not _are_rolled_back(evidence, calls, got.at):
            yield handler.finding("no-dup", f"{got.key} comes again without dup", got.at)
        if handler.is_settled(call, got.at):
            yield handler.finding("twice", f"{got.key} was {call.meaning} before", got.at)


def _are_rolled_back(evidence, calls, until):
    """Whether each call before a time came after a backup that has been restored since."""
    are_unknown = all(
        any(restore.made < at for restore in evidence.time.restores_in(at, until))
        for at in (one.got.at for one in calls if one.got.at < until)
    )
    return evidence.grants(manual.AGAIN_AFTER_RESTORE if are_unknown else None)


def _attempts(evidence, handler, calls):
    """A message fails no more often than ``retry`` allows, and once more after each start."""
    first, last = calls[0].got, calls[-1]
    if handler.may_be_reissued(first.at, last.ended) or evidence.time.restores:
        return
    failed = [one for one in calls if one.meaning == "failed" and not handler.may_be_forgotten(one)]
    runs = {evidence.time.next_down(one.got.at) for one in failed}
    message, retries = evidence.messages[first.key], len(handler.traits["retry"])
    may_return = kept_filters.may_be_set_aside(evidence, handler, message, last.got.at)
    if evidence.grants(exemptions.RETRIES_ANEW if may_return else None):
        retries *= len(runs)
    if len(failed) > retries + len(runs):
        yield handler.finding("twice", f"{first.key} has failed {len(failed)} times", last.ended)


# ------------------------------------------------------------------------------------------- order


def _concurrent(evidence, handler):
    running = []
    for call in handler.calls:
        got = call.got
        if got.call != got.together[0]:
            continue
        if len(got.together) > (handler.traits["batch"] or 1):
            yield handler.finding("beyond-window", f"a list has {len(got.together)} items", got.at)
        running = [one for one in running if one.ended > got.at]
        running = [one for one in running if not _outlasts_broker(evidence, one, got.at)]
        if len(running) >= handler.traits["concurrency"]:
            yield handler.finding("beyond-window", f"{len(running) + 1} calls run", got.at)
        if handler.traits["by_topic"] and any(one.got.topic == got.topic for one in running):
            yield handler.finding("out-of-order", f"two calls for {got.topic} run", got.at)
        running.append(call)


def _outlasts_broker(evidence, call, at):
    """Whether a call that still runs at a time was made by a broker that has been killed since."""
    is_killed = _is_killed_since(evidence, call.got, at)
    return evidence.grants(exemptions.CALLS_OVERLAP if is_killed else None)


def _is_killed_since(evidence, got, until):
    kills = (one.at for one in evidence.time.downs if one.how == "killed")
    return any(got.at - TRANSIT_S < killed < until for killed in kills)


def _arrived_before(earlier, later):
    """Whether the broker certainly got all copies of a message before a message sent later."""
    on_one_link = earlier.last_link is earlier.link is later.link
    return on_one_link or earlier.routed < later.sent


def _qos0_backlog(handler, messages):
    """The keys of the QoS 0 messages that waited over a second, or behind such a message.

    If one stall check proves an overload, a shorter wait is enough: an earlier message may have
    started the timer.
    """
    wait_s = 0 if handler.traits["overloads_at_once"] else 1
    calls = [(one, handler.by_key[one.key][0].got.at) for one in messages if not one.qos]
    late = [called for one, called in calls if called > one.sent + wait_s]
    return {one.key for one, called in calls if any(one.sent < at <= called for at in late)}


def _may_swap(evidence, handler, earlier, later, backlog):
    """QoS 0 overtakes stored messages on a faulty disk.

    A backlog of QoS 0 is overtaken by other topics, including their QoS 0 messages, because
    each topic keeps its order (``broker_ext.delivery.priority``).
    """
    time, called = evidence.time, handler.by_key[earlier.key][0].got.at
    if earlier.qos:
        may_swap = not later.qos and time.has_fault(earlier.sent - COMMIT_RETRY_S, called)
    else:
        is_behind = later.topic != earlier.topic and earlier.key in backlog
        meets_fault = time.has_fault(later.sent - COMMIT_RETRY_S, min(later.routed, called))
        may_swap = is_behind or (meets_fault and not later.qos)
    return evidence.grants(exemptions.CHANGED_PLACES if may_swap else None)


def _may_come_first(evidence, handler, earlier, later):
    """A QoS 0 message that a stop has kept comes before the session's QoS 1 messages."""
    time, called = evidence.time, handler.by_key[earlier.key][-1].got.at
    keeping = ("stopped", "killed") if handler.traits.get("is_attached") else ("stopped",)
    starts = (time.next_up(one.at) for one in time.downs if one.how in keeping and one.at < called)
    is_kept = earlier.qos and not later.qos and any(later.sent < at for at in starts)
    return evidence.grants(exemptions.KEPT_FIRST if is_kept else None)


def _is_kept_behind_retry(evidence, handler, message):
    """A kept QoS 0 message can wait behind a retry or a reissue, and be overtaken."""
    if message.qos:
        return False
    time, called = evidence.time, handler.by_key[message.key][-1].got.at
    is_behind = any(
        call.meaning in ("failed", "rejected")
        and time.next_down(message.sent) < retry.got.at < called
        for calls in handler.by_id.values()
        for call, retry in pairwise(calls)
    )
    return evidence.grants(exemptions.KEPT_BEHIND_RETRY if is_behind else None)


def _may_return_apart(evidence, handler, earlier, later):
    """A message that is set aside keeps its place only within its topic."""
    called = handler.by_key[earlier.key][-1].got.at
    may_return = earlier.topic != later.topic and any(
        kept_filters.may_be_set_aside(evidence, handler, one, called) for one in (earlier, later)
    )
    return evidence.grants(exemptions.RETURNS_BY_TOPIC if may_return else None)


def _sequence(handler, earlier, later):
    highest = max((one.got for one in handler.by_key[earlier.key]), key=lambda got: got.sequence)
    lowest = min((one.got for one in handler.by_key[later.key]), key=lambda got: got.sequence)
    if highest.sequence >= lowest.sequence:
        text = f"{later} has no higher sequence than {earlier}"
        yield handler.finding("wrong-sequence", text, max(highest.at, lowest.at))


def _order(evidence, handler, earlier, later):
    """Only a message that has moved to the outbox may be handled after a newer message.

    A redelivery repeats both messages, so the first and the last calls are compared.
    """
    is_serial = handler.traits["concurrency"] == 1
    if not (is_serial or (handler.traits["by_topic"] and earlier.topic == later.topic)):
        return
    old, new = handler.by_key[earlier.key], handler.by_key[later.key]
    has_failed = any(one.meaning in ("failed", "rejected") for one in old)
    if has_failed or cuts.may_have_failed(old) or crashes.may_be_postponed(evidence, old):
        return
    if evidence.time.restores or handler.may_be_reissued(earlier.sent, old[-1].got.at):
        return
    is_kept = not earlier.qos and any(
        one.has_crashed or one.meaning in cuts.CUTS for one in old[:-1]
    )  # only if attached
    if evidence.grants(exemptions.CHANGED_PLACES if is_kept else None):
        return
    is_behind = _is_kept_behind_retry(evidence, handler, earlier)
    if is_behind or _may_return_apart(evidence, handler, earlier, later):
        return
    evidence.reached["order by topic"] += not is_serial
    evidence.reached["order after a wait"] += old[0].meaning == "waits"
    last_call = new[-1].ended  # a redelivery may fail, although the first call has succeeded
    old, new = ([one.ended for one in calls if one.meaning == "handled"] for calls in (old, new))
    if not (old and new):
        return
    is_redelivered = later.qos and not _exemption(evidence, later)
    if old[0] > new[0] or (is_redelivered and old[-1] > last_call):
        yield handler.finding("out-of-order", f"{earlier} is handled after {later}", old[-1])
