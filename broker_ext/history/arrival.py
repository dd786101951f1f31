"""When messages arrived at the broker.

Each block of the history stores one time for all its messages. An ordinary MQTT delivery has no use
for that time, so ``Entry`` does not carry it. Only consumers that report the time get a
``DatedEntry``.
"""

from datetime import datetime

from storage.api import Entry
from storage.system.timeline import Timeline, utc


class DatedEntry(Entry):
    """An entry that also knows its time of arrival, in broker time."""

    arrived_ms = 0


def dated(entry: Entry, time_ms: int) -> DatedEntry:
    """Return a copy of an entry, with its time of arrival."""
    copy = tuple.__new__(DatedEntry, entry)
    copy.arrived_ms = time_ms
    return copy


class StoreDatedEntry(DatedEntry):
    """An entry with the time of its block, which a redelivery has again."""


def store_dated(entry: Entry, stored_ms: int) -> StoreDatedEntry:
    """Return a copy of an entry, with the time that was read from the store."""
    copy = tuple.__new__(StoreDatedEntry, entry)
    copy.arrived_ms = stored_ms
    return copy


def arrived_ms(entry: Entry) -> int:
    """Return the time of arrival of an entry, or 0 if the entry is not dated."""
    return entry.arrived_ms if isinstance(entry, DatedEntry) else 0


def arrival_date(entry: Entry, timeline: Timeline) -> datetime:
    """Return the time of arrival of a dated entry by the wall clock, in UTC."""
    return utc(timeline.date_of(arrived_ms(entry)))
