"""Operations on the broker as a whole: metrics, events, groups and retained messages."""

import asyncio
import contextlib
import heapq
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import fields
from typing import Final, cast

from broker_ext.admin import responses
from broker_ext.admin.arguments import PAGE_MAX, name_of
from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.event_text import event_row
from broker_ext.admin.forecast import history_full_ms
from broker_ext.broker import Broker
from broker_ext.metrics.counters import Sample
from broker_ext.metrics.events import LEVELS, Event, clientless_source, text_of
from broker_ext.routing.retained import RetainedQueue
from broker_ext.sessions.groups.group import Group
from broker_ext.wire import valid_filter
from storage.api import Entry, RetainedDue, Subscription
from storage.api.errors import RecordDamaged, StoreUnavailable

WAIT_S_MAX: Final = 20
"""The longest wait for a new event. It is shorter than a client's timeout."""


async def figures(broker: Broker) -> responses.Statistics:
    """Get the counters since the start, and the current state."""
    owners = broker.registry.owners.values()
    durable = sum(session.durable for session in owners)
    log = await broker.store.log()
    counted = {one.name: getattr(broker.metrics, one.name) for one in fields(broker.metrics)}
    found: responses.Statistics = {
        "counts": responses.Counts(
            **counted, logged=broker.committer.head - broker.opened.log.head
        ),
        "connections": len(broker.connection_set.connections),
        "sessions_connected": {"durable": durable, "transient": len(owners) - durable},
        "history": {
            "generation": log.generation,
            "head": log.head,
            "floor": log.floor,
            "bytes": log.bytes,
            "bytes_max": broker.bytes_max,
        },
        "retained": len(broker.retained),
        "delayed": {"messages": len(broker.delayed), "bytes": broker.delayed.bytes},
        "writing": broker.is_writing,
        "waiting_bytes": broker.committer.waiting_bytes,
    }
    if (silence := broker.silence) is not None:
        found["sources"] = {"active": silence.active_count, "silent": silence.silent_count}
    return found


async def history(broker: Broker) -> responses.History:
    """Get the size, limits and growth of the history."""
    log = await broker.store.log()
    return {
        "bytes": log.bytes,
        "bytes_max": broker.bytes_max,
        "messages": log.messages,
        "messages_max": broker.settings.max_messages or 0,
        "age_max_s": broker.settings.max_age_s or 0,
        "head": log.head,
        "floor": log.floor,
        "generation": log.generation,
        "bytes_per_s": round(broker.hour.growth),
        "full_ms": await history_full_ms(broker, log),
        "writing": broker.is_writing,
        "commit_hangs_s": round(broker.committer.duration.hanging_s),
        "witness_trouble": broker.store.witness_trouble,
    }


async def hour(broker: Broker) -> responses.LastHour:
    """Get the traffic of the last hour."""
    samples = broker.hour.changes()
    columns = {name: [getattr(one, name) for one in samples] for name in Sample._fields}
    return cast("responses.LastHour", columns)


async def events(
    broker: Broker,
    *,
    client_id: str = "",
    kind: str = "",
    after: int = 0,
    before: int = 0,
    limit: int = 100,
    wait_s: int = 0,
    per_client: int = 0,
) -> responses.EventPage:
    """List the events that follow the event number in after, or else the newest events.

    before: The earlier of a page, to list the events that precede that page.
    wait_s: How long to wait if there is no event, 20 seconds at most.
    per_client: How many of each client's newest events are listed; 0 means all.
    """
    if kind and kind not in LEVELS:
        raise OperationRefused(
            400, f"there is no event {kind[:100]!r}; there are {', '.join(LEVELS)}"
        )
    if before and (after or wait_s):
        raise OperationRefused(400, "'before' cannot be combined with 'after' or 'wait_s'")
    found = broker.events.after(after, client_id, kind)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(min(wait_s, WAIT_S_MAX)):
            while not found and wait_s > 0:
                await broker.events.next()
                found = broker.events.after(after, client_id, kind)
    return event_page(found, after, before, min(max(limit, 1), PAGE_MAX), per_client)


