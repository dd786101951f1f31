"""The circuit breaker, which pauses a sink while its destination fails.

`note` records the result of a send, and returns whether a pause begins. `limit` returns how many
messages may be in flight.
"""

from __future__ import annotations

import pytest

from broker_ext.sinks.dispatcher import ERRORS_BEFORE_PAUSE, CircuitBreaker, SendResult
from storage.api.outbox import Failure

DONE = SendResult()
DOWN = SendResult(Failure.UNAVAILABLE)
BUSY = SendResult(Failure.THROTTLED)
ERROR = SendResult(Failure.INDETERMINATE)


def test_each_pause_is_twice_as_long_up_to_a_minute() -> None:
    pauses, now_ms, lasted_s = CircuitBreaker(), 0, []
    for _ in range(8):
        assert pauses.note(DOWN, now_ms)
        lasted_s.append((pauses.until_ms - now_ms) / 1000)
        assert pauses.limit(16, pauses.until_ms - 1) == 0
        now_ms = pauses.until_ms
        assert pauses.limit(16, now_ms) == 1, "one goes first"
    assert lasted_s == [1, 2, 4, 8, 16, 32, 60, 60]
    assert not pauses.note(DONE, now_ms)
    assert pauses.limit(16, now_ms) == 16


def test_only_errors_in_a_row_begin_a_pause() -> None:
    pauses = CircuitBreaker()
    errors = [pauses.note(ERROR, 0) for _ in range(ERRORS_BEFORE_PAUSE - 1)]
    assert not any(errors)
    pauses.note(SendResult(Failure.REJECTED), 0)  # a rejection shows that the destination is up
    assert [pauses.note(ERROR, 0) for _ in range(ERRORS_BEFORE_PAUSE)] == [False] * (
        ERRORS_BEFORE_PAUSE - 1
    ) + [True]


@pytest.mark.parametrize("failure", [Failure.THROTTLED, Failure.INDETERMINATE])
def test_a_retry_time_from_the_destination_sets_the_pause(failure: Failure) -> None:
    pauses = CircuitBreaker()
    assert pauses.note(SendResult(failure, retry_at_ms=90_000), 0)
    assert pauses.until_ms == 90_000


def test_late_failures_extend_a_pause_only_with_a_retry_time() -> None:
    pauses = CircuitBreaker()
    pauses.note(BUSY, 0)
    assert not any(pauses.note(BUSY, 500) for _ in range(20))
    assert pauses.until_ms == 1_000
    pauses.note(SendResult(Failure.THROTTLED, retry_at_ms=5_000), 500)
    pauses.note(DONE, 600)
    assert (pauses.until_ms, pauses.limit(16, 5_000)) == (5_000, 1)


def test_expired_messages_and_internal_errors_cause_no_pause() -> None:
    pauses = CircuitBreaker()
    for failure in (Failure.EXPIRED, Failure.UNEXPECTED):
        assert not any(pauses.note(SendResult(failure), 0) for _ in range(2 * ERRORS_BEFORE_PAUSE))
    assert pauses.limit(16, 0) == 16
