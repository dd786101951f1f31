"""Finds a poison message: an outbound message that the remote broker will never accept.

A remote broker may refuse a message or disconnect ("hang up") because of that message, but also
because of a quota, a full disk or a bad link. Only in the first case may the bridge give up on the
message. The detector tells these cases apart by experiment, and does no I/O itself.

A message becomes a *suspect* if it is refused, or is in flight when a connection ends without
progress. A suspect is resent alone, so that each failure, a *strike*, can be attributed to it. The
pause between attempts doubles. Right after a strike, later messages are sent as *controls*. Each
control that the remote broker accepts is a *proof* that the broker works. A suspect with enough
strikes and proofs is the *culprit*, and becomes a dead letter. As long as the controls also fail,
the remote broker is at fault, and nothing is given up.
"""

from collections import Counter
from collections.abc import Container, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

STRIKES: Final = 3
STRIKES_IN_DOUBT: Final = 8
"""The strikes needed on weak evidence, which take over a minute.

For example, an unreliable link may interrupt a long upload again and again.
"""
PAUSE_S_MAX: Final = 16
CONTROLS_MAX: Final = 16
"""The limit of controls after one strike.

The number of controls doubles with each strike, to get past a run of bad messages quickly.
"""
RUN_MAX: Final = 100
"""Limits the handling of a run of bad messages.

This many topics may each end a connection without a pause, and this many good messages may overtake
the run at a time.
"""
TOPICS_MAX: Final = 1000
"""How many topics of culprits are remembered."""


class SendFailure(Enum):
    """How a message has failed."""

    REFUSED = auto()
    HUNG_UP = auto()
    HUNG_UP_LATE = auto()
    """The connection ended long after the message was written."""


class Candidate(NamedTuple):
    """An unacknowledged outbound message."""

    packet_id: int
    topic: bytes


class Attempt(NamedTuple):
    """The next message to send alone.

    pause_s: how long to wait after the last failure, or after the CONNACK.
    needs_ping: a PINGRESP must first show that the link works, and has carried all earlier packets.
    """

    candidate: Candidate
    pause_s: float
    needs_ping: bool
    is_control: bool = False


@dataclass(slots=True)
class _Suspect:
    """What is known of one message.

    proofs: the detector's total of proofs when the message became a suspect.
    has_failed: the message itself has failed, and was not merely in flight.
    """

    proofs: int
    strikes: int = 0
    has_failed: bool = False


