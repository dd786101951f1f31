"""Single decisions of a sink. ``test_scenarios.py`` tests their effect over days."""

import pytest

from broker_ext.sinks.dispatcher import PAUSE_MS
from broker_ext.sinks.policy import (
    ERRORS_BEFORE_PAUSE,
    Disposal,
    SendAttempt,
    SendPolicy,
    SendResult,
)
from broker_ext.sinks.retry_share import LATE_ATTEMPTS, LateRetryShare, place_of
from broker_ext.sinks.search import SearchStep
from storage.api import Entry
from storage.api.outbox import Failure, Message, State

DONE = SendResult()
DOWN = SendResult(Failure.UNAVAILABLE)
BUSY = SendResult(Failure.THROTTLED)
ERROR = SendResult(Failure.INDETERMINATE)
BUG = SendResult(Failure.UNEXPECTED)

NEW = Message(1, b"app", State.CLAIMED, Entry(0, b"t", b"", 1), created_ms=1, due_ms=1)
LATE = NEW._replace(id=2, attempts=LATE_ATTEMPTS, failure=Failure.INDETERMINATE)


@pytest.fixture
def policy():
    return SendPolicy(16, PAUSE_MS, is_ordered=False, counts_probes=False)


def note(policy, sent, now_ms=0, step=SearchStep.NONE, message=NEW):
    return policy.note_result(SendAttempt(message, step, now_ms), sent, now_ms, is_clogged=False)


def test_each_pause_is_twice_as_long_up_to_a_minute(policy):
    now_ms, lasted_s = 0, []
    for _ in range(8):
        note(policy, DOWN, now_ms)
        lasted_s.append((policy.paused_until_ms - now_ms) / 1000)
        now_ms = policy.paused_until_ms
        assert (policy.sends_max(16, now_ms - 1), policy.sends_max(16, now_ms)) == (0, 1)
    assert lasted_s == [1, 2, 4, 8, 16, 32, 60, 60]
    note(policy, DONE, now_ms)
    assert policy.sends_max(16, now_ms) == 16


def test_only_errors_in_a_row_begin_a_pause(policy):
    errors = [ERROR] * (ERRORS_BEFORE_PAUSE - 1)
    for sent in (*errors, SendResult(Failure.REJECTED), *errors):
        note(policy, sent)
        assert not policy.is_failing
    note(policy, ERROR)
    assert policy.is_failing


def test_late_retries_pause_a_webhook_that_restarts_during_an_outage(policy):
    for _ in range(ERRORS_BEFORE_PAUSE):
        note(policy, ERROR, message=LATE)
    assert note(policy, ERROR, 1000, message=LATE) is Disposal.POSTPONE


@pytest.mark.parametrize("failure", [Failure.THROTTLED, Failure.INDETERMINATE])
def test_a_retry_time_from_the_destination_sets_the_pause(policy, failure):
    note(policy, SendResult(failure, retry_at_ms=90_000))
    assert policy.paused_until_ms == 90_000


def test_sends_in_flight_extend_a_pause_only_with_a_retry_time(policy):
    note(policy, BUSY)
    note(policy, BUSY, 500)
    assert policy.paused_until_ms == 1_000
    note(policy, SendResult(Failure.THROTTLED, retry_at_ms=5_000), 500)
    note(policy, DONE, 600)
    assert (policy.paused_until_ms, policy.sends_max(16, 5_000)) == (5_000, 1)


@pytest.mark.parametrize("sent", [SendResult(Failure.EXPIRED), BUG])
def test_expired_messages_and_internal_errors_cause_no_pause(policy, sent):
    for _ in range(2 * ERRORS_BEFORE_PAUSE):
        note(policy, sent)
    assert policy.sends_max(16, 0) == 16


@pytest.mark.parametrize(
    ("sent", "sending", "probing", "searching"),
    [
        (DONE, Disposal.SETTLE, Disposal.SETTLE, Disposal.SETTLE),
        (BUG, Disposal.SETTLE, Disposal.SETTLE, Disposal.SETTLE),
        (DOWN, Disposal.RELEASE, Disposal.RELEASE, Disposal.RELEASE),
        (BUSY, Disposal.SETTLE, Disposal.POSTPONE, Disposal.POSTPONE),
        (ERROR, Disposal.SETTLE, Disposal.POSTPONE, Disposal.RELEASE),
    ],
)
def test_what_happens_to_the_message(policy, sent, sending, probing, searching):
    assert note(policy, sent) is sending
    note(policy, DOWN)
    assert note(policy, sent, policy.paused_until_ms) is probing
    note(policy, DOWN)
    assert note(policy, sent, step=SearchStep.UNTRIED) is searching


def test_late_retries_without_time_leave_one_worker_free():
    share = LateRetryShare(4)
    share.note_failure(LATE, 0, 60_000)
    assert [share.admit(LATE, busy, 60_000) for busy in range(4)] == [True, True, True, False]
    assert share.admit(NEW, 3, 60_000)


def test_claims_do_not_skip_a_new_message_that_was_released_before_a_late_retry():
    share = LateRetryShare(1)
    share.note_failure(LATE, 0, 60_000)
    assert not share.admit(LATE, 0, 60_000)
    share.note_released(NEW)
    _, after = share.begin_claim(1, 0, 60_000)
    assert after < place_of(NEW)
