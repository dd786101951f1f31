"""The options of a subscription other than its filter and QoS (MQTT 5, section 3.8.3.1).

All subscriptions without options share the object ``PLAIN``.
"""

from collections.abc import Iterable
from functools import reduce
from typing import Final, NamedTuple

from broker_ext.wire import variable_length
from storage.api import NO_LOCAL, Subscription

RETAIN_AS_PUBLISHED: Final = 0x08
RETAIN_HANDLING: Final = 0x30
_IDENTIFIER: Final = b"\x0b"


class Options(NamedTuple):
    """How matching messages are delivered.

    retain: the RETAIN flag stays as published.
    identifiers: the encoded Subscription Identifiers, each with its property id, as in a PUBLISH.
    no_local: messages of the subscriber itself are not delivered.
    """

    retain: bool = False
    identifiers: bytes = b""
    no_local: bool = False


PLAIN: Final = Options()


def options_of(subscription: Subscription) -> Options:
    """Return the options of one subscription."""
    options, identifier = subscription.options, subscription.identifier
    if not options & (NO_LOCAL | RETAIN_AS_PUBLISHED) and not identifier:
        return PLAIN
    return Options(
        bool(options & RETAIN_AS_PUBLISHED),
        _IDENTIFIER + variable_length(identifier) if identifier else b"",
        bool(options & NO_LOCAL),
    )


def joined(all_options: Iterable[Options]) -> Options:
    """Join the options of overlapping subscriptions, for their one delivery.

    The delivery has all identifiers [MQTT5-3.3.4-4], and RETAIN as published if one subscription
    asks for that.
    """
    return reduce(_join, all_options, PLAIN)


def _join(one: Options, other: Options) -> Options:
    if other is PLAIN:
        return one
    if one is PLAIN:
        return other
    return Options(
        one.retain or other.retain,
        one.identifiers + other.identifiers,
        one.no_local and other.no_local,
    )


def gives_retained(options: int, *, existed: bool) -> bool:
    """Whether a SUBSCRIBE is answered with retained messages [MQTT5-3.3.1-9..11].

    options: the Subscription Options, with Retain Handling.
    existed: the session had this subscription before.
    """
    handling = (options & RETAIN_HANDLING) >> 4
    return handling == 0 or (handling == 1 and not existed)
