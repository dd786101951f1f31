"""Finds the topics in a persistent session's backlog, and counts a clean session's backlog.

The history is read from the session's cursor, in the same way as for delivery. ``Store.backlog``
counts the total size of a backlog.
"""

from collections import defaultdict
from typing import Final

from broker_ext.broker import Broker
from broker_ext.history.reader import Reader
from broker_ext.sessions.session import Session
from storage.api import RECEIVED, Snapshot
from storage.engine.owed import at_cursor

READ_MAX: Final = 10_000
"""Reading stops after about this many queued messages."""


def clean_backlog(session: Session) -> int:
    """Count the queued and in-flight messages that a clean session loses when it ends.

    The deliveries of a shared subscription return to their group, and are not counted.
    """
    window = session.subscriber.window
    own = (one for one in window.inflights.values() if one.owner is None)
    qos0 = (one for one in window.ready if not one.qos and one.entry is not None)
    return sum(not one.state & RECEIVED for one in own) + sum(1 for _ in qos0)


async def queued_topics(broker: Broker, snapshot: Snapshot) -> dict[bytes, list[int]]:
    """Return the offsets of a session's queued messages by topic, without in-flight messages."""
    consumer = snapshot.consumer
    own = at_cursor(snapshot.subscriptions, consumer.cursor)
    reader = Reader(broker.committer, own, client_id=consumer.client_id, router=broker.router)
    newest, now_ms, head = broker.router.rules.newest, broker.clock.now_ms(), broker.committer.head
    qos0_after = consumer.qos0_after if consumer.detached_ms else head
    through = min((one.from_offset for one in own), default=head)
    topics: defaultdict[bytes, list[int]] = defaultdict(list)
    found = 0
    while through < head and found < READ_MAX:
        entries, through, _ = await reader.next(through)
        for entry in entries:
            if (
                reader.granted(entry) >= 0
                and (entry.qos or entry.offset > qos0_after)
                and not 0 < entry.expires_ms <= now_ms
                and not (newest is not None and newest.supersedes(entry))
            ):
                topics[entry.topic].append(entry.offset)
                found += 1
    return topics
