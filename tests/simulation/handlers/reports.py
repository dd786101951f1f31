"""Checks a handler's dead letters, `trace` and backlog against the calls of its function."""

from __future__ import annotations

from math import inf

from tests.simulation.facts import Called, CallEnded
from tests.simulation.handlers.calls import offset_of
from tests.simulation.handlers.rules import CRASHES_MAX
from tests.simulation.oracle import manual

STATES = (
    *(f"dead letter: {why}" for why in ("reject()", "ValueError", "TimeoutError", "ProcessEnded")),
    *(f"traced as {what}" for what in ("delivered", "dead letter", "waits", "under way")),
)


def findings(evidence, handler):
    time = evidence.time
    for answer in handler.answers("outbox_backlog"):
        for row in answer.result if answer.at > time.ended - 1 else ():
            if row["queue"] == handler.client_id and row["backlog"]:
                yield handler.finding("unfinished", f"{row['backlog']} messages stay", answer.at)
    if time.restores:  # offsets repeat
        return
    by_offset = {offset_of(key): calls for key, calls in handler.by_id.items() if calls[0].got.qos}
    for offset, letter in handler.letters.items():
        said = letter["said"].partition(":")[0] or "reject()"
        evidence.reached[f"dead letter: {said}"] += 1
        if (letter["failure"], said) not in _reasons(evidence, handler, by_offset.get(offset, [])):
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


def _reasons(evidence, handler, calls):
    """Yield each failure and exception with which these calls can make a dead letter."""
    for call in calls:
        if call.meaning == "rejected":
            yield "rejected", "reject()" if call.result == "rejected" else call.result
    failed = [one for one in calls if one.meaning == "failed"]
    for call in failed[len(handler.traits["retry"]) :]:
        yield "unexpected", call.result
    if calls and _may_be_blamed(evidence, calls):
        yield "rejected", "ProcessEnded"


def _may_be_blamed(evidence, calls):
    """Whether the broker may take a message for the cause of crashes.

    If one other message has caused all crashes, the broker has to tell the two messages apart.
    """
    time, got = evidence.time, calls[0].got
    sent = evidence.messages[got.key].sent
    if sum(one.at > sent for one in time.downs) < CRASHES_MAX:
        return False
    fatal = {one.call for one in evidence.of(CallEnded) if one.result == "fatal" and one.at > sent}
    culprits = {(one.handler, one.id) for one in evidence.of(Called) if one.call in fatal}
    has_other_cause = len(culprits) > 1 or len(time.crashes(sent, inf)) > len(fatal)
    if has_other_cause or (got.handler, got.id) in culprits:
        return True
    is_retry = any(one.meaning in ("failed", "rejected") for one in calls)
    is_of_other_handler = any(name != got.handler for name, _ in culprits)
    return evidence.grants(manual.RETRY_BLAMED if is_retry and is_of_other_handler else None)


def _true_outcomes(evidence, handler, calls, answer):
    """Yield what `trace` may say of the message of these calls."""
    time, message = evidence.time, evidence.messages[calls[0].got.key]
    begun = [one for one in calls if one.got.at < answer.at]
    ended = [one for one in begun if one.ended < answer.at]
    is_final, is_dead = answer.at > time.ended - 1, answer.arguments["offset"] in handler.letters
    if any(one.meaning == "handled" for one in ended) and not (is_final and is_dead):
        yield "delivered"
    if any(_reasons(evidence, handler, ended)) and (is_dead or not is_final):
        yield "dead letter"
    is_settled = calls[-1].meaning in ("handled", "rejected") and not handler.may_be_forgotten(
        calls[-1]
    )
    if not (is_final or (is_settled and time.by(calls[-1].ended) < answer.since)):
        yield from ("waits", "under way")
    if message.sent + evidence.lifetime_s(message)[0] < answer.at:
        yield from ("expired", "delivered or given up")
    if time.next_up(message.sent) < answer.at:  # a broker knows no drop from before its start
        yield "delivered or given up"
