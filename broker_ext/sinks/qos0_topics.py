"""Chooses the topic whose QoS 0 message a sink sends next. This module does no I/O.

A webhook sends one message of a topic at a time, so that the receiver ends with the latest value.
A topic with more than BACKLOG_MAX waiting messages may use several workers, to catch up.

A message that fails is dropped, unless a webhook has certainly not processed it. Sending on through
an outage could therefore drop every message. But pausing after each failure would let one device's
bad messages block all other devices. So only *probes* are slowed down:

- A topic whose last message has failed is *suspect*, and its messages are probes.
- If many topics have failed without a success in between, every message is a probe.
- One probe is in flight at a time. After ERRORS_BEFORE_PAUSE failures in a row, a probe follows
  PAUSE_MS after the last failure.
- If BUSY_TOPICS topics get a 429 or 503 in a row, the endpoint has a rate limit, and all topics
  pause. For RATE_WINDOW_MS, one more such topic is enough, so that few requests are wasted.

After a *refusal*, such as 404, 429 or 503, the message keeps its place, and its topic waits for
PAUSE_MS. The cause may be the endpoint or only the message. Except after a 429, the message is
dropped if the endpoint has accepted other messages during REFUSALS_MAX of these waits.

A topic also tests the cause with a *follower*: the next message that it has not tried yet, sent
right after a refusal. An outage seldom ends between these two requests, so an accepted follower
ends the refused messages before it. At a rate limit that guess is often wrong, so the first
follower comes only after FOLLOW_AFTER refusals. Once a status code has proved to concern single
messages, followers come at once, until a retry succeeds after all. While retries succeed, topics
may be competing for a rate limit, so a 503 proves nothing until it has lasted LIMITED_MAX waits.

A wrong guess must not cost a long backlog. There, messages may overtake each other anyway, so the
messages before an accepted follower get a last try. That makes frequent followers safe.

An endpoint that *sheds load* answers 503 at random, so waiting would only build a backlog. While
retries succeed, a 503 is therefore retried at once and slows nothing down. A rate limit or an
outage refuses these retries too. Once such refusals exceed twice the accepted requests by
EXCESS_MAX, only the rules above apply for LIMITED_MS. If that happens again right afterwards, the
cause is no brief outage, and they apply for RATE_WINDOW_MS.

These failures never pause the sink's stored messages.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Final

from broker_ext.sinks.policy import ERRORS_BEFORE_PAUSE, SendResult
from broker_ext.sinks.qos0_buffer import Qos0Buffer, Qos0Message
from storage.api.outbox import Failure

BACKLOG_MAX: Final = 10
PAUSE_MS: Final = 1000
OUTAGE_TOPICS: Final = 20
BUSY_TOPICS: Final = 5
RATE_WINDOW_MS: Final = 60_000
"""The period that a rate limit is assumed to have at most."""
REFUSALS_MAX: Final = 5
FOLLOW_AFTER: Final = 4
LIMITED_MAX: Final = 30
LIMITED_MS: Final = 5000
"""How long a successful retry suggests a rate limit."""
EXCESS_MAX: Final = 30
SUSPECTS_MAX: Final = 100
"""Beyond this number, the topic whose last failure is the oldest is forgotten."""
REFUSED: Final = "the endpoint refuses them, but accepts other messages"


@dataclass(slots=True)
class _SuspectTopic:
    """A topic whose last message has failed.

    due_ms: the end of the topic's wait.
    refusals: how many waits the topic has had.
    retries: how many refusals were retried without a wait.
    overtaken: in how many waits the endpoint has accepted another message.
    is_overtaken: the latest wait is one of those.
    skipped: how many followers have been refused.
    refused: the number of the message that has begun the latest wait, or is retried at once.
    refusal: the status of that refusal, such as "HTTP 404".
    last_try_below: the number of an accepted follower. Earlier messages have their last try.
    """

    due_ms: int = 0
    refusals: int = 0
    retries: int = 0
    overtaken: int = 0
    is_overtaken: bool = False
    skipped: int = 0
    refused: int = -1
    refusal: str = ""
    last_try_below: int = 0


class Qos0Topics:
    """The order and the failures of the QoS 0 topics of one sink.

    is_ordered: the destination gets concurrent sends in order. A message that has failed must not
        be sent again, because newer messages were sent.
    cause: the failure that makes messages wait, or "".
    """

    def __init__(self, buffer: Qos0Buffer, *, is_ordered: bool) -> None:
        self.cause = ""
        self._buffer = buffer
        self._is_ordered = is_ordered
        self._in_flight: Counter[bytes] = Counter()
        self._suspects: dict[bytes, _SuspectTopic] = {}
        """In the order of their last failures, so that the topics take turns to probe."""
        self._probe: Qos0Message | None = None
        self._follower: Qos0Message | None = None
        self._follower_ms = 0
        """When the refusal has arrived that the follower is for."""
        self._single_refusal = ""
        """The status that has proved to concern single messages, or ""."""
        self._paused_until_ms = self._next_probe_ms = self._has_limit_until_ms = 0
        self._errors = self._failed_topics = self._limited_until_ms = 0
        self._excess, self._no_shedding_until_ms = 0, -LIMITED_MS
        self._is_outage = False

    # ---------------------------------------------------------------------- what to send

    def next_message(self, now_ms: int) -> Qos0Message | None:
        """Return the message that may be sent next, if there is one."""
        if self._may_follow(now_ms):
            return self._follower
        healthy = self._buffer.first(self._is_healthy_and_free)
        if healthy and not self.may_send(healthy, now_ms):
            return None
        if healthy and self._is_outage:  # a run of bad topics only looks like an outage
            return healthy
        heads = (one[0] for one in map(self._buffer.of_topic, self._suspects) if one)
        probe = next((one for one in heads if self.may_send(one, now_ms)), None)
        return min(healthy, probe) if healthy and probe else healthy or probe

    def may_send(self, message: Qos0Message, now_ms: int) -> bool:
        """Return whether the oldest message of a topic may be sent."""
        topic = message.entry.topic
        if now_ms < self._paused_until_ms or not self._is_free(topic):
            return False
        if (suspect := self._suspects.get(topic)) and now_ms < suspect.due_ms:
            return False
        may_probe = self._probe is None and now_ms >= self._next_probe_ms
        return may_probe or not self._is_probe(topic)

    def _may_follow(self, now_ms: int) -> bool:
        follower = self._follower
        is_in_time = self._paused_until_ms <= now_ms < self._follower_ms + PAUSE_MS // 10
        if follower is None or self._probe or not is_in_time:
            return False
        return follower in self._buffer.of_topic(follower.entry.topic)

    def _is_free(self, topic: bytes) -> bool:
        return self._is_ordered or topic not in self._in_flight or self._has_backlog(topic)

    def _has_backlog(self, topic: bytes) -> bool:
        return len(self._buffer.of_topic(topic)) > BACKLOG_MAX

    def _is_healthy_and_free(self, topic: bytes) -> bool:
        return topic not in self._suspects and self._is_free(topic)

    def _is_probe(self, topic: bytes) -> bool:
        return self._is_outage or topic in self._suspects

    def begin_send(self, message: Qos0Message) -> None:
        """Take a message from the buffer."""
        self._buffer.remove(message)
        self._in_flight[message.entry.topic] += 1
        if self._is_probe(message.entry.topic):
            self._probe = message

    # ------------------------------------------------------------- what follows a result

    def suggests_limit(self, topic: bytes, sent: SendResult, now_ms: int) -> bool:
        """Return whether a result that is not noted yet may come from a rate limit."""
        is_new = sent.is_busy and topic not in self._suspects
        return is_new and not self._is_shedding(topic, sent, now_ms)

    def end_send(self, message: Qos0Message, sent: SendResult, now_ms: int) -> None:
        """Note the result of a send. A message that has failed is dropped or put back."""
        topic, is_follower = message.entry.topic, message is self._follower
        self._in_flight[topic] -= 1
        if not self._in_flight[topic]:
            del self._in_flight[topic]
        if message is self._probe:
            self._probe = self._follower = None
        if sent.failure is Failure.EXPIRED:
            return
        if sent.is_unreachable:
            self._buffer.put_back(message)
            self._pause(sent, now_ms)
        elif sent.failure in {Failure.NONE, Failure.REJECTED}:
            if sent.failure:
                self._buffer.drop(1, sent.detail)
            self._end_suspicion(message, now_ms, is_follower=is_follower)
            self._errors = self._failed_topics = self._next_probe_ms = 0
            self._excess = max(self._excess - 2, 0)
            self._is_outage = False
            self.note_answer(now_ms)
        elif self._was_last_try(message, sent):
            self._buffer.drop(1, REFUSED)
        elif not is_follower and self._is_shedding(topic, sent, now_ms):
            self._retry_at_once(message, now_ms)
        else:
            suspect = self._note_error(topic, sent, now_ms)
            suspect.skipped += is_follower and sent.is_refused
            if sent.is_refused:
                self._note_refusal(message, suspect, sent, now_ms)
            else:
                self._buffer.drop(1, sent.detail)

    def _end_suspicion(self, answered: Qos0Message, now_ms: int, *, is_follower: bool) -> None:
        topic = answered.entry.topic
        if (suspect := self._suspects.pop(topic, None)) is None:
            return
        if is_follower:
            self._single_refusal = suspect.refusal
            if self._has_backlog(topic):
                last_try = _SuspectTopic(refusal=suspect.refusal, last_try_below=answered.number)
                self._suspects[topic] = last_try
            else:
                self._buffer.drop_older(topic, lambda one: one.number < answered.number, REFUSED)
        elif answered.number == suspect.refused or answered.number < suspect.last_try_below:
            self._single_refusal, self._limited_until_ms = "", now_ms + LIMITED_MS

    def _was_last_try(self, message: Qos0Message, sent: SendResult) -> bool:
        suspect = self._suspects.get(message.entry.topic)
        if suspect is None or sent.retry_at_ms or sent.detail != suspect.refusal:
            return False
        return message.number < suspect.last_try_below

    def _is_shedding(self, topic: bytes, sent: SendResult, now_ms: int) -> bool:
        if not sent.is_busy or sent.failure is Failure.THROTTLED or sent.retry_at_ms:
            return False
        if (suspect := self._suspects.get(topic)) and suspect.retries >= EXCESS_MAX:
            return False  # the cause is the message
        return self._no_shedding_until_ms <= now_ms < self._limited_until_ms

    def _retry_at_once(self, message: Qos0Message, now_ms: int) -> None:
        suspect = self._suspect(message.entry.topic)
        suspect.retries += 1
        suspect.refused = message.number
        self._buffer.put_back(message)
        self._excess += 1
        if self._excess >= EXCESS_MAX:
            is_again = now_ms < self._no_shedding_until_ms + LIMITED_MS
            self._no_shedding_until_ms = now_ms + (RATE_WINDOW_MS if is_again else LIMITED_MS)
            self._excess = 0

    def note_answer(self, now_ms: int) -> None:
        """Note that the destination has accepted or rejected a message of any QoS."""
        self.cause = ""
        for suspect in self._suspects.values():
            # After the wait, an answer may only show that a rate limit has capacity again.
            suspect.is_overtaken |= now_ms < suspect.due_ms

    def _pause(self, sent: SendResult, now_ms: int) -> None:
        self._paused_until_ms = max(self._paused_until_ms, now_ms + PAUSE_MS, sent.retry_at_ms)
        self.cause = sent.detail

    def _suspect(self, topic: bytes) -> _SuspectTopic:
        """Make a topic the latest suspect."""
        suspect = self._suspects[topic] = self._suspects.pop(topic, _SuspectTopic())
        if len(self._suspects) > SUSPECTS_MAX:
            del self._suspects[next(iter(self._suspects))]
        return suspect

    def _note_error(self, topic: bytes, sent: SendResult, now_ms: int) -> _SuspectTopic:
        is_new = topic not in self._suspects
        suspect = self._suspect(topic)
        self._errors += 1
        self._failed_topics += is_new
        if sent.is_busy and self._failed_topics >= BUSY_TOPICS:
            self._has_limit_until_ms = now_ms + RATE_WINDOW_MS
        is_at_limit = is_new and sent.is_busy and now_ms < self._has_limit_until_ms
        self._is_outage |= is_at_limit or self._failed_topics >= OUTAGE_TOPICS
        if self._errors >= ERRORS_BEFORE_PAUSE:
            self._next_probe_ms, self.cause = now_ms + PAUSE_MS, sent.detail
        # The Retry-After of a 429 may concern one device, until a second topic gets it too.
        is_for_all = self._is_outage or (is_new and self._failed_topics > 1)
        is_asked = sent.retry_at_ms and (is_for_all or sent.failure is not Failure.THROTTLED)
        if is_asked or is_at_limit:
            self._pause(sent, now_ms)
        return suspect

    def _note_refusal(
        self, message: Qos0Message, suspect: _SuspectTopic, sent: SendResult, now_ms: int
    ) -> None:
        is_new_wait = now_ms >= suspect.due_ms  # else a concurrent send or a follower has failed
        suspect.due_ms = max(suspect.due_ms, now_ms + PAUSE_MS, sent.retry_at_ms)
        if self._errors > 1 or sent.retry_at_ms:
            self.cause = sent.detail
        if is_new_wait:
            suspect.refusals += 1
            suspect.refused, suspect.refusal = message.number, sent.detail
        is_limited = sent.failure is Failure.THROTTLED or (
            sent.is_busy and now_ms < self._limited_until_ms and suspect.refusals < LIMITED_MAX
        )
        if is_limited or not is_new_wait:
            self._buffer.put_back(message)
            return
        suspect.overtaken += suspect.is_overtaken
        suspect.is_overtaken = False
        if suspect.overtaken >= REFUSALS_MAX:
            self._buffer.drop(1, REFUSED)
            suspect.due_ms = suspect.refusals = suspect.overtaken = suspect.skipped = 0
            return
        self._buffer.put_back(message)
        topic = message.entry.topic
        waiting = self._buffer.of_topic(topic)
        if len(waiting) > 1 and not self._probe and self._is_follower_due(topic, suspect):
            suspect.skipped %= len(waiting) - 1
            self._follower, self._follower_ms = waiting[suspect.skipped + 1], now_ms

    def _is_follower_due(self, topic: bytes, suspect: _SuspectTopic) -> bool:
        if suspect.refusal == self._single_refusal or suspect.refusals % FOLLOW_AFTER == 0:
            return True
        return suspect.refusals > FOLLOW_AFTER and self._has_backlog(topic)
