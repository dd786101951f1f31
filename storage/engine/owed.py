"""What a subscription is owed: the definition that delivery, counts, receipts and trace share.

A consumer receives a message once, however many of its subscriptions match. Usually they are all
at the consumer's cursor. A subscription that the ACL has denied stays behind, and must not be owed
a message again that has meanwhile arrived through another subscription.

For example, ``a/#`` is denied at offset 10, while ``a/b`` continues to offset 20. A message at
offset 15 is still owed if its topic is ``a/c``, but not if its topic is ``a/b``.

These functions are pure, and look only at subscriptions. Whether the message itself has expired,
is superseded or is in flight is for the caller to check.
"""

from collections.abc import Iterable

from storage.api import NO_LOCAL, Subscription
from storage.rows.kv import MAX_OFFSET
from storage.topics.filters import is_shared


def is_owed(matching: Iterable[Subscription], offset: int, *, is_own: bool) -> bool:
    """Return whether a consumer is still owed the message at an offset.

    The message is owed if it is addressed to a subscription with QoS 1 or 2, and no such
    subscription has passed it.

    matching: the consumer's subscriptions that match the topic. Unless the message is above the
        cursor, they must come from ``at_cursor``.
    is_own: the consumer has published the message.
    """
    positions = [sub.from_offset for sub in addressed(matching, offset, is_own=is_own) if sub.qos]
    return bool(positions) and max(positions) < offset


def addressed(matching: Iterable[Subscription], offset: int, *, is_own: bool) -> list[Subscription]:
    """Return the subscriptions that are older than a message, and do not exclude it by No Local."""
    return [
        sub
        for sub in matching
        if began(sub) < offset and not (is_own and sub.leaves_out_own(offset))
    ]


def at_cursor(subs: Iterable[Subscription], cursor: int) -> list[Subscription]:
    """Return the subscriptions that need history, each with its position as ``from_offset``.

    A denied subscription keeps its backlog, so it is returned like an allowed subscription.
    """
    return [
        sub._replace(from_offset=start_of(sub, cursor), subscribed_at=began(sub), denied_ms=0)
        for sub in subs
        if needs(sub)
    ]


def needs(sub: Subscription) -> bool:
    """Return whether a subscription makes its consumer need history: a shared one does not."""
    return sub.qos > 0 and not is_shared(sub.filter)


def start_of(sub: Subscription, position: int) -> int:
    """Return the offset above which a consumer at ``position`` needs a subscription's entries."""
    return sub.from_offset if sub.denied_ms or sub.from_offset > position else position


def began(sub: Subscription) -> int:
    """Return the head when a subscription was made. Its ``from_offset`` may have risen since."""
    return sub.from_offset if sub.subscribed_at is None else sub.subscribed_at


def own_through_of(sub: Subscription) -> int:
    """Return the offset up to which No Local holds for a subscription."""
    return MAX_OFFSET if sub.options & NO_LOCAL else sub.own_after
