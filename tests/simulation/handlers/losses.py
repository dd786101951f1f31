"""Checks that a limit takes little from a handler, and that `on_loss` hears of each loss.

A world with ``max_dead_letters`` counts each dead letter with an exception as a burst.
"""

from math import inf

from tests.simulation.facts import Copied, LossTold
from tests.simulation.handlers import crashes, cuts, exemptions
from tests.simulation.oracle.limits import ENFORCED_S, backlog_of

LIMITS = {
    "max_held_messages": "max_held_messages",
    "max_messages": "max_messages",
    "max_age": "history-pruned",
    "max_dead_letters": "max_dead_letters",
}
"""The reason that `on_loss` gets for each option. A world has at most one of these options."""
STATES = (
    *(f"on_loss: {reason}" for reason in LIMITS.values()),
    "on_loss repeated",
)


def limit_of(evidence):
    """Return the name and the value of the world's limit, or ("", 0)."""
    options = evidence.time.options()[0]
    return next(((name, options[name]) for name in LIMITS if name in options), ("", 0))


def _calls(evidence, handler):
    return [one for one in evidence.of(LossTold) if one.handler == handler.name]


def _is_told_after(evidence, handler, at):
    return any(one.has_returned and one.at > at for one in _calls(evidence, handler))


def may_be_reset(evidence, handler, since):
    """Whether a limit may have reset the session, because all its messages were in flight."""
    return limit_of(evidence)[0] == "max_messages" and _is_told_after(evidence, handler, since)


def may_be_reset_before(evidence, handler, call):
    """Whether a reset may have deleted a message that ``by_topic`` had taken ahead of its call.

    The call is still made, with ``dup``, after the earlier calls for its topic.
    """
    got, traits = call.got, handler.traits
    takes_ahead = traits["by_topic"] and traits["concurrency"] > 1
    sent = evidence.messages[got.key].sent
    has_waited = any(
        one.got.topic == got.topic and one.got.at < got.at and one.ended > sent
        for one in handler.calls
    )
    return takes_ahead and got.dup and has_waited and may_be_reset(evidence, handler, sent)


def findings(evidence, handler):
    time, reasons = evidence.time, {LIMITS.get(limit_of(evidence)[0])}
    if time.restores or evidence.of(Copied):
        reasons.add("generation-changed")
    for call in _calls(evidence, handler):
        evidence.reached[f"on_loss: {call.reason}"] += 1
        if call.reason not in reasons:
            yield handler.finding("false-loss", f"on_loss gets {call.reason}", call.at)
        if not call.has_returned and time.ended < inf:
            evidence.reached["on_loss repeated"] += 1
            if not _is_told_after(evidence, handler, call.at):
                yield handler.finding("untold-loss", "a failed on_loss is not repeated", call.at)


def exemption(evidence, handler, message):
    """Return the sentence that allows a message to be neither handled nor a dead letter."""
    option, limit = limit_of(evidence)
    if option == "max_dead_letters":
        return _of_dead_letter(evidence, handler, handler.by_key.get(message.key, []))
    if not (option and _is_told_after(evidence, handler, message.sent)):
        return None
    if option == "max_held_messages" and _kept_beside(evidence, handler, message) < limit // 2:
        return None
    return exemptions.OLDEST_SKIPPED


def of_surplus(evidence, handler, at):
    """Return the sentence that allows `sessions` to show a backlog beyond ``max_held_messages``.

    A running handler cannot skip what has left its stored queue: the messages of its calls, the
    redeliveries after a restart, QoS 0 in memory, and what ``batch`` and ``by_topic`` take ahead.
    """
    answer = next(one for one in handler.answers("sessions") if one.at == at)
    row = next(one for one in answer.result["sessions"] if one["client_id"] == handler.client_id)
    unfinished = [one.got for one in handler.calls if one.ended > answer.since - ENFORCED_S]
    if not any(got.at < at for got in unfinished):
        return None
    traits = handler.traits
    takes_ahead = traits["batch"] or (traits["by_topic"] and traits["concurrency"] > 1)
    taken = {got.id for got in unfinished if got.at < at or got.dup or not got.qos or takes_ahead}
    queued = backlog_of(row)["max_held_messages"] - len(taken)
    return exemptions.IN_FLIGHT_STAYS if queued <= limit_of(evidence)[1] else None


def _of_dead_letter(evidence, handler, calls):
    if any(one.result.endswith("rejected") for one in calls):
        return exemptions.REJECTS_TRIMMED
    has_failed = cuts.may_have_failed(calls) or any(
        one.meaning in ("rejected", "failed") for one in calls
    )
    may_be_dead = has_failed or crashes.may_be_blamed(calls) or handler.was_mistyped(inf)
    is_told = _is_told_after(evidence, handler, 0)  # a world is shorter than an hour
    return exemptions.LETTERS_TRIMMED if may_be_dead and is_told else None


def _kept_beside(evidence, handler, lost):
    """Count the messages that may have stayed in the backlog when a message was skipped."""
    called = {one.got.id for one in handler.calls if evidence.time.by(one.ended) > lost.sent}
    may_expire = (one for one in evidence.messages.values() if evidence.lifetime_s(one)[0] < inf)
    return len(called) + sum(one.copies for one in may_expire)
