"""Gives an MQTT 3 client that keeps hanging up at one message a small window for a minute.

MQTT 3 has no Receive Maximum, and a whole window can overflow a small device before the device has
sent its first acknowledgement. Every connection would then fail at the same messages.

The alternatives are worse:

- A smaller default of ``max_inflight`` halves the rate on bad links.
- A small window that ends after a number of messages stalls a backend that acknowledges only whole
  batches. So the small window ends after a time.
- Slow start, which begins every connection with a small window, has failed in a trial too.
"""

import logging
from math import inf
from typing import TYPE_CHECKING, Final

from broker_ext.connections.state import ConnectionState
from broker_ext.metrics.problems import HANG_UPS_MIN
from broker_ext.sessions.peer import CloseKind, CloseReason
from broker_ext.sessions.session import Session

if TYPE_CHECKING:
    from broker_ext.connections.connection import Connection

log = logging.getLogger("amqtt_durable.connection")

SMALL_WINDOW: Final = 10
SMALL_WINDOW_S: Final = 60.0
EARLY_HANG_UPS: Final = 2
"""Replaces HANG_UPS_MIN if ``max_delivery_attempts`` would give the message up first.

A single hang-up is ordinary, and never narrows a window.
"""


def may_have_overflowed(session: Session, reason: CloseReason) -> bool:
    """Return whether a small window could have prevented the end of a connection.

    A device that wakes only to publish leaves its messages unacknowledged, but sends DISCONNECT.
    """
    return session.subscriber.window.sent > SMALL_WINDOW and reason.kind is not CloseKind.DISCONNECT


def narrow_after_hang_ups(connection: Connection, session: Session) -> None:
    """Begin the small window if the client needs it. Call this before the session sends."""
    hang_ups = connection.connection_set.events.problems.overflows_of(session.client_id)
    if not hang_ups or connection.is_bridge:
        return
    has_few_attempts = 0 < connection.registry.settings.max_delivery_attempts <= HANG_UPS_MIN
    needed = EARLY_HANG_UPS if has_few_attempts else HANG_UPS_MIN
    # If the small window fails too, the count begins again. Otherwise a backend that waits less
    # than a minute for a whole batch would never get its batch.
    if hang_ups % (needed + 1) == needed:
        log.info(
            "client %r keeps hanging up at one message: its window is %d for %d s",
            session.client_id.decode(),
            SMALL_WINDOW,
            SMALL_WINDOW_S,
        )
        window = session.subscriber.window
        window.size = min(window.size, SMALL_WINDOW)
        connection.widens_at_s = connection.timer.wheel.clock.monotonic() + SMALL_WINDOW_S


def widen_when_due(connection: Connection, now_s: float) -> float:
    """End the small window if its time is over. Returns when to check again."""
    if connection.state is not ConnectionState.CONNECTED or connection.session is None:
        return inf
    if now_s >= connection.widens_at_s:
        connection.widens_at_s = inf
        subscriber = connection.session.subscriber
        subscriber.window.size = connection.registry.settings.max_inflight
        subscriber.send_more()
    return connection.widens_at_s


def excuse_attempt(connection: Connection, session: Session, reason: CloseReason) -> CloseReason:
    """Return a close reason that counts no delivery attempt, if the small window is full.

    The client may have waited for a whole batch, and that wait must not make a dead letter.
    """
    is_full = connection.widens_at_s < inf and session.subscriber.window.sent >= SMALL_WINDOW
    return reason._replace(is_attempt=False) if is_full else reason
