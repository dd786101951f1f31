"""Checks that a replay has every message of its period, unchanged, or says that it has not.

The other rules do not see replayed calls, so a replay must not disturb what those rules check.
"""

from math import inf

from tests.simulation.facts import ClockSet, Copied, Trouble
from tests.simulation.handlers.program import RECEIVER, REPLAYED_ANSWERS
from tests.simulation.handlers.rules import TRANSIT_S
from tests.simulation.machine import Disk
from tests.simulation.oracle.operators import is_needless_503
from tests.simulation.oracle.timeline import matches

STATES = (
    *(f"replay answered with {status}" for status in (200, 410)),
    *(f"replay {state}" for state in ("done", "incomplete")),
    "replayed message",
    "message left to the queue by a replay",
    "answer of a replay",
)


def findings(evidence, handler):
    calls = handler.replayed
    requests = handler.answers("replay", handler=handler.name)
    ends = {
        one.result["id"]: one
        for one in handler.answers("replay_progress", handler=handler.name)
        if one.status == 200 and one.result["state"] != "running"
    }
    yield from _attributes(evidence, handler, calls)
    yield from _answers(evidence, handler, requests)
    for request in requests:
        evidence.reached[f"replay answered with {request.status}"] += 1
        if is_needless_503(evidence, request):
            yield handler.finding("no-answer", "a replay is answered with 503", request.at)
        if request.status == 410 and _keeps_everything(evidence, request.at):
            yield handler.finding("needless-410", "a replay is refused", request.at)
        if request.status == 200 and (end := ends.get(request.result["id"])):
            evidence.reached[f"replay {end.result['state']}"] += 1
            if end.result["state"] == "done" and not (
                end.result["missing"] or evidence.of(ClockSet)
            ):
                keys = {one.key for one in calls if request.since < one.at < end.at}
                yield from _complete(evidence, handler, request, keys)


def _keeps_everything(evidence, until):
    if any(one.what.endswith(Disk.SMALL.value) and one.at < until for one in evidence.of(Trouble)):
        return False
    is_original = not (evidence.time.restores or evidence.of(Copied))
    return is_original and all(
        one.get("history_filters") == ["#"] and one.get("retain_for") == 3600
        for one in evidence.time.options()
    )


def _attributes(evidence, handler, calls):
    for got in calls:
        evidence.reached["replayed message"] += 1
        message = evidence.messages[got.key]
        if not message.qos or got.at > message.routed + evidence.lifetime_s(message)[1] + TRANSIT_S:
            yield handler.finding("false-replay", f"{message} has expired, or has QoS 0", got.at)
        first = {(one.got.id, one.got.sequence) for one in handler.by_key.get(got.key, ())}
        if first and message.copies == 1 and (got.id, got.sequence) not in first:
            yield handler.finding("wrong-id", f"{message} has a new id or sequence", got.at)


def _answers(evidence, handler, requests):
    allowed = min((one.since for one in requests if one.arguments["answers"]), default=inf)
    for arrival in (one for link in evidence.links.get(RECEIVER, ()) for one in link.arrivals):
        if arrival.packet.topic.decode() == f"{REPLAYED_ANSWERS}/{handler.name}":
            evidence.reached["answer of a replay"] += 1
            if arrival.at < allowed:
                yield handler.finding("false-answer", "a replay has answered", arrival.at)


def _complete(evidence, handler, request, keys):
    """Each acknowledged message is replayed, unless the session had not finished the message."""
    age_s = (request.arguments["until_ms"] - request.arguments["since_ms"]) / 1000
    for message in evidence.messages.values():
        is_within = (
            request.since - age_s + TRANSIT_S < message.sent
            and message.accepted < request.since - TRANSIT_S
        )
        is_wanted = any(matches(name, message.topic) for name in handler.traits["filters"])
        may_expire = evidence.lifetime_s(message)[0] < inf
        if message.key in keys or not (message.qos and is_within and is_wanted) or may_expire:
            continue
        calls = handler.by_key.get(message.key, ())
        if any(evidence.time.by(one.ended, TRANSIT_S) > request.since for one in calls):
            evidence.reached["message left to the queue by a replay"] += 1
        elif not evidence.time.restores_in(request.since, inf):
            yield handler.finding("short-replay", f"{message} is left out", request.at)
