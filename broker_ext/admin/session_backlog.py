"""What waits for a stored session: messages that match and that it has not come to, counted as it
would read them.

The count is remembered while the session stands still, so that a list that is brought up to date
all the time reads what came since, and nothing twice. What may expire, or be superseded, is counted
again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass, replace
from typing import Final
from weakref import WeakKeyDictionary

from broker_ext.broker import Broker
from broker_ext.history.reader import Reader
from storage.api import Snapshot
from storage.engine.filter_state import start_of
from storage.topics.filters import is_shared

WAITS_MAX: Final = 10_000
"""So many messages are counted for a session; where there are more, it is said to be these."""
REMEMBERED_MAX: Final = 2_000
"""Sessions whose count is remembered."""


@dataclass(slots=True)
class BacklogCount:
    """through: it was counted up to here. oldest: offset of the first message, 0 = there is none.
    topics: messages of each topic, None = nobody asks. lasts: none of it may expire or be
    superseded.
    """

    through: int
    messages: int = 0
    payload_bytes: int = 0
    oldest: int = 0
    topics: Counter[bytes] | None = None
    lasts: bool = True


_remembered: WeakKeyDictionary[Broker, dict[Hashable, BacklogCount]] = WeakKeyDictionary()


async def waiting_for(
    broker: Broker, snapshot: Snapshot, *, is_large: bool, by_topic: bool = False
) -> BacklogCount:
    """Count. is_large: it was beyond WAITS_MAX lately, so ask the store's index before reading."""
    consumer = snapshot.consumer
    # the backlog of a subscription that the ACL denies is kept, so it counts
    own = tuple(
        s._replace(from_offset=start_of(s, consumer.cursor), denied_ms=0)
        for s in snapshot.subscriptions
        if not is_shared(s.filter)
    )
    start = min((s.from_offset for s in own if s.qos), default=consumer.cursor)
    is_offline = consumer.client_id not in broker.registry.owners
    key = consumer.id, consumer.cursor, is_offline, own
    counts = _remembered.setdefault(broker, {})
    if by_topic or key not in counts:
        waiting = BacklogCount(start, topics=Counter() if by_topic else None)
    else:
        waiting = replace(counts.pop(key))  # a copy: others may count at the same time
    backlog = await broker.store.backlog(consumer.client_id) if is_large else None
    is_full = backlog is not None and backlog.messages >= WAITS_MAX
    most = 1 if is_full and not by_topic else WAITS_MAX
    if any(subscription.qos for subscription in own):
        reader = Reader(broker.committer, own, client_id=consumer.client_id, router=broker.router)
        # with QoS 0 a client that is there gets everything at once
        keeps_qos0 = is_offline and broker.settings.queue_qos0
        qos0_after = consumer.qos0_after if keeps_qos0 else broker.committer.head
        await _count(broker, waiting, reader, qos0_after, most)
    if waiting.lasts and not by_topic:
        counts[key] = waiting
        if len(counts) > REMEMBERED_MAX:
            del counts[next(iter(counts))]
    if is_full or waiting.messages >= WAITS_MAX:
        backlog = backlog or await broker.store.backlog(consumer.client_id)
        return replace(waiting, messages=WAITS_MAX, payload_bytes=backlog.bytes)
    return waiting


async def _count(
    broker: Broker, waiting: BacklogCount, reader: Reader, qos0_after: int, most: int
) -> None:
    """Go on counting, to the end of the history or up to ``most``."""
    newest, now_ms, head = broker.router.rules.newest, broker.clock.now_ms(), broker.committer.head
    while waiting.through < head and waiting.messages < most:
        matched = await reader.next(waiting.through)
        waiting.through = matched.through
        for entry in matched.entries:
            if reader.granted(entry) < 0 or (not entry.qos and entry.offset <= qos0_after):
                continue
            waiting.lasts &= newest is None and not entry.expires_ms
            if 0 < entry.expires_ms <= now_ms or (newest is not None and newest.supersedes(entry)):
                continue
            waiting.messages += 1
            waiting.payload_bytes += len(entry.payload)
            waiting.oldest = waiting.oldest or entry.offset
            if waiting.topics is not None:
                waiting.topics[entry.topic] += 1
