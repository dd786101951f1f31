"""Checks that a command of ``send`` is published at most once, and that its status is true (P25).

``command_calls`` defines the terms and times that the checks use, and ``command_devices`` tells
when a device could take a command.
"""

from collections import defaultdict
from itertools import permutations
from math import inf

from tests.simulation.facts import Copied, Requested, Status
from tests.simulation.oracle import manual, waiting
from tests.simulation.oracle.command_calls import (
    AUDITOR,
    REPLY_WAIT_S,
    SWEEP_S,
    TIMER_S,
    Call,
    keep_s,
    lives,
    replies_by_id,
)
from tests.simulation.oracle.command_devices import Addressee
from tests.simulation.oracle.deliveries import TRANSIT_S, count_deliveries
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.stalls import STALL_S
from tests.simulation.oracle.timeline import GRACE_S

LIMITS = ("max_command_bytes", "max_open_command_bytes")
COMMAND_BYTES_MAX = 1200
"""No command of a world counts for more against a limit."""
OBSTACLES = ("no_subscriber", "forbidden")
"""The reasons of a command that is queued, and that an online device with room would not get."""
FOLLOWING = {
    "scheduled": {"scheduled", "queued", "sent", "delivered", "dropped", "unknown"},
    "queued": {"queued", "sent", "delivered", "dropped", "unknown"},
    "sent": {"sent", "delivered", "unknown"},
    "unknown": {"unknown", "delivered"},
    "delivered": {"delivered"},
    "dropped": {"dropped"},
}
"""A stage -> the stages that a later call may report."""
STATES = (
    *(f"send: {stage}" for stage in FOLLOWING),
    *(f"send: dropped, {why}" for why in ("cancelled", "expired", "session_deleted", *OBSTACLES)),
    *(f"send: queued, {why}" for why in OBSTACLES),
    *(f"send: waits for {what}" for what in ("a SUBSCRIBE", "the ACL", "room")),
    *(f"send: {what}" for what in ("repeated after its deadline", "kept through a move")),
    *(f"send: unknown, {why}" for why in ("expired", "restored", "forgotten", "session_ended")),
    *(f"send: repeated {when}" for when in ("at once", "after a start")),
    *(f"send: reply with MQTT {version}" for version in (4, 5)),
    *(f"send: {what}" for what in ("conflict", "full", "too late", "reply of another client")),
    "send: delivered after unknown",
    "send: follows a SUBACK",
    "send: a plain message follows a waiting one",
)


def findings(evidence, _outcomes):
    """Check the ids that no handler uses."""
    of_handlers = {one.id for one in evidence.of(Requested) if one.call}
    facts = (one for one in evidence.of(Requested) if one.id not in of_handlers)
    return of_calls(evidence, [Call.of(evidence.time, one) for one in facts])


def of_calls(evidence, calls):
    """Check all calls of some ids."""
    if not calls:
        return
    arrivals, replies = waiting.arrivals_by_name(evidence), replies_by_id(evidence)
    plain, by_id = list(waiting.plain_messages(evidence, arrivals)), defaultdict(list)
    for call in calls:
        if call.fact.verb not in ("publish", "delay"):
            by_id[call.fact.id].append(call)
    delayed = list(waiting.delayed_beside_commands(evidence, arrivals))
    every = [one for name in by_id for one in lives(evidence.time, by_id[name], arrivals[name])]
    placed = {life: _placed(life) for life in every if life.stored < inf}
    for life in every:
        earlier = [
            one for one in placed if life in placed and _is_before(placed[one], placed[life])
        ]
        rules = _Rules(evidence, life, replies[life.id], plain + delayed, earlier)
        yield from (Finding(rule, f"{life} {text}", at) for rule, text, at in rules.problems())
    for name, of_id in by_id.items():
        for rule, text, at in _of_forgotten(evidence, of_id, arrivals[name]):
            yield Finding(rule, f"command {name} {text}", at)
    yield from waiting.findings(evidence, [*placed.values(), *delayed], plain, "send")


def _is_before(older, newer):
    return older.topic == newer.topic and older.end < newer.begin


