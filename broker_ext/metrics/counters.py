"""The broker's counters, the reasons for dropping a message, and samples of the last hour.

Counters are updated as the work is done, so reading them never needs a scan.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import pairwise
from typing import Final, NamedTuple

SAMPLE_S: Final = 10
TREND_S: Final = 300
"""The samples must span at least this time before the history's growth is reported."""


class DropReason(StrEnum):
    """Why an accepted message did not reach a subscriber.

    The value names the counter in ``Metrics``. The name, in lower case, is the ``reason`` label of
    the Prometheus metric.

    A message that is stored as a dead letter is not dropped. Any other message counts once for each
    subscriber that misses it, with these exceptions:

    - A message that is deleted from disk as expired, superseded or by retention counts once for all
      subscribers together, unless ``receipts`` covers its topic.
    - A range of damaged messages counts as a single drop.
    - A message of a deleted backlog that is superseded before its receipt counts for both reasons.
    - For a very large lost backlog, the recorded size and the drop counter are estimates.
    """

    SLOW_CLIENT = "dropped_qos0"
    """The message has QoS 0, and the client reads too slowly or the store is stalled."""
    QUEUE_FULL = "dropped_queue"
    """The in-memory queue of a clean session or shared subscription is full."""
    RETAINED_FULL = "refused_retained"
    """The message was to be retained, but a limit on retained messages is reached."""
    EXPIRED = "expired_messages"
    """The message's expiry passed while it was queued, retained or in the outbox."""
    FORBIDDEN = "forbidden"
    """The ACL denies the topic, or has denied the subscription for longer than the grace period."""
    SUPERSEDED = "superseded"
    """The topic has ``keep: latest`` and a newer message, or a late will or delay is outdated."""
    TOO_LARGE = "too_large"
    """The message exceeds the subscriber's Maximum Packet Size."""
    NEVER_ACKNOWLEDGED = "undeliverable"
    """The message reached ``max_delivery_attempts``."""
    REJECTED = "dropped_rejected"
    """An MQTT 5 subscriber answered with an error reason code."""
    PUBLISH_DENIED = "dropped_publish_denied"
    """A denied will, or a refused PUBLISH whose sender cannot be told (MQTT 3.1.1, or QoS 0)."""
    SESSION_RESET = "dropped_session_reset"
    """The message was queued for a session that was reset (409 or 410)."""
    SESSION_EXPIRED = "dropped_session_expired"
    """The message was queued for a session that expired."""
    SESSION_ENDED = "dropped_session_ended"
    """A client or an operator ended the session or subscription that had the message."""
    RETENTION = "dropped_retention"
    """A limit on the history deleted the message, and the subscriber skipped it."""
    DAMAGED = "dropped_damaged"
    """The message is damaged on disk."""
    SINK_FAILED = "dropped_sink_failed"
    """The message was a dead letter, which ``max_dead_letters`` or ``max_dead_bytes`` deleted."""


@dataclass(slots=True)
class SinkFigures:
    """The counters of one sink since the start.

    fed: Messages that moved from the history into the outbox.
    dropped_qos0: QoS 0 messages that have failed, or were dropped from memory.
    released: Messages that were returned to the outbox without being sent.
    lost: Claims whose lease was gone when they were settled or extended.
    bytes: The size of the delivered payloads.
    last_done_ms: When the sink last delivered a message, or 0 if it never did.
    last_dead_ms: Likewise, when a message last became a dead letter.
    last_failure: The class and description of the last failure, or "" if there was none.
    """

    fed: int = 0
    done: int = 0
    retried: int = 0
    dead: int = 0
    expired: int = 0
    dropped_qos0: int = 0
    released: int = 0
    lost: int = 0
    resets: int = 0
    gaps: int = 0
    bytes: int = 0
    last_done_ms: int = 0
    last_dead_ms: int = 0
    last_failure: str = ""


