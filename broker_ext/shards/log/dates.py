"""Expiry in the shared log. Each shard has its own broker time, so a record has dates instead."""

from __future__ import annotations

from broker_ext.shards.log.records import LoggedMessage
from storage.api import RETAINED, Entry
from storage.commit.committer import Committer


def date_now_ms(committer: Committer) -> int:
    """Return the date of this moment."""
    return committer.timeline.date_of(committer.clock.now_ms())


def shift_ms(committer: Committer) -> int:
    """Return what has to be added to a broker time of now or later to get its date."""
    now_ms = committer.clock.now_ms()
    return committer.timeline.date_of(now_ms) - now_ms


def logged(message: Entry, committer: Committer, flags: int = 0) -> LoggedMessage:
    """Return a message as a record has it.

    flags: further ones, beside the QoS and RETAIN of the message.
    """
    _, topic, payload, qos, own_flags, origin, expires_ms, properties = message
    date_ms = expires_ms + shift_ms(committer) if expires_ms else 0
    return topic, payload, qos | own_flags & RETAINED | flags, origin, date_ms, properties


def expiry_ms(date_ms: int, committer: Committer) -> int:
    """Return the broker time at which a message of a record expires, 0 = never."""
    return max(date_ms - shift_ms(committer), 1) if date_ms else 0
