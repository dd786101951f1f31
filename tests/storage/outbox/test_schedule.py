"""The retry delays of the outbox, and its table of state transitions."""

import pytest

from storage.api.outbox import (
    LIVE,
    MOVES,
    RETRY_DELAYS_MS,
    SETTLED_BY,
    Failure,
    Message,
    MessageEvent,
    State,
)
from storage.commit import queues
from storage.commit.queues import next_attempt_ms
from tests.storage.harness import NOW_MS

ONE = Message(7, b"hook", State.CLAIMED, None, claim=3)


def test_the_delays_grow_and_the_last_one_repeats(monkeypatch: pytest.MonkeyPatch) -> None:
    assert RETRY_DELAYS_MS == (5_000, 30_000, 120_000, 600_000, 1_800_000)
    monkeypatch.setattr(queues, "JITTER", 0)
    found = [next_attempt_ms(ONE._replace(attempts=n), NOW_MS, RETRY_DELAYS_MS) for n in range(7)]
    assert [at_ms - NOW_MS for at_ms in found] == [*RETRY_DELAYS_MS, 1_800_000, 1_800_000]


def test_retry_times_have_jitter() -> None:
    found = {next_attempt_ms(ONE, NOW_MS, (5_000,)) - NOW_MS for _ in range(100)}
    assert len(found) > 10
    assert 4_500 <= min(found) < max(found) <= 5_500


@pytest.mark.parametrize(
    ("failure", "event"),
    [
        (Failure.NONE, MessageEvent.DONE),
        (Failure.REJECTED, MessageEvent.DEAD),
        (Failure.THROTTLED, MessageEvent.RETRY),
        (Failure.UNAVAILABLE, MessageEvent.RETRY),
        (Failure.INDETERMINATE, MessageEvent.RETRY),
        (Failure.EXPIRED, MessageEvent.EXPIRE),
        (Failure.UNREADABLE, MessageEvent.DEAD),
        (Failure.UNEXPECTED, MessageEvent.RETRY),
    ],
)
def test_each_failure_maps_to_its_event(failure: Failure, event: MessageEvent) -> None:
    assert SETTLED_BY[failure] is event


def test_the_transition_table_covers_every_state_and_event() -> None:
    assert set(MOVES) == set(State)
    assert {event for moves in MOVES.values() for event in moves} == set(MessageEvent)
    assert {to for moves in MOVES.values() for to in moves.values()} == set(State)
    left = {state for state, moves in MOVES.items() if set(moves.values()) & LIVE}
    assert left == LIVE, "what has ended never comes back under its id"