@dataclass(slots=True)
class Metrics:
    """The counters of a broker since the start.

    The counters that ``DropReason`` names change only through ``drop``.

    connects_delayed: CONNECTs that waited because of max_connects_per_second.
    queued_qos0: Delivered QoS 0 messages that were published while their client was offline.
    refused_topics: Messages whose topic is too long, too deep, or has a refused character.
    refused_quota: Messages of MQTT 5 publishers that were refused with 0x97.
    feeds: Subscriptions that read the history from the client's own position.
    feeds_refused: Such subscriptions that were refused.
    session_dead: Messages of sessions and groups that became dead letters.
    dead_letters_deleted: Dead letters that exceeded max_dead_letters or max_dead_bytes.
    gaps: Gaps in the history that were skipped (``on_history_pruned: skip``).
    verified: Sessions whose replay reached the end of the history.
    resets: Sessions that were reset, by reason.
    sinks: The counters of each sink, by name.
    """

    connections: int = 0
    connects: int = 0
    connects_refused: int = 0
    connects_delayed: int = 0
    takeovers: int = 0
    malformed: int = 0
    published: int = 0
    delivered: int = 0
    redelivered: int = 0
    settled: int = 0
    dropped_qos0: int = 0
    queued_qos0: int = 0
    dropped_queue: int = 0
    dropped_rejected: int = 0
    dropped_publish_denied: int = 0
    dropped_session_reset: int = 0
    dropped_session_expired: int = 0
    dropped_session_ended: int = 0
    dropped_retention: int = 0
    dropped_damaged: int = 0
    dropped_sink_failed: int = 0
    forbidden: int = 0
    refused_retained: int = 0
    refused_topics: int = 0
    refused_quota: int = 0
    expired_messages: int = 0
    too_large: int = 0
    superseded: int = 0
    undeliverable: int = 0
    session_dead: int = 0
    dead_letters_deleted: int = 0
    feeds: int = 0
    feeds_refused: int = 0
    resumed: int = 0
    rebound: int = 0
    fenced: int = 0
    claims_not_held: int = 0
    expired: int = 0
    pruned_blocks: int = 0
    wills: int = 0
    gaps: int = 0
    verified: int = 0
    resets: dict[str, int] = field(default_factory=dict)
    sinks: dict[str, SinkFigures] = field(default_factory=dict)

    def drop(self, reason: DropReason, messages: int = 1) -> None:
        """Count accepted messages that a subscriber will never get, once per subscriber.

        Every path that drops a message calls this.
        """
        setattr(self, reason, getattr(self, reason) + messages)


class Sample(NamedTuple):
    """The values of the main counters at one time.

    unchecked: Sessions that resumed in another generation.
    reset: Sessions that were reset.
    bytes: The size of the history.
    """

    at_ms: int
    published: int
    delivered: int
    resumed: int
    unchecked: int
    reset: int
    bytes: int


class HourOfSamples:
    """The samples of the last hour, which are taken every SAMPLE_S seconds."""

    def __init__(self) -> None:
        self.samples: deque[Sample] = deque(maxlen=3600 // SAMPLE_S + 1)

    def add(self, metrics: Metrics, at_ms: int, history_bytes: int) -> None:
        """Take a sample."""
        counts = (metrics.published, metrics.delivered, metrics.resumed, metrics.rebound)
        resets = sum(metrics.resets.values())
        self.samples.append(Sample(at_ms, *counts, resets, history_bytes))

    @property
    def growth(self) -> float:
        """The growth of the history in bytes per second, or 0 while it is not known."""
        if not self.samples:
            return 0.0
        first, last = self.samples[0], self.samples[-1]
        seconds = (last.at_ms - first.at_ms) / 1000
        return (last.bytes - first.bytes) / seconds if seconds >= TREND_S else 0.0

    def changes(self) -> list[Sample]:
        """Return the counters' increase in each interval. ``bytes`` stays an absolute size."""
        return [
            Sample(
                now.at_ms,
                now.published - then.published,
                now.delivered - then.delivered,
                now.resumed - then.resumed,
                now.unchecked - then.unchecked,
                now.reset - then.reset,
                now.bytes,
            )
            for then, now in pairwise(self.samples)
        ]
