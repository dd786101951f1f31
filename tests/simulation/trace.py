"""Formats the plan, packets and findings of a simulated run as a readable trace."""

import json

from broker_ext.wire import Property
from tests.simulation import facts as kinds
from tests.simulation.oracle.feeds import position_in, user_properties

_SHOWN = ("reason", "client_id", "in_flight", "messages", "session", "source")
_OF_POSITIONS = ("previous-count", "resume-position", "position", "floor")


def _publish(packet):
    name = packet.payload.lstrip().partition(b" ")[0].decode() or "(empty)"
    if packet.topic.startswith(b"$events/"):
        fields = json.loads(packet.payload)
        about = packet.properties and packet.properties.get(Property.CORRELATION_DATA)
        said = (f"{key}={fields[key]}" for key in _SHOWN if key in fields)
        return " ".join(["event", fields["event"], *([about.decode()] if about else []), *said])
    flags = [f"QoS {packet.qos}", *["DUP"] * packet.dup, *["RETAIN"] * packet.retain]
    flags += [f"id {packet.packet_id}"] * bool(packet.qos)
    if packet.properties and (left := packet.properties.get(Property.MESSAGE_EXPIRY_INTERVAL)):
        flags.append(f"expires in {left} s")
    if position := position_in(packet):
        flags.append(f"position {position.offset}")
    return f"PUBLISH {name} {packet.topic.decode()} ({', '.join(flags)})"


def _packet(packet):
    name = type(packet).__name__.upper()
    if name == "PUBLISH":
        return _publish(packet)
    if name == "CONNECT":
        return f"CONNECT MQTT {packet.version}" + " clean start" * packet.clean_start
    words = [f"id {packet.packet_id}"] if hasattr(packet, "packet_id") else []
    if name == "CONNACK":
        words.append(f"Session Present {packet.session_present:d}")
    if name in ("SUBSCRIBE", "UNSUBSCRIBE"):
        words += (
            one.decode()
            if name == "UNSUBSCRIBE"
            else f"{one.filter.decode()} (options {one.options})"
            for one in packet.filters
        )
    reasons = getattr(packet, "reasons", None) or [getattr(packet, "reason", 0)]
    words += (f"0x{reason:02X}" for reason in reasons if reason > 2)
    user = user_properties(packet) if hasattr(packet, "properties") else {}
    words += (f"{key}={user[key]}" for key in _OF_POSITIONS if key in user)
    return " ".join([name, *words, user.get("resume", "")]).rstrip()


def _call_of_program(fact):
    who = f"call {fact.call}" if fact.call else f"since {fact.since:.4f}, the program"
    if type(fact) is kinds.Timed:
        what = f"asks for {fact.delay}" if fact.delay else "cancels"
        return f"{who} {what}, key '{fact.key}' {fact.result}"
    what = f"{fact.verb} {fact.id} {fact.command or ''}".rstrip()
    return f"{who} calls {what}: {fact.status or fact.result}"