class PoisonDetector:
    """The suspects of one bridge, over all its connections.

    timeouts: connections in a row that ended because a message was not acknowledged in time.
    """

    def __init__(self) -> None:
        self.timeouts = 0
        self._suspects: dict[int, _Suspect] = {}
        self._culprits: dict[bytes, SendFailure] = {}
        self._failures: Counter[bytes] = Counter()
        """The failures per topic since a message was last accepted."""
        self._all_proofs = 0
        self._proofs = 0
        """The number of proofs against the oldest suspect."""
        self._controls_left = 0
        self._passes_left = 0
        self._fault = SendFailure.HUNG_UP
        self._oldest_at_last_end = 0

    def __bool__(self) -> bool:
        return bool(self._suspects or self._culprits)

    def goes_alone(self, message: Candidate) -> bool:
        """Whether a message has to be sent alone."""
        return message.packet_id in self._suspects or self._hangs_up_at(message.topic)

    def _hangs_up_at(self, topic: bytes) -> bool:
        return self._culprits.get(topic, SendFailure.REFUSED) is not SendFailure.REFUSED

    @property
    def wants_control(self) -> bool:
        """Whether a later message should be sent before the oldest queued message."""
        return bool(self._controls_left or self._passes_left)

    def next_attempt(self, first: Candidate, others: Sequence[Candidate]) -> Attempt:
        """Choose between the first message, which ``goes_alone``, and a control."""
        if self._passes_left and (good := next(filter(self._is_untried, others), None)):
            return Attempt(good, 0, needs_ping=False, is_control=True)
        if self._controls_left and others:
            control = min(
                others, key=lambda one: (self._failures[one.topic], self._has_failed(one))
            )
            return Attempt(control, 0, needs_ping=False, is_control=True)
        strikes = self._suspect(first.packet_id).strikes
        pause_s = min(2**strikes // 2, STRIKES - 1 if self._is_proven else PAUSE_S_MAX)
        needs_ping = bool(strikes) and self._fault is not SendFailure.REFUSED
        return Attempt(first, pause_s, needs_ping or self._hangs_up_at(first.topic))

    def lacks_control(self, others: Sequence[Candidate]) -> bool:
        """Whether a control is wanted, and the topics of these messages have all failed."""
        is_wanted = self.wants_control or self.is_after_hang_up
        return is_wanted and all(self._failures[one.topic] for one in others)

    @property
    def is_after_hang_up(self) -> bool:
        """Whether the last failure has ended a connection, and is not cleared up yet."""
        return bool(self._failures) and self._fault is not SendFailure.REFUSED

    @property
    def _is_proven(self) -> bool:
        """Whether enough controls were accepted.

        A refusal needs two proofs, because a quota may let a single message through by chance.
        """
        return self._proofs >= (2 if self._fault is SendFailure.REFUSED else 1)

    def _has_failed(self, message: Candidate) -> bool:
        suspect = self._suspects.get(message.packet_id)
        return suspect is not None and suspect.has_failed

    def _is_untried(self, message: Candidate) -> bool:
        return not (self._failures[message.topic] or self._has_failed(message))

    def has_waited(self, message: Candidate) -> bool:
        """Whether a message has been failing for over a minute."""
        suspect = self._suspects.get(message.packet_id)
        return suspect is not None and suspect.strikes >= STRIKES_IN_DOUBT

    def _suspect(self, packet_id: int) -> _Suspect:
        return self._suspects.setdefault(packet_id, _Suspect(self._all_proofs))

    # ------------------------------------------------------------------------------ outcomes

    def taken(self, message: Candidate, *, has_overtaken: bool, is_stored: bool) -> None:
        """Note that the remote broker has accepted a message.

        has_overtaken: an earlier message waits to be sent again.
        is_stored: the remote broker had to store the message, which shows that its store works.
        """
        self.forget(message.packet_id)
        self._culprits.pop(message.topic, None)
        self._passes_left = max(self._passes_left - 1, 0)
        if not has_overtaken:
            self._controls_left = self._passes_left = self._proofs = 0
            self._failures.clear()
        elif is_stored:
            self._proofs += 1
            self._all_proofs += 1
            self._failures.pop(message.topic, None)
            self._controls_left = 0 if self._is_proven else min(self._controls_left, 1)
        elif self._controls_left:
            self._controls_left -= 1

    def rejected(self, message: Candidate) -> bool:
        """Record a permanent refusal, and return whether the message is a culprit.

        No strikes are needed, only a proof since the message became a suspect.
        """
        if self._proofs:
            self._controls_left = 0
            self._remember_culprit(message.topic, SendFailure.REFUSED)
        suspect = self._suspects.get(message.packet_id)
        return suspect is not None and self._all_proofs > suspect.proofs

    def refused(self, message: Candidate) -> bool:
        """Record the refusal of a message not sent alone. Return whether it is a culprit."""
        if message.topic in self._culprits:
            return True
        if not self._suspects:
            self._proofs = 0
        self._note_failure(message, SendFailure.REFUSED)
        return False

    def failed(
        self,
        attempt: Attempt,
        fault: SendFailure,
        others: Sequence[Candidate],
        *,
        has_more: bool,
        is_rejected: bool,
    ) -> bool:
        """Record the failure of a message sent alone. Return whether it is a culprit.

        others: the other messages that wait to be sent.
        has_more: the backlog has further messages besides ``others``.
        is_rejected: the refusal is permanent.
        """
        message = attempt.candidate
        is_late = fault is SendFailure.HUNG_UP_LATE
        # On a culprit's topic, one strike is enough until a message on that topic is accepted.
        if message.topic in self._culprits and not (is_late or attempt.is_control):
            return True
        if is_rejected:
            may_be_run = len(self._suspects) < TOPICS_MAX
        else:
            may_be_run = fault is SendFailure.HUNG_UP and len(self._failures) < RUN_MAX
        # Bad messages come in runs. So a control that fails on a new topic is not counted, and the
        # search for a proof continues at once.
        is_in_run = may_be_run and self._is_untried(message)
        suspect = self._note_failure(message, fault)
        self._passes_left = 0
        if attempt.is_control:
            if self._controls_left and not is_in_run:
                self._controls_left -= 1
            return False
        suspect.strikes += 1
        if suspect.strikes >= (STRIKES_IN_DOUBT if is_late else STRIKES):
            has_control = has_more or not all(map(self._has_failed, others))
            has_waited = not has_control or suspect.strikes >= STRIKES_IN_DOUBT
            # One proof is enough if no control is left, or after many strikes.
            if self._is_proven or (self._proofs and has_waited):
                self._remember_culprit(message.topic, fault)
                if fault is SendFailure.HUNG_UP and any(map(self._has_failed, others)):
                    # Let good messages overtake the other failed messages before those are tested.
                    self._passes_left = RUN_MAX
                return True
            # With no control left, a hang-up needs no proof of its own. It is enough that this is
            # the only message, or that there was any proof since the message became a suspect.
            is_left_over = not others or self._all_proofs > suspect.proofs
            if fault is not SendFailure.REFUSED and is_left_over and not has_control:
                return True
        if suspect.strikes >= STRIKES - 1 and not self._is_proven and (others or has_more):
            self._controls_left = min(2 ** (suspect.strikes - STRIKES + 1), CONTROLS_MAX)
        return False

    def _note_failure(self, message: Candidate, fault: SendFailure) -> _Suspect:
        self._fault = fault
        if len(self._failures) >= TOPICS_MAX:
            self._failures.clear()
        self._failures[message.topic] += 1
        suspect = self._suspect(message.packet_id)
        suspect.has_failed = True
        return suspect

    def _remember_culprit(self, topic: bytes, fault: SendFailure) -> None:
        self._proofs = 0
        self._culprits[topic] = fault
        if len(self._culprits) > TOPICS_MAX:
            del self._culprits[next(iter(self._culprits))]

    def connection_ended(self, in_flight: Sequence[int], *, has_progress: bool) -> None:
        """Record a hang-up while no message was being tested alone.

        Such a hang-up indicates a bad link, so all strikes are cleared. The messages in flight
        become suspects if the connection made no progress, or ended at the same message as before.

        in_flight: the packet ids of the unacknowledged messages, oldest first.
        has_progress: at least one message was acknowledged on the connection.
        """
        self._controls_left = self._passes_left = 0
        for suspect in self._suspects.values():
            suspect.strikes = 0
        oldest = in_flight[0] if in_flight else 0
        if oldest and (oldest == self._oldest_at_last_end or not has_progress):
            self._proofs = 0
            for packet_id in in_flight:
                self._suspect(packet_id)
        self._oldest_at_last_end = oldest

    def timed_out(self) -> None:
        """Record an acknowledgement timeout, and clear all suspects.

        A message that the remote broker ignores blocks other messages only if it is sent alone.
        """
        self.timeouts += 1
        self._suspects.clear()
        self._controls_left = self._passes_left = self._proofs = 0

    def forget(self, packet_id: int) -> None:
        """Forget a message that was accepted or given up."""
        self._suspects.pop(packet_id, None)

    def keep_only(self, packet_ids: Container[int]) -> None:
        """Forget the suspects not in ``packet_ids``, which the session has dropped."""
        self._suspects = {key: one for key, one in self._suspects.items() if key in packet_ids}
