"""Finds the records in which bridges have parked messages (``bridges.parking``)."""

from __future__ import annotations

from typing import Final, Literal

from broker_ext.history.followers import records_of
from broker_ext.routing.private_copies import plain_topic
from storage.api import Consumer, Snapshot, Store
from storage.api.reports import BRIDGE, PARKED_IN, PARKED_OUT
from storage.engine.owed import at_cursor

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


def parked_filters(parked: Snapshot) -> list[str]:
    """Return the removed filters that may have parked messages: local if outbound, else remote."""
    end = parked.consumer.dropped
    return [
        plain_topic(one.filter).decode()
        for one in at_cursor(parked.subscriptions, parked.consumer.cursor)
        if end is None or one.from_offset < end.last_offset(0)
    ]


async def parked_records(store: Store) -> list[Consumer]:
    """Return the parked records of all bridges. Raises StoreError."""
    return [one async for one in records_of(store, BRIDGE) if is_parked(one.client_id)]
