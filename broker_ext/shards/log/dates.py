"""Converts expiry times between a shard and the shared log.

Each store measures time on its own timeline (*broker time*), which means nothing to another shard.
So records contain wall-clock times in milliseconds, called *dates*.
"""

from broker_ext.shards.log.records import LoggedMessage
from storage.api import RETAINED, Entry
from storage.commit.committer import Committer


def date_now_ms(committer: Committer) -> int:
    """Return the current wall-clock time."""
    return committer.timeline.date_of(committer.clock.now_ms())


def shift_ms(committer: Committer) -> int:
    """Return the difference that converts a current or future broker time to a date."""
    now_ms = committer.clock.now_ms()
    return committer.timeline.date_of(now_ms) - now_ms


def logged(message: Entry, committer: Committer, flags: int = 0) -> LoggedMessage:
    """Convert a message to its form in a record.

    flags: flags to set in addition to the message's QoS and RETAIN.
    """
    _, topic, payload, qos, own_flags, origin, expires_ms, properties = message
    date_ms = expires_ms + shift_ms(committer) if expires_ms else 0
    return topic, payload, qos | own_flags & RETAINED | flags, origin, date_ms, properties


def expiry_ms(date_ms: int, committer: Committer) -> int:
    """Convert an expiry date to broker time. In both forms, 0 means no expiry."""
    return max(date_ms - shift_ms(committer), 1) if date_ms else 0
