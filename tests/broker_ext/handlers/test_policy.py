"""What follows a call, and how retries share a handler's time."""

from types import SimpleNamespace

import pytest

from broker_ext.handlers.declaration import Handler
from broker_ext.handlers.policy import Action, HandlerPolicy, Job
from broker_ext.handlers.share import RetryShare
from broker_ext.inline.delivery import InlineDelivery
from storage.api import Entry

PLAIN = {}
DECLARED = {"reject_on": (ValueError, KeyError), "wait_on": ConnectionError}
SUBCLASS = {"reject_on": BrokenPipeError, "wait_on": OSError}
READING = SimpleNamespace(topic="s/1", said=b"")


class BothError(OSError, ValueError):
    """Like ``ssl.SSLCertVerificationError``."""


def group(*errors):
    return ExceptionGroup("tasks", errors)


@pytest.mark.parametrize(
    ("options", "error", "call", "failures_before", "action", "delay_s"),
    [
        (PLAIN, None, {}, 0, Action.ACKNOWLEDGE, 0),
        (PLAIN, None, {}, 20, Action.ACKNOWLEDGE, 0),
        (PLAIN, ValueError(), {}, 0, Action.RETRY, 0),
        (PLAIN, ConnectionError(), {}, 0, Action.RETRY, 0),
        (PLAIN, ValueError(), {}, 9, Action.RETRY, 0.01),
        (PLAIN, ValueError(), {}, 20, Action.RETRY, 1),
        (PLAIN, ValueError(), {"is_retry": True}, 20, Action.RETRY, 0),
        (PLAIN, ValueError(), {"is_settled": True}, 20, Action.LEAVE, 1),
        (DECLARED, TypeError(), {}, 20, Action.RETRY, 1),
        (DECLARED, UnicodeError(), {}, 20, Action.REJECT, 0),
        (DECLARED, KeyError(), {"is_retry": True}, 0, Action.REJECT, 0),
        (DECLARED, KeyError(), {"waits": 6}, 0, Action.REJECT, 0),
        (DECLARED, KeyError(), {"is_settled": True}, 0, Action.LEAVE, 0),
        (DECLARED, ConnectionError(), {}, 0, Action.WAIT, 0.05),
        (DECLARED, ConnectionError(), {"waits": 3}, 0, Action.WAIT, 0.4),
        (DECLARED, ConnectionError(), {"waits": 5, "is_retry": True}, 0, Action.WAIT, 1),
        (DECLARED, ConnectionError(), {"is_settled": True}, 0, Action.LEAVE, 0.05),
        ({"reject_on": Exception, "wait_on": OSError}, OSError(), {}, 0, Action.WAIT, 0.05),
        (DECLARED, group(KeyError(), group(ConnectionError())), {}, 0, Action.WAIT, 0.05),
        (DECLARED, group(KeyError(), ValueError()), {}, 0, Action.REJECT, 0),
        (DECLARED, group(KeyError(), TypeError()), {}, 0, Action.RETRY, 0),
        (SUBCLASS, BrokenPipeError(), {}, 0, Action.REJECT, 0),
        (SUBCLASS, ConnectionError(), {}, 0, Action.WAIT, 0.05),
        (SUBCLASS, group(BrokenPipeError()), {}, 0, Action.REJECT, 0),
        (SUBCLASS, group(BrokenPipeError(), OSError()), {}, 0, Action.WAIT, 0.05),
        ({"reject_on": OSError, "wait_on": OSError}, OSError(), {}, 0, Action.WAIT, 0.05),
        ({"reject_on": ValueError, "wait_on": OSError}, BothError(), {}, 0, Action.WAIT, 0.05),
        (DECLARED, KeyError(), {"size": 2}, 0, Action.HALVE, 0),
        (DECLARED, TypeError(), {"size": 2}, 20, Action.HALVE, 0),
        (DECLARED, ConnectionError(), {"size": 2, "waits": 4}, 0, Action.WAIT, 0.8),
        (DECLARED, ConnectionError(), {"size": 2, "waits": 5}, 0, Action.PROBE, 0),
        (DECLARED, KeyError(), {"is_stopping": True}, 0, Action.KEEP, 0),
        (DECLARED, TypeError(), {"is_stopping": True}, 0, Action.KEEP, 0),
        (DECLARED, TypeError(), {"is_stopping": True, "is_settled": True}, 0, Action.LEAVE, 0),
    ],
)
def test_what_follows_a_call(options, error, call, failures_before, action, delay_s):
    policy = HandlerPolicy(Handler("app", ["s/#"], print, **options))
    for _ in range(failures_before):
        policy.end_call(Job([READING]), RuntimeError(), 0)
    job = Job([READING] * call.get("size", 1), call.get("is_retry", False))
    for _ in range(call.get("waits", 0)):
        policy.end_call(job, ConnectionError(), 0)
    job.delay_s, policy.is_stopping = 0, call.get("is_stopping", False)
    decided = policy.end_call(job, error, 0, is_settled=call.get("is_settled", False))
    assert (decided, job.delay_s) == (action, delay_s)


