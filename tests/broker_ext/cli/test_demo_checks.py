"""The demo's verdict detects lost, duplicate and reordered messages in made-up streams.

The ``demo`` command kills a broker under traffic, and compares what was sent with what arrived.
"""

from http import HTTPStatus

import pytest

from broker_ext.cli.demo.facts import Facts, Reading, Run, judge, shown
from broker_ext.cli.demo.receiver import UNKNOWN, WebhookRequest, judge_alerts


def run(published: dict[str, int], got: list[Reading], unacknowledged: int = 0) -> Run:
    return Run(judge(published, got), unacknowledged, 0, 0)


def series(topic: str, *numbers: int) -> list[Reading]:
    return [Reading(topic, number) for number in numbers]


def test_a_complete_stream_passes() -> None:
    got = [*series("1/qos2", 1, 2), *series("1/qos1", 1, 2, 3), *series("2/qos1", 1)]
    found = run({"1/qos1": 3, "1/qos2": 2, "2/qos1": 1}, got)
    assert found.by_qos == {1: Facts(4, 4), 2: Facts(2, 2)}
    assert found.broken() == []


@pytest.mark.parametrize("qos", [1, 2])
def test_a_reading_that_never_came_is_lost(qos: int) -> None:
    topic = f"1/qos{qos}"
    found = run({topic: 5, "2/qos1": 0}, series(topic, 1, 2, 4, 5))
    assert found.by_qos[qos] == Facts(5, 4, lost=1)
    assert found.broken() == ["1 lost"]


def test_a_reading_that_was_never_acknowledged_breaks_a_promise() -> None:
    assert run({}, [], unacknowledged=1).broken() == ["1 never acknowledged"]


@pytest.mark.parametrize("qos", [1, 2])
def test_duplicates_break_a_promise_only_at_qos_2(qos: int) -> None:
    topic = f"1/qos{qos}"
    found = run({topic: 2}, series(topic, 1, 2, 1, 1))
    assert found.by_qos[qos] == Facts(2, 2, repeated=2)
    assert found.broken() == (["2 of QoS 2 repeated"] if qos == 2 else [])


def test_each_reading_behind_a_later_one_is_out_of_order() -> None:
    found = run({"1/qos1": 5}, series("1/qos1", 1, 4, 2, 3, 5))
    assert found.by_qos[1] == Facts(5, 5, out_of_order=2)
    assert found.broken() == ["2 out of order"]


def test_the_verdict_is_below_the_table() -> None:
    found = Run(judge({}, []), 0, found=1, returns=3)
    assert found.broken() == ["2 sessions gone"]
    lines = [str(one) for one in shown(found, "title").renderables]
    assert lines[1:] == [
        "1 of 3 clients that came back found their session.",
        "BROKEN: 2 sessions gone",
    ]


def test_a_webhook_that_breaks_its_promises_breaks_the_run():
    requests = [
        WebhookRequest(b"twice", HTTPStatus.TOO_MANY_REQUESTS, 10.0, True),
        WebhookRequest(b"twice", HTTPStatus.OK, 10.5, True),
        WebhookRequest(b"twice", HTTPStatus.OK, 11.0, False),
        WebhookRequest(UNKNOWN, HTTPStatus.BAD_REQUEST, 12.0, True),
    ]
    alerts = [b"twice", b"never", UNKNOWN]
    facts = judge_alerts(alerts, requests, acknowledged=2, waited=3, dead_letters=0, returned_s=9)
    assert facts.back_ms is None
    assert run({}, [])._replace(webhook=facts).broken() == [
        "2 alerts lost",
        "1 alerts never acknowledged",
        "1 alerts delivered again",
        "1 requests before Retry-After was over",
        "1 requests without a valid signature",
        "0 dead letters instead of 1",
    ]
