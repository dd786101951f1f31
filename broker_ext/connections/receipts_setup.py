"""Tells a backend in its CONNACK which receipts to expect, so that it can detect a wrong setup."""

from typing import Final

from broker_ext.connections.hooks import ClientAcl
from broker_ext.sessions.client import BrokerParts
from broker_ext.sessions.session import Session
from broker_ext.wire import Connect, Property, ReasonString

ASKS_FOR_RECEIPTS: Final = b"tell", b"receipts"
"""The User Property with which a CONNECT asks for this information."""
_RECEIPT_TOPICS: Final = b"$events/delivered/", b"$events/dropped/"


def describe_receipts(
    connect: Connect,
    session: Session,
    parts: BrokerParts,
    acl: ClientAcl | None,
    reason_string: ReasonString,
) -> ReasonString:
    """Add the User Properties about receipts to those of a CONNACK, if the client asks for them.

    The broker's time lets the backend tell queued events from new events. The Subscription
    Identifier lets the backend notice that another program has used its session.

    acl: the client's ACL. None without an ACL, or if topic plugins decide, which can still refuse
        the SUBSCRIBE.
    """
    asked = connect.properties.all(Property.USER_PROPERTY) if connect.properties else ()
    if ASKS_FOR_RECEIPTS not in asked:
        return reason_string
    if acl is None or all(map(acl.may_receive, _RECEIPT_TOPICS)):
        pairs = [(b"receipts", b"allowed")]
        pairs += [(b"receipts-filter", name.encode()) for name in parts.settings.receipts]
    else:
        pairs = [(b"receipts", b"denied")]
    committer = parts.router.committer
    pairs.append((b"receipts-time", b"%d" % committer.timeline.date_of(committer.clock.now_ms())))
    subscription = session.subscriber.subscriptions.get(b"$events/delivered/#")
    if subscription is not None and subscription.identifier:
        pairs.append((b"receipts-subscription", b"%d" % subscription.identifier))
    return reason_string._replace(pairs=(*reason_string.pairs, *pairs))
