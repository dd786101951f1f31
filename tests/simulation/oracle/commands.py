"""Checks that a ``Commander`` publishes each command once, and reports its true outcome."""

from math import inf

from tests.simulation.facts import Commanded, Outcome
from tests.simulation.oracle import manual
from tests.simulation.oracle.evidence import Finding


def findings(evidence, outcomes):
    if evidence.time.restores or not all(evidence.time.values("receipts")):
        return
    for command in evidence.of(Commanded):
        message = evidence.messages.get(command.key)
        reported = [one for one in evidence.of(Outcome) if one.key == command.key]
        for outcome in reported:
            evidence.reached[f"command {outcome.state}"] += 1
            if problem := _untrue(evidence, outcomes, command, outcome):
                text = f"{command.key} is {outcome.state} ({outcome.reason}), but {problem}"
                yield Finding("false-outcome", text, outcome.at, command.device, message)
        if message is not None and message.copies > 1:
            text = f"{message} is published {message.copies} times"
            yield Finding("command-twice", text, message.routed, command.device, message)
        if not reported and evidence.time.ended < inf and _is_due(evidence, outcomes, command):
            text = f"{command.key} for {command.device} stays pending"
            yield Finding("no-outcome", text, evidence.time.ended, command.device, message)


def _untrue(evidence, outcomes, command, outcome):
    message, time = evidence.messages.get(command.key), evidence.time
    arrivals = message.arrivals_at(command.device) if message else []
    if outcome.state == "delivered":
        return "" if any(one.answered < outcome.at for one in arrivals) else "it has no PUBACK"
    if outcome.state == "dropped":
        problem = "it is in flight" if outcome.in_flight else ""
        return f"{arrivals[0].link} got it" if arrivals else problem
    if message is None:  # its connection has ended between the journal's commit and the PUBLISH
        return ""
    events = [one for one in evidence.events if one.reader == message.publisher]
    is_possible = {
        "backend_reset": outcomes.told(message.publisher, message.sent, outcome.at)
        or any(one.resume for one in evidence.links_in(message.publisher, outcome.at, outcome.at)),
        "gap": any(one.fields["event"] == "gap" and one.at < outcome.at for one in events),
        "crash": time.crashes(0, outcome.at),
        "expired": message.expiry_s != inf and message.link.left < outcome.at,
        "no_receipt": message.expiry_s != inf,
    }
    if outcome.in_flight:
        evidence.reached["command unknown in flight"] += 1
        receipt = {"client_id": command.device, "reason": outcome.reason, "in_flight": True}
        is_possible[outcome.reason] = any(
            one.at < outcome.at and receipt.items() <= one.fields.items() for one in events
        )
    return "" if is_possible.get(outcome.reason) else "that cannot be its reason"


def _is_due(evidence, outcomes, command):
    message = evidence.messages.get(command.key)
    if message is None:
        return True
    takers = outcomes.takers[message]
    is_own = any(
        one.client == command.device and outcomes.is_certain(one, message)
        for one in outcomes.owed(message)
    )
    return is_own or not evidence.grants(manual.OTHER_SUBSCRIBER if takers else None)
