"""Gives an MQTT 3 client that keeps hanging up at one message a small window for a minute.

MQTT 3 has no Receive Maximum, and a whole window can overflow a small device before the device has
sent its first acknowledgement. Every connection would then fail at the same messages.

The alternatives are worse:

- A smaller default of ``max_inflight`` halves the rate on bad links.
- A small window that ends after a number of messages stalls a backend that acknowledges only whole
  batches. So the small window ends after a time.
- Slow start, which begins every connection with a small window, has failed in a trial too.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final

from broker_ext.connections.state import ConnectionState
from broker_ext.metrics.problems import HANG_UPS_MIN
from broker_ext.sessions.session import Session

if TYPE_CHECKING:
    from broker_ext.connections.connection import Connection

SMALL_WINDOW: Final = 10
SMALL_WINDOW_S: Final = 60.0


def narrow_after_hang_ups(connection: Connection, session: Session) -> None:
    """Begin the small window if the client needs it. Call this before the session sends."""
    hang_ups = connection.connection_set.events.problems.hang_ups_of(session.client_id)
    window = session.subscriber.window
    if not hang_ups or connection.is_bridge or window.size <= SMALL_WINDOW:
        return
    tries = HANG_UPS_MIN
    if attempts_max := connection.registry.settings.max_delivery_attempts:
        tries = max(min(tries, attempts_max - 1), 1)  # before the message is given up
    # Both windows get that many tries, alternately. Otherwise a backend that waits less than a
    # minute for a whole batch would never get its batch.
    if hang_ups // tries % 2:
        window.size = SMALL_WINDOW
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