@pytest.mark.parametrize(("new_s", "retry_s"), [(1, 1), (1, 30), (60, 0.5), (2, 600)])
def test_retries_get_a_fifth_of_a_day_with_a_backlog(new_s, retry_s):
    share, now_s, spent_s = RetryShare(1), 0, 0
    while now_s < 86_400:
        if share.has_turn:
            share.begin_retry()
            share.end_retry(retry_s, has_backlog=True)
            now_s += retry_s
            spent_s += retry_s
        else:
            share.earn(new_s)
            now_s += new_s
    assert spent_s / now_s == pytest.approx(0.2, abs=0.01)


def stored_in_a_day(gap_s, length_max, timeout_s):
    """Run a policy against a service that takes one request in gap_s, even a request that fails.

    A list beyond length_max fails after timeout_s.
    """
    policy = HandlerPolicy(Handler("app", ["s/#"], print, batch=100, wait_on=OSError))
    job, lists, now_s, turn_s, stored = Job(), [], 0, 0, 0
    while now_s < 86_400:
        length = lists.pop() if lists else 100
        if length > policy.length.limit:
            lists += length - length // 2, length // 2
            continue
        policy.begin_call(job, now_s)
        works = now_s >= turn_s and length <= length_max
        if now_s >= turn_s:
            turn_s = now_s + gap_s
            now_s += 0 if works else timeout_s
        job.messages, job.delay_s = [READING] * length, 0
        match policy.end_call(job, None if works else OSError(), now_s):
            case Action.ACKNOWLEDGE:
                stored += length
            case Action.PROBE:
                lists += length - 1, 1
            case Action.REJOIN:
                lists[-1] += 1
            case Action.WAIT:
                lists.append(length)
        now_s += job.delay_s + 0.01
    return stored


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("gap_s", "length_max", "timeout_s", "per_request"),
    [(2, 100, 0, 70), (5, 100, 0, 70), (60, 100, 0, 70), (5, 10, 0, 0.3), (5, 10, 2, 1.5)],
)
def test_a_rate_limit_neither_collapses_nor_stalls_lists(gap_s, length_max, timeout_s, per_request):
    assert stored_in_a_day(gap_s, length_max, timeout_s) * gap_s / 86_400 >= per_request


def test_retries_occupy_a_fifth_of_the_workers():
    share = RetryShare(10)
    share.earn(100)
    share.begin_retry()
    assert share.has_turn
    share.begin_retry()
    assert not share.has_turn


def test_the_text_of_a_job_has_no_payload():
    entry = Entry(1, b"s/1", b"secret", 1)
    delivery = InlineDelivery(None, "a-1", entry, retain=False, dup=False, sequence=1, ordinal=1)
    assert "secret" not in repr(Job([delivery]))
