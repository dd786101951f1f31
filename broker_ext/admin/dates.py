"""Turns the broker times in a result into dates of the wall clock (storage.system.timeline)."""

from __future__ import annotations

from typing import Any

from storage.system.timeline import EARLIEST_MS, Timeline


def with_dates(result: Any, timeline: Timeline) -> Any:
    """Return a result of the admin API, as JSON values, with a date for each time in it.

    A time is a number from EARLIEST_MS on, under a key that ends with ``_ms``. A smaller number
    there is a duration, or 0 for none.
    """
    return _dated(result, timeline, is_time=False) if timeline.is_shifted else result


def _dated(value: Any, timeline: Timeline, *, is_time: bool) -> Any:
    match value:
        case dict():
            return {
                key: _dated(one, timeline, is_time=is_time or str(key).endswith("_ms"))
                for key, one in value.items()
            }
        case list() | tuple():
            return [_dated(one, timeline, is_time=is_time) for one in value]
        case int() if is_time and value >= EARLIEST_MS:
            return timeline.date_of(value)
    return value
