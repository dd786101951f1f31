"""Helps an incoming amqtt-durable bridge to avoid downloading unchanged retained messages.

A bridge asks with the User Property ``tell: retained`` in its CONNECT. That has two effects:

- The CONNACK has a User Property ``unqueued-retained`` for each subscription: a number, a space and
  the filter. The number is the sequence number of the newest matching retained message that the
  session may have missed, or 0. While the number stays the same, the bridge need not download that
  filter again.
- A subscription also gets the retained messages that the bridge itself has published, in spite of
  No Local. A gateway with a new or restored store needs them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from broker_ext.routing.retained import RetainedQueue
from broker_ext.sessions.session import Session
from broker_ext.wire import Connect, Property, ReasonString
from storage.api import RetainedDue

ASKS_ABOUT_RETAINED: Final = b"tell", b"retained"
UNQUEUED_RETAINED: Final = b"unqueued-retained"
SEARCHED_MAX: Final = 20_000
"""How many retained topics one CONNECT may search. The search blocks the event loop."""
FILTER_BYTES_MAX: Final = 4096
"""The size of all filters in one CONNACK. A bridge downloads the filters that are left out."""


def answer_bridge(connect: Connect, session: Session, reason_string: ReasonString) -> ReasonString:
    """Grant what a bridge asks for, and return the reason string for its CONNACK."""
    asked = connect.properties.all(Property.USER_PROPERTY) if connect.properties else ()
    if ASKS_ABOUT_RETAINED not in asked:
        return reason_string
    session.subscriber.retained.includes_own = True
    answers = ((UNQUEUED_RETAINED, b"%d %s" % found) for found in _newest_unqueued(session))
    return reason_string._replace(pairs=(*reason_string.pairs, *answers))


def _newest_unqueued(session: Session) -> Iterator[tuple[int, bytes]]:
    """Yield the number of the newest retained message that may be missed, with each filter.

    QoS 0 counts as missed even with ``queue_qos0``: the message may have gone to a dead connection.
    """
    store, rules = session.client.router.retained, session.client.router.rules
    filter_bytes, looks_end = 0, store.looks + SEARCHED_MAX
    for subscription in session.subscriber.subscriptions.values():
        filter_bytes += len(subscription.filter)
        if filter_bytes > FILTER_BYTES_MAX:
            return
        newest, queue = 0, RetainedQueue(subscription, RetainedDue(0, store.newest))
        for value in store.match(queue, max(looks_end - store.looks, 1)):
            if value is None:
                return
            is_queued = value.qos and queue.qos and not rules.expire_after_ms(value.topic)
            if not is_queued and value.origin != session.client_id:
                newest = max(newest, value.offset)
        yield newest, subscription.filter
