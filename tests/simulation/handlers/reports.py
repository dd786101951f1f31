"""Checks a handler's dead letters, `trace` and backlog against the calls of its function."""

from tests.simulation.facts import Up
from tests.simulation.handlers import crashes, cuts, exemptions, kept_filters, losses
from tests.simulation.handlers.calls import offset_of
from tests.simulation.handlers.program import filters_of
from tests.simulation.oracle.timeline import matches

JITTER = 0.1
"""A retry may be due earlier by this share of its delay."""
STATES = (
    *(f"dead letter: {why}" for why in ("reject()", "ValueError", "TimeoutError", "ProcessEnded")),
    *(f"traced as {what}" for what in ("delivered", "dead letter", "waits", "under way")),
    "dead letter of a mistyped filter",
)


def findings(evidence, handler):
    time = evidence.time
    for answer in handler.answers("outbox_backlog"):
        for row in answer.result if answer.at > time.ended - 1 else ():
            if row["queue"] == handler.client_id and row["backlog"]:
                yield handler.finding("unfinished", f"{row['backlog']} messages stay", answer.at)
    yield from _unwanted(evidence, handler)
    if time.restores:  # offsets repeat
        return
    by_offset = {offset_of(key): calls for key, calls in handler.by_id.items() if calls[0].got.qos}
    for offset, letter in handler.letters.items():
        said = letter["said"].partition(":")[0] or "reject()"
        evidence.reached[f"dead letter: {said}"] += 1
        if (letter["failure"], said) not in _reasons(handler, by_offset.get(offset, [])):
            text = f"the message at {offset} is a dead letter as {letter['failure']}, for {said}"
            yield handler.finding("false-dead-letter", text, time.last)
    for answer in handler.answers("trace"):
        if answer.status == 200 and (calls := by_offset.get(answer.arguments["offset"])):
            outcomes = {row["client_id"]: row["outcome"] for row in answer.result["subscribers"]}
            outcome = outcomes.get(handler.client_id)
            evidence.reached[f"traced as {outcome}"] += 1
            if outcome not in _true_outcomes(evidence, handler, calls, answer):
                text = f"trace says '{outcome}' of {calls[0].got.key}"
                yield handler.finding("false-trace", text, answer.at)


def _unwanted(evidence, handler):
    """A message becomes a dead letter without a call only while no filter matches its topic."""
    for answer in handler.answers("outbox_dead_letters", queue=handler.client_id):
        for row in answer.result["dead_letters"] if answer.status == 200 else ():
            if row["said"].startswith("FilterRemoved"):
                evidence.reached["dead letter of a mistyped filter"] += 1
                if not _may_be_unwanted(evidence, handler, row["topic"], answer.at):
                    text = f"a message to {row['topic']} is a dead letter as unwanted"
                    yield handler.finding("false-dead-letter", text, answer.at)


def _may_be_unwanted(evidence, handler, topic, before):
    if "narrow" in handler.traits:
        return kept_filters.may_have_ended(evidence, handler, topic, before)
    filters = filters_of(handler.traits, "mistypes")
    return handler.was_mistyped(before) and not any(matches(name, topic) for name in filters)


def _reasons(handler, calls):
    """Yield each failure and exception with which these calls can make a dead letter.

    A wrong rejection yields a reason that no dead letter has, because the operator reissues the
    dead letters after the rollback.
    """
    for call in calls:
        if call.meaning == "rejected":
            yield "rejected", "reject()" if call.result == "rejected" else call.result
    for call in _last_attempts(handler, calls):
        yield "unexpected", call.result
    if cuts.may_have_failed(calls):
        yield "unexpected", "CallCutOff"
        yield from (("unexpected", one.result) for one in calls if one.meaning == "failed")
    if crashes.may_be_blamed(calls):
        yield "rejected", "ProcessEnded"


def _last_attempts(handler, calls):
    """Yield the failures that may use up the retries. A call ahead of its time uses up none."""
    delays_s, due = list(handler.traits["retry"]), 0.0
    for call in calls:
        if call.meaning == "failed" and call.ended >= due:
            if delays_s:
                due = call.ended + delays_s.pop(0) * (1 - JITTER) - crashes.ROUNDING_S
            else:
                yield call


def _true_outcomes(evidence, handler, calls, answer):
    """Yield what `trace` may say of the message of these calls."""
    time, message = evidence.time, evidence.messages[calls[0].got.key]
    begun = [one for one in calls if one.got.at < answer.at]
    ended = [one for one in begun if one.ended < answer.at]
    is_final, is_dead = answer.at > time.ended - 1, answer.arguments["offset"] in handler.letters
    if any(one.meaning == "handled" for one in ended) and not (is_final and is_dead):
        yield "delivered"
    was_unwanted = _may_be_unwanted(evidence, handler, message.topic, answer.at)
    was_unwanted |= kept_filters.may_be_set_aside(evidence, handler, message, answer.at)
    if (was_unwanted or any(_reasons(handler, ended))) and (is_dead or not is_final):
        yield "dead letter"
    has_new_filter = kept_filters.may_have_new_filter(evidence, handler, message, answer.at)
    if evidence.grants(exemptions.SUBSCRIBED_AGAIN if has_new_filter else None):
        yield from ("not subscribed then", None)  # None while the filter has not begun again
    is_settled = handler.is_settled(calls[-1], answer.at)
    if not (is_final or (is_settled and time.by(calls[-1].ended) < answer.since)):
        yield from ("waits", "under way")
    if message.sent + evidence.lifetime_s(message)[0] < answer.at:
        yield from ("expired", "delivered or given up")
    has_succeeded = any(
        one.meaning == "handled" and not handler.may_be_forgotten(one) for one in calls
    )
    if not has_succeeded and losses.exemption(evidence, handler, message):
        yield "lost"
    elif losses.may_be_reset(evidence, handler, calls[0].got.at):
        yield "lost"  # a call that outlasts the reset cannot acknowledge its message
    elif losses.may_be_reset_before(evidence, handler, calls[0]):
        yield "lost"
    starts = (*time.ups, *evidence.of(Up))  # in a fleet, only the latter are the broker's
    if any(message.sent < one.at < answer.at for one in starts):  # it knows no earlier drop
        yield "delivered or given up"
