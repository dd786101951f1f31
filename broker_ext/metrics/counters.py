"""Counts that are kept as work is done, never by scanning."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import pairwise
from typing import Final, NamedTuple

SAMPLE_S: Final = 10
TREND_S: Final = 300
"""The growth of the history is measured over this time at least."""


class DropReason(StrEnum):
    """Why an accepted message did not reach a subscriber. The value names the counter in
    ``Metrics``; the name, in lower case, is the ``reason`` label of the metric."""

    SLOW_CLIENT = "dropped_qos0"
    """QoS 0, and the client reads too slowly or the store is stalled."""
    QUEUE_FULL = "dropped_queue"
    """The in-memory queue of a clean session or shared subscription is full."""
    RETAINED_FULL = "refused_retained"
    """It was to be retained, and there is no room for it."""
    EXPIRED = "expired_messages"
    """Its expiry passed while it was queued, retained or in the outbox."""
    FORBIDDEN = "forbidden"
    """The ACL denies the subscriber this topic, or its subscription beyond the grace period."""
    SUPERSEDED = "superseded"
    """The topic has ``keep: latest`` and a newer message, or a recovered will is outdated."""
    TOO_LARGE = "too_large"
    """It exceeds the subscriber's Maximum Packet Size."""
    NEVER_ACKNOWLEDGED = "undeliverable"
    """It reached ``max_delivery_attempts``."""
    REJECTED = "dropped_rejected"
    """An MQTT 5 subscriber answered with an error reason code."""
    PUBLISH_DENIED = "dropped_publish_denied"
    """A denied will, or a refused PUBLISH whose sender cannot be told (MQTT 3.1.1, or QoS 0)."""
    SESSION_RESET = "dropped_session_reset"
    """It was queued for a session that was reset (409 or 410)."""
    SESSION_EXPIRED = "dropped_session_expired"
    """It was queued for a session that expired."""
    SESSION_ENDED = "dropped_session_ended"
    """It was queued or in flight when a client or an operator ended its session or subscription."""
    RETENTION = "dropped_retention"
    """A limit on the history deleted it, and the subscriber went on without it."""
    DAMAGED = "dropped_damaged"
    """It is damaged on disk."""
    SINK_FAILED = "dropped_sink_failed"
    """A webhook or bridge gave up on it."""


@dataclass(slots=True)
class SinkFigures:
    """The work of one sink since the start. Counts of events.

    fed: messages moved from the history into the outbox. released: given back unsent. lost: claims
    that were no longer held when they were settled or extended. bytes: payloads delivered.
    last_done_ms: 0 = never. last_failure: class and our words for it, "" = none.
    """

    fed: int = 0
    done: int = 0
    retried: int = 0
    dead: int = 0
    expired: int = 0
    released: int = 0
    lost: int = 0
    resets: int = 0
    gaps: int = 0
    bytes: int = 0
    last_done_ms: int = 0
    last_failure: str = ""


@dataclass(slots=True)
class Metrics:
    """The work of the broker since it started. The counters that ``DropReason`` names change only
    through ``drop``.

    connects_delayed: CONNECTs of a client id that came too often (max_connects_per_second).
    queued_qos0: QoS 0 messages delivered that were published while their client was offline.
    refused_topics: messages to a topic that is longer, or has more levels, than is allowed.
    refused_quota: messages of MQTT 5 publishers refused with 0x97.
    feeds, feeds_refused: subscriptions that read the history from the client's own position.
    dead_letters_deleted: because there were too many (max_dead_letters, max_dead_bytes).
    gaps: losses of history that were skipped (``on_history_pruned: skip``).
    verified: sessions whose replay reached the end of the history.
    resets: reason -> sessions deleted because their position could not be resumed.
    sinks: name -> its work.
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
        """Count accepted messages that a subscriber will never get, once per subscriber. Every
        path that drops a message calls this."""
        setattr(self, reason, getattr(self, reason) + messages)


class Sample(NamedTuple):
    """Counts at one time. reset: sessions that lost their place. unchecked: sessions that continued
    in another generation. bytes: of the history."""

    at_ms: int
    published: int
    delivered: int
    resumed: int
    unchecked: int
    reset: int
    bytes: int


class HourOfSamples:
    """The last hour, a sample each SAMPLE_S seconds."""

    def __init__(self) -> None:
        self.samples: deque[Sample] = deque(maxlen=3600 // SAMPLE_S + 1)

    def add(self, metrics: Metrics, at_ms: int, history_bytes: int) -> None:
        """Take a sample."""
        counts = (metrics.published, metrics.delivered, metrics.resumed, metrics.rebound)
        resets = sum(metrics.resets.values())
        self.samples.append(Sample(at_ms, *counts, resets, history_bytes))

    @property
    def growth(self) -> float:
        """Bytes a second by which the history grew; 0 = not known yet."""
        if not self.samples:
            return 0.0
        first, last = self.samples[0], self.samples[-1]
        seconds = (last.at_ms - first.at_ms) / 1000
        return (last.bytes - first.bytes) / seconds if seconds >= TREND_S else 0.0

    def changes(self) -> list[Sample]:
        """Return what each sample adds to the one before it; ``bytes`` is the size itself."""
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