def _sentence(fact, links):
    match fact:
        case kinds.Sent() | kinds.Got():
            arrow = "->" if type(fact) is kinds.Sent else "<-"
            return f"{links[fact.link]:<11} {arrow} {_packet(fact.packet)}"
        case kinds.Closed():
            return f"{links[fact.link]:<11} is {fact.how}"
        case kinds.Pace():
            return f"{links[fact.link]:<11} is {fact.pace} from now on"
        case kinds.Timed() | kinds.Requested():
            return _call_of_program(fact)
        case kinds.Asked():
            result = (
                json.dumps(fact.result)[:150] if fact.name not in ("sessions", "history") else ""
            )
            return f"the operator's {fact.name} {fact.arguments or ''}: {fact.status} {result}"
    return {
        kinds.Up: lambda: "the broker serves",
        kinds.Down: lambda: f"the broker is {fact.how}",
        kinds.Trouble: lambda: fact.what if fact.begins else f"no longer: {fact.what}",
        kinds.LinkTrouble: lambda: fact.what if fact.begins else f"no longer: {fact.what}",
        kinds.Denied: lambda: f"the ACL denies {list(fact.rules)}",
        kinds.Restored: lambda: f"the store is restored from {fact.made:.4f}",
        kinds.Copied: lambda: "the store is restored, with everything",
        kinds.Stopping: lambda: f"the server of {list(fact.clients)} stops",
        kinds.Abandoned: lambda: f"{list(fact.clients)} may be reset since {fact.since:.4f}",
        kinds.Posted: lambda: f"the webhook has {fact.outcome} {fact.key.decode()}",
        kinds.Answering: lambda: f"the webhook's answer is now: {fact.outcome}",
        kinds.TokenExpired: lambda: f"the token of {links[fact.link]} has expired",
        kinds.ClockSet: lambda: f"the wall clock is set by {fact.by_s} s",
        kinds.Admitted: lambda: "the password file has all users again",
        kinds.Commanded: lambda: f"the commander stores {fact.key} for {fact.device}",
        kinds.Outcome: lambda: f"the commander says: {fact.key} is {fact.state} {fact.reason}",
        kinds.Called: lambda: (
            f"call {fact.call}: {fact.handler} gets {fact.key} {fact.topic} (QoS {fact.qos}, "
            f"{'DUP, ' if fact.dup else ''}id {fact.id}, sequence {fact.sequence})"
            + f" in a list of {len(fact.together)}"
            * (len(fact.together) > 1)
        ),
        kinds.Started: lambda: f"the program starts with a release that {fact.release or 'works'}",
        kinds.CallEnded: lambda: f"call {fact.call}: {fact.result}",
        kinds.LossTold: lambda: (
            f"on_loss of {fact.handler} gets {fact.reason}, and "
            f"{'returns' if fact.has_returned else 'raises'}"
        ),
        kinds.Skipped: lambda: f"the broker logs a gap of {fact.consumer}",
        kinds.Noted: lambda: fact.text,
        kinds.Ended: lambda: "the end",
    }.get(type(fact), lambda: str(fact))()


def happenings(facts, findings, log=()):
    """Return a line for each fact up to the first finding, without noise such as pings."""
    links, lines, readers = {}, [], set()
    for fact in facts:
        if type(fact) is kinds.Sent and fact.link not in links:
            links[fact.link] = f"{fact.packet.client_id.decode()}#{fact.link}"
        name = type(getattr(fact, "packet", None)).__name__
        if name == "Publish" and fact.packet.topic.startswith(b"$events/"):
            readers.add(fact.link)
        is_answer = name in ("Pubrec", "Pubrel", "Pubcomp") and fact.link in readers
        if not (is_answer or name.startswith("Ping") or type(fact) is kinds.Drained):
            lines.append((fact.at, _sentence(fact, links)))
    lines += ((at, f"    log: {text}") for at, text in log)
    lines += ((one.at + 1e-8, f"!!! {one.rule}: {one.text}") for one in findings)
    end = findings[0].at + 0.01 if findings else float("inf")
    return [
        f"{at:9.4f}  {text}" for at, text in sorted(lines, key=lambda line: line[0]) if at <= end
    ]


def format_trace(world, *, with_log=False):
    plan = world.plan
    lines = [f"{plan.kind} world of seed {plan.seed}"]
    lines += (f"  {name}: {json.dumps(value)}" for name, value in plan.options.items())
    lines += (f"  {name} = {value}" for name, value in plan.constants.items())
    lines += (f"  client {name}: {json.dumps(traits)}" for name, traits in plan.clients.items())
    lines += (f"  handler {name}: {json.dumps(traits)}" for name, traits in plan.handlers.items())
    lines += ["steps:", *(f"  {step}" for step in plan.steps), "what happened:"]
    lines += happenings(world.facts, world.findings, world.log if with_log else ())
    return "\n".join(lines)
