"""Finds the outbound message that the remote broker refuses, or hangs up at. Pure.

Rule 1. A message is a *suspect* if it was refused, or in flight when a connection ended without
        progress. A suspect is sent alone, so that a failure is its own: a *strike*. The pause
        before each further attempt doubles.
Rule 2. A connection that ends while no suspect is being tried shows a bad link, and clears the
        strikes.
Rule 3. A suspect with enough strikes is the *culprit* if the remote broker takes later messages:
        each is a *proof*. To get one, they are sent right after a strike, as *controls*. While they
        fail, too, the remote broker is at fault, and nothing is given up. A quota may let a single
        message through by chance, so a refusal needs two proofs, or more strikes.
Rule 4. If there is no control, one proof is enough. A hang-up then needs none of its own: it is
        enough that there was one since its first failure, or that it is the only message.
Rule 5. For the topic of a culprit one strike is enough, until a message with that topic is taken.
Rule 6. Bad messages come in runs. So the search for a proof goes on at once behind a new topic that
        is rejected, or hung up at. And if others have failed beside a culprit, good messages pass
        them before their trial.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

STRIKES: Final = 3
STRIKES_IN_DOUBT: Final = 8
"""They take over a minute. A long upload may meet a cut of the link again and again."""
PAUSE_S_MAX: Final = 16
CONTROLS_MAX: Final = 16
"""Controls after one strike. Their number doubles, so that a run of bad messages is passed soon."""
RUN_MAX: Final = 100
"""Topics that may end a connection each without a pause, and messages that pass a run at a time."""
TOPICS_MAX: Final = 1000
"""Topics of culprits that are remembered."""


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

    pause_s: the time to pass since the last failure, or since the CONNACK.
    needs_ping: a PINGRESP must first show that the link works, and has carried all before.
    """

    candidate: Candidate
    pause_s: float
    needs_ping: bool
    is_control: bool = False


@dataclass(slots=True)
class _Suspect:
    """What is known of one message.

    proofs: how many there had been in all when it became a suspect.
    has_failed: it has failed itself, and was not merely in flight.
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
        """By topic, since a message was last taken."""
        self._all_proofs = 0
        self._proofs = 0
        """Those against the first suspect."""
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
        """Whether a later message is to be sent before the first one."""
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
        """Note that the remote broker has taken a message.

        has_overtaken: an earlier message waits to be sent again.
        is_stored: a broker that cannot store anything would not have taken it.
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
        """Note a refusal for good. Returns whether the message is a culprit.

        That needs no strikes, only a proof since the message became a suspect.
        """
        if self._proofs:
            self._controls_left = 0
            self._remember_culprit(message.topic, SendFailure.REFUSED)
        suspect = self._suspects.get(message.packet_id)
        return suspect is not None and self._all_proofs > suspect.proofs

    def refused(self, message: Candidate) -> bool:
        """Note the refusal of a message that was not alone. Returns whether it is a culprit."""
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
        """Note the failure of a message that was alone. Returns whether it is a culprit.

        others: the other messages that wait to be sent.
        has_more: the backlog has still more.
        is_rejected: the refusal is one for good.
        """
        message = attempt.candidate
        is_late = fault is SendFailure.HUNG_UP_LATE
        if message.topic in self._culprits and not (is_late or attempt.is_control):
            return True
        if is_rejected:
            may_be_run = len(self._suspects) < TOPICS_MAX
        else:
            may_be_run = fault is SendFailure.HUNG_UP and len(self._failures) < RUN_MAX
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
            if self._is_proven or (self._proofs and has_waited):
                self._remember_culprit(message.topic, fault)
                if fault is SendFailure.HUNG_UP and any(map(self._has_failed, others)):
                    self._passes_left = RUN_MAX
                return True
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
        """Note a hang-up while no message was being tried alone (rules 1 and 2).

        in_flight: the packet ids of the unacknowledged messages, oldest first.
        has_progress: the connection has had an acknowledgement.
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
        """Note that an answer is missing. Such a message holds up no other, unless it is alone."""
        self.timeouts += 1
        self._suspects.clear()
        self._controls_left = self._passes_left = self._proofs = 0

    def forget(self, packet_id: int) -> None:
        """Forget a message that has ended."""
        self._suspects.pop(packet_id, None)

    def keep_only(self, packet_ids: Container[int]) -> None:
        """Forget the messages that the session has ended by itself."""
        self._suspects = {key: one for key, one in self._suspects.items() if key in packet_ids}
