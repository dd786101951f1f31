"""What the admin operations report about handlers and named inline subscriptions.

Their backlog has two parts: the messages in the session, and the retries in an outbox queue. A
report on either the session or the queue adds the other part.
"""

from __future__ import annotations

from typing import Final

from broker_ext.inline.retries import queue_of
from broker_ext.wire.home import INLINE
from storage.api import Store

STORED_MAX: Final = 1000
"""How many subscriptions ``stored_subscriptions`` returns."""


async def retrying(store: Store, client_id: bytes) -> int:
    """Count the messages that have left a session, and await a retry or are being retried."""
    if not client_id.startswith(INLINE):
        return 0
    queues, own = await store.outbox.backlog(), queue_of(client_id)
    return sum(one.waiting + one.claimed for one in queues if one.queue == own)


async def stored_subscriptions(store: Store) -> list[bytes]:
    """Return the client ids of the stored handlers and subscriptions, except for deleted ones."""
    return [
        record.client_id
        for record in await store.consumers(INLINE, STORED_MAX)
        if record.client_id.startswith(INLINE) and not record.notice.is_reset
    ]
