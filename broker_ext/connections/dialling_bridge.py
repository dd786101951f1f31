"""Tells a bridge that connects to this broker which retained messages it need not download again.

A bridge's session does not queue every retained message for certain: a QoS 0 message can get lost,
and a message under ``expire_after`` can expire. Such a message is called *unqueued* here. With
plain MQTT, the bridge cannot know whether it has missed an unqueued message. So it would download
all retained messages after each reconnect, which is costly on a gateway's uplink.

An amqtt-durable bridge therefore sends the User Property ``tell: retained`` in its CONNECT. The
CONNACK then has a User Property ``unqueued-retained`` for each subscription, such as ``17 cfg/#``.
The number is the sequence number of the newest unqueued message that matches the filter, or 0.
While the number stays the same, the bridge need not download that filter again.

The request has a second effect. A gateway with a new or restored store needs the retained messages
that it has published itself, which No Local would hide. So its subscriptions get those messages.
"""

from collections.abc import Iterator
from typing import Final

from broker_ext.routing.retained import RetainedQueue
from broker_ext.sessions.session import Session
from broker_ext.wire import Connect, Property, ReasonString
from storage.api import Entry, RetainedDue

PROBE: Final = Connect(4, b"", clean_start=False, keep_alive_s=97)
"""A CONNECT of ``bridges.probing``, which every broker refuses [MQTT-3.1.3-8].

The odd keep alive tells it from a device without a client id, whose refusal is a problem.
"""
ASKS_ABOUT_RETAINED: Final = b"tell", b"retained"
UNQUEUED_RETAINED: Final = b"unqueued-retained"
SEARCHED_MAX: Final = 20_000
"""How many retained topics one CONNECT may search. The search blocks the event loop."""
FILTER_BYTES_MAX: Final = 4096
"""The size of all filters in one CONNACK. A bridge downloads the filters that are left out."""


def is_probe(connect: Connect) -> bool:
    """Return whether a CONNECT is PROBE, with any version and feature."""
    return connect.keep_alive_s == PROBE.keep_alive_s and not (
        connect.client_id or connect.clean_start or connect.username or connect.will
    )


def answer_bridge(connect: Connect, session: Session, reason_string: ReasonString) -> ReasonString:
    """Grant what a bridge asks for, and return the reason string for its CONNACK."""
    asked = connect.properties.all(Property.USER_PROPERTY) if connect.properties else ()
    if ASKS_ABOUT_RETAINED not in asked:
        return reason_string
    session.subscriber.retained.includes_own = True
    answers = ((UNQUEUED_RETAINED, b"%d %s" % found) for found in _newest_unqueued(session))
    return reason_string._replace(pairs=(*reason_string.pairs, *answers))


def _newest_unqueued(session: Session) -> Iterator[tuple[int, bytes]]:
    """Yield the number of the newest unqueued retained message of each filter, and the filter.

    The answers end at FILTER_BYTES_MAX or SEARCHED_MAX, so the last filters may get no answer.
    """
    retained = session.client.router.retained
    filter_bytes, looks_end = 0, retained.looks + SEARCHED_MAX
    for subscription in session.subscriber.subscriptions.values():
        filter_bytes += len(subscription.filter)
        if filter_bytes > FILTER_BYTES_MAX:
            return
        newest, queue = 0, RetainedQueue(subscription, RetainedDue(0, retained.newest))
        for message in retained.match(queue, max(looks_end - retained.looks, 1)):
            if message is None:  # the search has reached SEARCHED_MAX
                return
            if _may_have_missed(session, message, queue.qos):
                newest = max(newest, message.offset)
        yield newest, subscription.filter


def _may_have_missed(session: Session, message: Entry, subscription_qos: int) -> bool:
    """Return whether a retained message may never reach the bridge through its session."""
    if message.origin == session.client_id:
        return False
    if not (message.qos and subscription_qos):
        return True  # even with ``queue_qos0``: the message may have gone to a dead connection
    return bool(session.client.router.rules.expire_after_ms(message.topic))