def event_page(
    found: list[Event], after: int, before: int, limit: int, per_client: int = 0
) -> responses.EventPage:
    """Make a page of the events that follow ``after``. The arguments are those of ``events``."""
    omitted: dict[int, int] = {}
    if per_client:
        found, omitted = _newest_of_each_client(found, per_client)
    if before:
        found = [event for event in found if event.number < before]
    rows = [event_row(event) for event in (found[:limit] if after else found[-limit:])]
    for row in rows:
        if row["number"] in omitted:
            row["omitted"] = omitted[row["number"]]
    return {
        "events": rows,
        "next": rows[-1]["number"] if rows else after,
        "earlier": rows[0]["number"] if len(found) > limit and not after else 0,
    }


def _newest_of_each_client(found: list[Event], most: int) -> tuple[list[Event], dict[int, int]]:
    """Keep only the newest ``most`` events of each client.

    Returns the kept events and each client's count of omitted events, keyed by the number of the
    client's oldest kept event. Events without a client id, such as failed TLS handshakes, are
    grouped by kind, and by their sink, bridge, node or process.
    """
    by_source: defaultdict[str, list[Event]] = defaultdict(list)
    for event in found:
        by_source[event.client_id or clientless_source(event)].append(event)
    kept = [event for own in by_source.values() for event in own[-most:]]
    omitted = {own[-most].number: len(own) - most for own in by_source.values() if len(own) > most}
    return sorted(kept, key=lambda event: event.number), omitted


async def groups(broker: Broker, *, after: str = "", limit: int = 100) -> responses.GroupPage:
    """List shared subscriptions."""
    limit = min(max(limit, 1), PAGE_MAX)
    begin = name_of(after)
    known = dict(broker.groups.groups)  # a group may end while the backlogs are counted
    page = heapq.nsmallest(limit + 1, (name for name in known if name > begin))
    rows: list[responses.GroupRow] = [
        {
            "name": text_of(name),
            "durable": known[name].durable,
            "members": len(known[name].members),
            "durable_members": known[name].wanted,
            "backlog": await _backlog(broker, known[name]),
            "lag": known[name].lag,
            "waiting": len(known[name].unassigned) + len(known[name].unassigned.withheld),
            "under_way": known[name].in_flight,
        }
        for name in page[:limit]
    ]
    return {"groups": rows, "next": page[limit - 1].decode() if len(page) > limit else ""}


async def _backlog(broker: Broker, group: Group) -> int:
    if group.durable:
        with contextlib.suppress(RecordDamaged):  # the command `check` reports the damage
            owed = await broker.store.backlog(group.record.client_id, broker.clock.now_ms())
            return owed.messages
    return len(group.unassigned) + len(group.unassigned.withheld) + group.in_flight


async def retained(
    broker: Broker, *, topic_filter: str | None = None, after: str = "", limit: int = 100
) -> responses.RetainedPage:
    """List the retained messages.

    topic_filter: Only matching topics are listed. As in MQTT, "#" does not match a topic that
        begins with "$".
    """
    limit = min(max(limit, 1), PAGE_MAX)
    rows: list[responses.RetainedRow] = []
    for message in _retained_after(broker, topic_filter, name_of(after)):
        if message is None:
            await asyncio.sleep(0)  # let other tasks run during a long search
            continue
        if len(rows) == limit:
            return {"retained": rows, "next": rows[-1]["topic"]}
        rows.append(retained_row(message))
    return {"retained": rows, "next": ""}


def _retained_after(
    broker: Broker, topic_filter: str | None, after: bytes
) -> Iterator[Entry | None]:
    """Iterate over retained messages as ``RetainedStore.match`` does. Raises OperationRefused."""
    store = broker.retained
    if topic_filter is None:
        return (one for one in store.after(after) if store.get(one.topic))  # not expired
    if not valid_filter(name := name_of(topic_filter)):
        raise OperationRefused(400, f"{topic_filter!r} is not a valid topic filter")
    return store.match(RetainedQueue(Subscription(name, 0, 0), RetainedDue(0, store.newest, after)))


def retained_row(message: Entry) -> responses.RetainedRow:
    """Convert a retained message to a row of the admin API."""
    return {
        "topic": text_of(message.topic),
        "qos": message.qos,
        "payload_bytes": len(message.payload),
        "origin": text_of(message.origin),
        "expires_ms": message.expires_ms,
    }


async def retained_delete(broker: Broker, *, topic: str) -> responses.Deleted:
    """Delete the retained message of a topic."""
    if not broker.is_writing:
        raise StoreUnavailable("the store cannot write")
    return {"deleted": await broker.router.retain_and_wait(name_of(topic), b"", 0)}