def _of_forgotten(evidence, calls, arrivals):
    """A repeat is neither late nor called ``dropped`` because the broker has forgotten the id."""
    time, sends = evidence.time, [one for one in calls if one.fact.verb == "send"]
    if not sends:
        return
    command = sends[0].fact.command
    if command.deadline:
        evidence.reached["send: repeated after its deadline"] += sends[-1].begin > command.deadline
        for one in arrivals:
            if not one.packet.dup and one.at > time.by(command.deadline, TRANSIT_S):
                yield "expired", f"reaches {one.link} after its deadline", one.at
    known = inf if command.deadline else sends[0].begin + command.expiry_s + keep_s(time)
    for call in calls:
        status = _status_of(call)
        is_dropped = status and status.state == "dropped" and call.end < known
        if is_dropped and any(one.at < call.begin for one in arrivals):
            yield "false-status", "is dropped, but its id was published", call.end


def _status_of(call):
    return Status("dropped", "", None) if call.fact.result == "cancelled" else call.fact.status


def _placed(life):
    is_delayed = life.command.delay_s > 0
    end = max(life.stored, life.due[1]) if is_delayed else life.stored
    is_plain_call = not is_delayed and all(one.fact.result == "stored" for one in life.firsts)
    called = max(one.begin for one in life.firsts) if is_plain_call else None
    return waiting.Placed(str(life), life.command.topic, 1, life.begin, end, life.arrivals, called)


def _stage(status):
    if status.state != "pending":
        return status.state
    return "queued" if status.reason in OBSTACLES else status.reason


def _variant(arrival):
    return int(arrival.packet.payload.split()[1])


