"""Routes and JSON keys of the first release, kept for the programs that use them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, fields
from typing import TypedDict

from broker_ext.broker import Broker
from broker_ext.metrics.counters import Metrics
from storage.api import Consumer


def unprefixed_route(operations: Iterable[str]) -> str:
    """Return the aiohttp route for ``POST /NAME``, an alias of ``POST /api/NAME``."""
    return "/{name:" + "|".join(operations) + "}"


@dataclass(slots=True)
class Counts(Metrics):
    """The counters since the start.

    logged: The number of messages appended to the history.
    """

    logged: int = 0


def counts(broker: Broker) -> Counts:
    """Return a copy of the broker's counters, with ``logged`` added."""
    counted = {one.name: getattr(broker.metrics, one.name) for one in fields(Metrics)}
    return Counts(**counted, logged=broker.committer.head - broker.opened.log.head)


class RecordKeys(TypedDict, total=False):
    """The raw fields of a persistent session.

    lag: How many offsets the session is behind the head, whether they match or not.
    expiry_s: The session expiry interval; null means never.
    """

    lag: int
    created_ms: int
    detached_ms: int
    expiry_s: int | None


def add_record_keys(row: RecordKeys, record: Consumer, lag: int) -> None:
    """Add the raw fields of a persistent session to its row."""
    row["lag"] = max(lag, 0)
    row["created_ms"] = record.created_ms
    row["detached_ms"] = record.detached_ms
    row["expiry_s"] = record.expiry_s
