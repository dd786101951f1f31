"""Checks that crashes postpone a message, and that each start tries the waiting retries."""

from math import inf

from tests.simulation.handlers import exemptions, kept_filters
from tests.simulation.handlers.cuts import CUTS
from tests.simulation.handlers.program import HOUR_S, MINUTE_S
from tests.simulation.oracle.timeline import GRACE_S, first_free

CRASHES_MAX = 5
"""One message ends no more processes."""
UPTIME_S = {3: MINUTE_S, 4: HOUR_S}
"""How long the process has to be up before a call, after this many crashes in a row."""
ROUNDING_S = 0.002
REPLY_S = 0.0005
"""The reply of an attached program reaches the broker within this time."""
STATES = ("postponed for a minute", "postponed for an hour", "swept")


def findings(evidence, handler):
    for calls in handler.by_id.values():
        first, last = calls[0].got, calls[-1]
        if not (evidence.time.restores or handler.may_be_reissued(first.at, last.ended)):
            yield from _postponed(evidence, handler, calls)
            yield from _swept(evidence, handler, calls)


def may_be_postponed(evidence, calls):
    """Whether enough crashes have interrupted the calls of a message to move it to the outbox.

    Each crash during a redelivery counts, even if the function has not seen the message before.
    So does a crash of an attached program whose reply is still on its way to the broker.
    """
    crashed = (
        one
        for one in calls
        if one.has_crashed or evidence.time.crashes(one.ended, one.ended + REPLY_S)
    )
    return sum(one.got.dup for one in crashed) >= min(UPTIME_S) - 1


def may_be_blamed(calls):
    """Whether a message has had four crashes in a row, the last after an hour of uptime.

    A call that meets an outage proves nothing, and does not end the row.
    """
    calls = [one for one in calls if one.meaning != "waits"]
    return any(
        in_a_row >= CRASHES_MAX - 2 and call.has_crashed and call.uptime_s > HOUR_S - ROUNDING_S
        for call, in_a_row in _with_crashes_before(calls)
    )


def _with_crashes_before(calls):
    """Yield each call, and how many calls right before that call were interrupted by a crash."""
    in_a_row = 0
    for call in calls:
        yield call, in_a_row
        if call.meaning not in CUTS:
            in_a_row = in_a_row + 1 if call.has_crashed else 0


def _may_be_uncounted(evidence, handler, call):
    """Whether a call has crashed after a kick in the same run of the program."""
    at = call.got.at
    follows_kick = call.has_crashed and handler.is_kicked(at - call.uptime_s, at)
    return evidence.grants(exemptions.CRASH_UNCOUNTED if follows_kick else None)


def _postponed(evidence, handler, calls):
    key = calls[0].got.key
    counted = (one for one in calls if not _may_be_uncounted(evidence, handler, one))
    for call, in_a_row in _with_crashes_before(counted):
        if in_a_row >= CRASHES_MAX:
            yield handler.finding(
                "crash-loop", f"{key} has ended {in_a_row} processes", call.got.at
            )
        elif in_a_row in UPTIME_S:
            evidence.reached[f"postponed for {'a minute' if in_a_row == 3 else 'an hour'}"] += 1
            if call.uptime_s < UPTIME_S[in_a_row] - ROUNDING_S:
                text = (
                    f"{key} comes {call.uptime_s:.3f} s after the start, after {in_a_row} crashes"
                )
                yield handler.finding("not-postponed", text, call.got.at)
        if in_a_row >= 2 and len(call.got.together) > 1:
            yield handler.finding("not-postponed", f"{key} does not come alone", call.got.at)


def _swept(evidence, handler, calls):
    """A message that awaits a retry at a start is called before the handler is idle."""
    time, got = evidence.time, calls[0].got
    if not got.qos or evidence.lifetime_s(evidence.messages[got.key])[0] < inf:
        return
    failures = 0
    for call, following in zip(calls, [*calls[1:], None], strict=True):
        failures += call.meaning == "failed"
        awaits_retry = call.meaning == "failed" and failures <= len(handler.traits["retry"])
        if not awaits_retry or handler.may_be_forgotten(call):
            continue
        if following is None and _may_be_trimmed(evidence, handler):
            continue
        called = following.got.at if following else time.last
        for up in (one.at for one in time.ups if time.next_down(call.ended) < one.at < called):
            idle = first_free(handler.busy, up, GRACE_S)
            evidence.reached["swept"] += called < idle
            is_late = idle < min(called, time.next_down(up)) and not time.has_fault(up - 1, idle)
            if is_late and not any(one(evidence, handler, got, up) for one in _UNSWEPT):
                yield handler.finding("not-swept", f"{got.key} is not tried after the start", idle)


def _may_be_trimmed(evidence, handler):
    """A mistyped filter turns a retry into a dead letter without a call, and a limit deletes it."""
    may_be_deleted = handler.was_mistyped(inf) and any(evidence.time.values("max_dead_letters"))
    return evidence.grants(exemptions.LETTERS_TRIMMED if may_be_deleted else None)


def _may_end_sweep(evidence, handler, _got, at):
    latest = ([one for one in calls if one.ended < at][-1:] for calls in handler.by_id.values())
    has_crashed = any(call.has_crashed for calls in latest for call in calls)
    return evidence.grants(exemptions.SWEEP_ENDS if has_crashed else None)


def _may_be_set_aside(evidence, handler, got, at):
    """Whether the process that starts at a time does not want a retry."""
    is_unwanted = kept_filters.is_unwanted_at(evidence, handler, got.topic, at)
    return evidence.grants(exemptions.SET_ASIDE if is_unwanted else None)


_UNSWEPT = _may_end_sweep, _may_be_set_aside