class _Rules:
    """Each ``_of_*`` method yields the rule, the text and the time of each problem.

    newer, earlier: as in ``Addressee``.
    """

    def __init__(self, evidence, life, replies, newer, earlier):
        self._evidence = evidence
        self._time = evidence.time
        self._reached = evidence.reached
        self._life = life
        self._replies = replies
        self._earlier = earlier
        self._device = life.command and Addressee(evidence, life, newer)

    def problems(self):
        life = self._life
        calls = [one for one in life.calls if not one.fact.call]
        for call in calls:
            if problem := self._wrong_refusal(call):
                yield "needless-refusal", f"({call.fact.verb}) {problem}", call.fact.at
        for arrival in life.arrivals:
            if not any(self._may_have_sent(one, arrival) for one in life.firsts):
                yield "false-command", "is published, and no such call has succeeded", arrival.at
        reports = [(one, status) for one in calls if (status := _status_of(one))]
        for call, _ in reports:
            if life.begin > call.end:
                yield "false-status", "has a status, and no call has stored it", call.end
                return
        if life.command is None:
            return
        yield from self._of_repeats()
        yield from self._of_arrivals()
        yield from self._of_answers(calls, reports)
        yield from self._of_progress(reports)
        yield from self._of_waiting(reports)
        yield from self._of_staying_sent(reports)

    def _of_answers(self, calls, reports):
        for call in calls:
            if call.fact.at > self._deadline(call):
                yield "stalled", f"({call.fact.verb}) gets no answer in time", call.fact.at
            if call.fact.result == "too late":
                yield from self._of_late_cancel(call, reports)
            is_timeout = call.fact.result == "timeout"
            if is_timeout and (problem := self._wrong_reply(call, Status("", "", None))):
                yield "false-status", f"has a timeout, and {problem}", call.end
        for call, status in reports:
            if problem := self._untrue(call, status) or self._wrong_reply(call, status):
                text = f"is {status.state} ({status.reason}), but {problem}"
                yield "false-status", text, call.end

    @staticmethod
    def _may_have_sent(send, arrival):
        command = send.fact.command
        is_same = (command.topic, command.variant) == (
            arrival.packet.topic.decode(),
            _variant(arrival),
        )
        return is_same and send.begin < arrival.at

    def _wrong_refusal(self, call):
        life, time, fact = self._life, self._time.of_program, call.fact
        has_trouble = time.has_trouble(call.begin - GRACE_S, call.end)
        self._reached[f"send: {fact.result}"] += fact.result in ("conflict", "full", "too late")
        match fact.result:
            case "unavailable" | "no broker" if not has_trouble:
                return "is refused without a fault"
            case "not found" if life.stored < call.begin:
                return "is not found, although it is stored"
            case "conflict" if not any(
                one.begin < call.end and one.fact.command != fact.command for one in life.firsts
            ):
                return "has a conflict, and no other command has its id"
            case "full" if not has_trouble:
                sends = (one for one in self._evidence.of(Requested) if one.verb == "send")
                count = len({one.id for one in sends if one.since < call.end})
                if life.stored < call.begin:
                    return "is refused at the limit, although it is a repeat"
                if count * COMMAND_BYTES_MAX < min(map(time.lowest, LIMITS)):
                    return "is refused, although there is room"
        return ""

    def _deadline(self, call):
        """Return when a call has to end."""
        life, since = self._life, call.begin
        if call.fact.verb == "outcome":
            since = max(since, min(life.expired[1], self._acknowledged()))
            if self._time.restores_in(life.begin, call.end):
                since = max(since, life.expired[1])
        elif call.fact.verb == "reply":
            since += REPLY_WAIT_S
        return self._time.of_program.by(since, STALL_S)

    def _of_repeats(self):
        life, time = self._life, self._time
        stored = [one for one in life.sends if one.is_certain and one in life.calls]
        for earlier, later in permutations(stored, 2):
            self._reached["send: repeated at once"] += earlier.begin < later.begin < earlier.end
            self._reached["send: repeated after a start"] += time.next_up(earlier.end) < later.begin
        variants = {one.fact.command.variant for one in stored} | set(map(_variant, life.arrivals))
        if len(variants) > 1:
            yield "missed-conflict", "has two payloads", max(one.fact.at for one in life.calls)

    def _of_arrivals(self):
        life, time, evidence = self._life, self._time, self._evidence
        for client in (life.command.device, AUDITOR):
            if not (arrivals := life.arrivals_at(client)):
                continue
            first, last = arrivals[0], arrivals[-1]
            if first.at < life.due[0]:
                yield "early-command", f"comes {life.due[0] - first.at:.3f} s early", first.at
            if count_deliveries(evidence, arrivals) > 1 and not evidence.grants(
                manual.AGAIN_AFTER_RESTORE if time.restores_in(first.at, last.at) else None
            ):
                yield "command-twice", f"reaches {client} twice", last.at
            if not first.packet.dup and first.at > time.by(life.expired[1], TRANSIT_S):
                yield "expired", f"reaches {client} after its expiry", first.at
        for cancel in life.cancels:
            is_in_time = life.stored < cancel.begin and cancel.end < life.due[0]
            if cancel.is_certain and is_in_time and life.arrivals:
                yield "false-cancel", "is published after its cancel", life.arrivals[0].at
        for arrival in life.arrivals_at(life.command.device)[:1]:
            if self._device.precedes_its_suback(arrival):
                yield "before-suback", f"reaches {arrival.link} before its SUBACK", arrival.at
        owed = self._owed_by()
        if not any(one.at < owed for one in life.arrivals_at(life.command.device)) and owed < inf:
            yield "lost-command", "does not reach its device", owed

    def _owed_by(self):
        """Return when a device that has kept its subscription has certainly got the command."""
        life, time, device = self._life, self._time, self._device
        if (until := device.could_take_by()) == inf:
            return inf
        subscription = device.subscription(life.due[0], until)
        if subscription is None or self._may_be_recalled(until):
            return inf
        if device.may_be_denied(life.due[0], until):  # ``_of_waiting`` checks the unsent ones
            return inf
        if self._evidence.grants(manual.SUPERSEDED if self._keeps_latest(until) else None):
            return inf
        links = self._evidence.links_in(life.command.device, life.due[0], until)
        is_steady = all(until < one.alive for one in links)
        takes_qos0 = is_steady and not time.has_trouble(life.due[0], until)
        online = min((one.accepted for one in links), default=inf)
        if not subscription.qos and life.due[0] < online:
            is_pushed = device.has_newer_message(online)
            takes_qos0 &= not self._evidence.grants(manual.NO_BACKLOG if is_pushed else None)
        return until if subscription.qos or takes_qos0 else inf

    def _may_be_recalled(self, until):
        """A recall returns False if an earlier command with the id may have been sent."""
        cancels = self._life.cancels
        if self._may_be_forgotten():
            cancels = cancels + [one for one in self._life.calls if one.fact.result == "too late"]
        return any(one.begin < until for one in cancels)

    def _keeps_latest(self, until):
        rules = self._time.rules(self._life.command.topic, self._life.begin, until)
        return any("keep" in one for one in rules)

    def _of_waiting(self, reports):
        """A command that its device could take does not wait, whatever the last obstacle was."""
        life, device = self._life, self._device
        taken = device.could_take_by()
        has_ended = (
            device.has_newer_message(taken)
            or device.forgets(life.due[0], taken)
            or self._may_be_recalled(taken)
        )
        for call, status in reports if taken < inf else ():
            is_waiting = _stage(status) == "queued" and taken < call.begin
            if is_waiting or (status.state == "dropped" and not has_ended):
                text = f"is {status.state} ({status.reason}), and its device could take it"
                yield "missed-wake-up", f"{text} at {taken:.3f}", call.end
        if arrivals := life.arrivals_at(life.command.device):
            reasons = {status.reason for _, status in reports if status.state == "pending"}
            self._reached["send: waits for a SUBSCRIBE"] += "no_subscriber" in reasons
            self._reached["send: waits for the ACL"] += "forbidden" in reasons
            self._reached["send: waits for room"] += any(
                status.reason == "queued" and arrivals[0].link.accepted < call.begin
                for call, status in reports
            )
            self._reached["send: kept through a move"] += any(
                life.stored < one.at < arrivals[0].at for one in self._evidence.of(Copied)
            )

    def _of_staying_sent(self, reports):
        """A command is ``sent`` only while its device's backlog or window has it."""
        life, time = self._life, self._time
        sent = [call for call, status in reports if _stage(status) == "sent"]
        published = min([one.end for one in sent] + [one.at for one in life.arrivals], default=inf)
        for call in sent:
            let_go = self._device.let_go_by(published)
            if call.begin < let_go or time.restores_in(life.begin, call.end):
                continue
            may_be_deleted = self._keeps_latest(call.end) or any(time.values("max_held_messages"))
            is_early = may_be_deleted and call.begin < time.by(let_go, SWEEP_S)
            if not self._evidence.grants(manual.NOTICED_BY_SWEEP if is_early else None):
                yield "stays-sent", "is sent, and nothing holds it", call.end

    def _acknowledged(self):
        """Return when the broker has certainly stored the device's acknowledgement."""
        life = self._life
        arrivals = life.arrivals_at(life.command.device)
        if not arrivals or any(one.is_rejected for one in arrivals):
            return inf
        times = (self._evidence.answer_stored(one) for one in arrivals if one.packet.qos)
        return min(times, default=inf)

    def _may_be_sent(self, until):
        """Whether the device, a newer message or a restore may have ended the command's wait."""
        life, device = self._life, self._device
        end = min(until, life.expired[1])
        return self._time.restores_in(life.begin, until) or (
            life.due[0] < end
            and (device.may_have_had_room(end, self._earlier) or device.has_newer_message(end))
        )

    def _may_be_forgotten(self):
        """Whether the broker cannot know that no earlier command has had the id."""
        life, time = self._life, self._time
        is_copy = any(one.at < life.stored for one in (*time.restores, *self._evidence.of(Copied)))
        is_old = life.command.deadline and life.expired[0] + keep_s(time) < life.stored
        return is_copy or is_old

    def _of_late_cancel(self, cancel, reports):
        if not (self._may_be_sent(cancel.end) or self._may_be_forgotten()):
            yield "false-cancel", "cannot be cancelled, and cannot have been sent", cancel.end
        for call, status in reports:
            is_restored = self._time.restores_in(min(call.begin, cancel.begin), inf)
            if status.state == "dropped" and not is_restored:
                yield "false-cancel", "is dropped, and a cancel returns False", cancel.end

    def _untrue(self, call, status):
        life, time, stage = self._life, self._time, _stage(status)
        self._reached[f"send: {stage}"] += 1
        if status.reason not in ("", stage):
            self._reached[f"send: {stage}, {status.reason}"] += 1
        is_restored = time.restores_in(life.begin, call.end)
        arrivals = life.arrivals_at(life.command.device)
        has_answered = any(one.answered < call.end and not one.is_rejected for one in arrivals)
        is_held = stage in ("scheduled", "queued")
        problems = {
            "it is published": (stage == "dropped" and life.arrivals)
            or (is_held and any(one.at < call.begin for one in life.arrivals)),
            "it has expired": status.state == "pending"
            and call.begin > time.by(life.expired[1], TIMER_S),
            "it is due": stage == "scheduled" and call.begin > time.by(life.due[1], TIMER_S),
            "it is not due": stage == "queued" and call.end < life.due[0],
            "it cannot have been sent": stage in ("sent", "unknown")
            and status.reason != "forgotten"
            and not self._may_be_sent(call.end),
            "the broker knows its id": status.reason == "forgotten"
            and not self._may_be_forgotten(),
            "its device has not answered": stage == "delivered"
            and not (has_answered or status.reply),
            "its device has acknowledged it": stage != "delivered"
            and self._acknowledged() < call.begin
            and not is_restored,
            "it has not expired": status.reason == "expired" and call.end < life.expired[0],
            "nobody has cancelled it": status.reason == "cancelled"
            and not any(one.begin < call.end for one in life.cancels),
            "no `forget` has found it due": status.reason == "session_deleted"
            and not self._device.forgets(life.due[0], call.end),
            "a `forget` has found it waiting": is_held
            and not is_restored
            and self._device.is_forgotten(max(life.stored, life.due[1]), call.begin),
            "nothing supersedes it": status.reason == "superseded"
            and not self._keeps_latest(call.end),
            "nothing was restored": status.reason == "restored" and not is_restored,
        }
        problem = next((text for text, applies in problems.items() if applies), "")
        return problem or self._wrong_obstacle(call, status)

    def _wrong_obstacle(self, call, status):
        life, time, device = self._life, self._time, self._device
        is_pending = status.state == "pending"
        if is_pending and status.reason == "queued":
            is_due = time.by(life.due[1], TIMER_S) < call.begin or not life.command.delay_s
            is_calm = is_due and not time.has_trouble(call.begin - GRACE_S, call.end)
            has_none = not device.may_be_subscribed(call.begin - TIMER_S, call.end)
            return "its device has no subscription" if is_calm and has_none else ""
        if status.reason not in OBSTACLES or status.state == "unknown":
            return ""
        begin = call.begin if is_pending else min(life.due[0], life.expired[0])
        is_ended = device.has_newer_message(call.end)
        if not (is_pending or is_ended or life.expired[0] < call.end):
            return "it could still wait"
        if status.reason == "forbidden":
            return "" if device.may_be_denied(begin, call.end) else "its device is allowed"
        subscription = device.subscription(begin, call.end)
        has_backlog = subscription and (is_pending or subscription.qos or not is_ended)
        return "its device is subscribed" if has_backlog else ""

    def _wrong_reply(self, call, status):
        life, command = self._life, self._life.command
        replies = {
            payload: one
            for payload, one in self._replies.items()
            if one.topic == command.response_topic and one.sent < call.end
        }
        own = [one for one in replies.values() if one.publisher == command.device]
        self._reached["send: reply of another client"] += len(replies) > len(own)
        if status.reply is not None:
            if replies.get(status.reply) not in own:
                return "its device has not sent that reply"
            self._reached[f"send: reply with MQTT {replies[status.reply].link.version}"] += 1
        elif not self._time.restores_in(0, call.end) and any(
            life.begin < one.sent and one.accepted < call.begin for one in own
        ):
            return "the reply of its device is missing"
        return ""

    def _of_progress(self, reports):
        """Only a restore takes a status back."""
        for (earlier, old), (later, new) in permutations(reports, 2):
            if earlier.end > later.begin or self._time.restores_in(earlier.end, later.end):
                continue
            stages = _stage(old), _stage(new)
            self._reached["send: delivered after unknown"] += stages == ("unknown", "delivered")
            if stages[1] not in FOLLOWING[stages[0]]:
                yield "false-status", f"is {stages[1]} after it was {stages[0]}", later.end
            elif old.reply not in (None, new.reply):
                yield "false-status", "has lost its first reply", later.end
