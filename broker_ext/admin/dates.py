"""Converts the timestamps in an admin result from broker time to wall-clock time.

Broker time follows the monotonic clock, so the two differ after the system clock has been set
(``storage.system.timeline``).
"""

from typing import Any

from storage.system.timeline import EARLIEST_MS, Timeline


def with_dates(result: Any, timeline: Timeline) -> Any:
    """Return a JSON result with each timestamp converted to wall-clock time.

    A timestamp is a number of at least EARLIEST_MS under a key that ends with ``_ms``. A smaller
    number under such a key is a duration, or 0 for "not set".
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
