"""Creates and finds the records in which bridges have parked messages (``bridges.parking``)."""

import os
from functools import partial
from typing import Final, Literal

from broker_ext.history.followers import UNUSED_S, records_of
from broker_ext.history.record import acquire
from broker_ext.routing.private_copies import plain_topic
from broker_ext.routing.router import Router
from storage.api import INCARNATION_BYTES, Consumer, Snapshot, Store
from storage.api.reports import BRIDGE, DROPPED_INCARNATION, PARKED_IN, PARKED_OUT
from storage.engine.owed import at_cursor

EXAMINED_MAX: Final = 50_000
"""Limits messages times filters: telling the filters apart examines each message for each."""
_DIRECTIONS: Final[dict[bytes, Literal["outbound", "inbound"]]] = {
    PARKED_OUT: "outbound",
    PARKED_IN: "inbound",
}


def parked_name(client_id: bytes) -> tuple[str, Literal["outbound", "inbound"]] | None:
    """Return the bridge and the direction of a parked record, or None for any other record."""
    for suffix, direction in _DIRECTIONS.items():
        if client_id.startswith(BRIDGE) and client_id.endswith(suffix):
            return client_id.removeprefix(BRIDGE).removesuffix(suffix).decode(), direction
    return None


def is_parked(client_id: bytes) -> bool:
    """Return whether a record has the parked messages of a bridge."""
    return parked_name(client_id) is not None


async def parked_filters(store: Store, parked: Snapshot, messages: int, now_ms: int) -> list[str]:
    """Return the removed filters that match parked messages: local if outbound, else remote.

    For a large backlog, the list can also have removed filters without messages.

    messages: the size of the record's backlog.
    Raises StoreError.
    """
    record, end = parked.consumer, parked.consumer.dropped
    positions = at_cursor(parked.subscriptions, record.cursor)
    names = [one.filter for one in positions if end is None or one.from_offset < end.last_offset(0)]
    size = messages if end is None else end.last_offset(0) - record.cursor
    if len(names) > 1 and size * len(names) <= EXAMINED_MAX:
        count = partial(store.backlog, record.client_id, now_ms)
        every = {one.filter for one in positions}
        # The total comes last, so that a message that is parked meanwhile hides no filter.
        without = {name: (await count(only=every - {name})).messages for name in names}
        total = (await count(only=every)).messages
        names = [name for name in names if without[name] != total]
    return [plain_topic(name).decode() for name in names]


async def create_record(
    router: Router, client_id: bytes, user: bytes = b"", login: bytes = b""
) -> Snapshot:
    """Create a bridge's record or a parked record, which expires after a week."""
    is_closed = client_id.endswith(PARKED_OUT)
    incarnation = DROPPED_INCARNATION if is_closed else os.urandom(INCARNATION_BYTES)
    acquired = await acquire(router, client_id, incarnation, user, expiry_s=UNUSED_S, login=login)
    assert acquired.snapshot is not None
    if is_parked(client_id):
        router.parked.add(acquired.snapshot.consumer.id)
    return acquired.snapshot


async def parked_records(store: Store) -> list[Consumer]:
    """Return the parked records of all bridges. Raises StoreError."""
    return [one async for one in records_of(store, BRIDGE) if is_parked(one.client_id)]
