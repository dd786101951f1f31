"""What follows a call, and how retries share a handler's time."""

import pytest

from broker_ext.handlers.declaration import Handler
from broker_ext.handlers.policy import Action, HandlerPolicy, Job
from broker_ext.handlers.share import RetryShare
from broker_ext.inline.crashes import ProcessEnded

PLAIN = {}
DECLARED = {"reject_on": (ValueError, KeyError), "wait_on": ConnectionError}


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
        (DECLARED, ConnectionError(), {"is_retry": True, "has_lapsed": True}, 0, Action.RELEASE, 1),
        ({"reject_on": Exception, "wait_on": OSError}, OSError(), {}, 0, Action.WAIT, 0.05),
        (DECLARED, group(KeyError(), group(ConnectionError())), {}, 0, Action.WAIT, 0.05),
        (DECLARED, group(KeyError(), ValueError()), {}, 0, Action.REJECT, 0),
        (DECLARED, group(KeyError(), TypeError()), {}, 0, Action.RETRY, 0),
        ({"wait_on": Exception}, ProcessEnded(), {}, 0, Action.REJECT, 0),
    ],
)
def test_what_follows_a_call(options, error, call, failures_before, action, delay_s):
    policy = HandlerPolicy(Handler("app", ["s/#"], print, **options))
    for _ in range(failures_before):
        policy.end_call(Job("s/1"), RuntimeError(), 0)
    job = Job("s/1", call.get("is_retry", False), call.get("has_lapsed", False))
    for _ in range(call.get("waits", 0)):
        policy.end_call(job, ConnectionError(), 0)
    decision = policy.end_call(job, error, 0, is_settled=call.get("is_settled", False))
    assert decision == (action, delay_s)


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


def test_retries_occupy_a_fifth_of_the_workers():
    share = RetryShare(10)
    share.earn(100)
    share.begin_retry()
    assert share.has_turn
    share.begin_retry()
    assert not share.has_turn
