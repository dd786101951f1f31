"""Formats the results of the demo for `--json`."""

from dataclasses import asdict, dataclass
from typing import Any

from broker_ext.cli.demo.clients import Gateway, Sensor
from broker_ext.cli.demo.facts import Facts, Run


@dataclass(slots=True)
class Timings:
    """The measurements of one run.

    backlog: The readings that were queued when the gateway came back.
    drain_ms: The time until the gateway had those readings, or None if it never had all.
    resent_max: The QoS 1 readings that were in flight at the kill.
    """

    backlog: int = 0
    drain_ms: int | None = None
    restart_ms: int = 0
    traffic_ms: int = 0
    duration_ms: int = 0
    resent_max: int = 0


def report(run: Run, sensors: list[Sensor], gateway: Gateway, timings: Timings) -> dict[str, Any]:
    """Return the JSON object."""
    in_flight = [sensor.in_flight() for sensor in sensors]
    sent_again = min(run.by_qos[1].repeated - gateway.redelivered, timings.resent_max)
    qos1 = _counts(run.by_qos[1], sum(one[1] for one in in_flight), sent_again, gateway.redelivered)
    qos2 = _counts(run.by_qos[2], sum(one[2] for one in in_flight), 0, 0)
    total = {name: qos1[name] + qos2[name] for name in qos1}
    returns = [present for sensor in sensors for present in sensor.present[1:]]
    return {
        "ok": not run.broken(),
        "reasons": run.broken(),
        "qos1": qos1,
        "qos2": qos2,
        "total": total,
        "altered": gateway.altered,
        "wrong_qos": gateway.wrong_qos,
        "session_present": all(gateway.present[1:]),
        "sensor_returns": len(returns),
        "sensor_sessions_missing": returns.count(False),
        "backlog": timings.backlog,
        "drain_ms": timings.drain_ms,
        "drain_per_second": timings.drain_ms and timings.backlog * 1000 // timings.drain_ms,
        "acknowledged_per_second": total["acknowledged"] * 1000 // timings.traffic_ms,
        "restart_ms": timings.restart_ms,
        "duration_ms": timings.duration_ms,
        "webhook": run.webhook and asdict(run.webhook),
    }


def _counts(facts: Facts, in_flight: int, sent_again: int, redelivered: int) -> dict[str, int]:
    """Return the JSON object for one QoS.

    sent_again: Duplicates that a sensor caused, which QoS 1 allows.
    redelivered: Duplicates that the broker caused, which QoS 1 allows.
    """
    return {
        "published": facts.published,
        "acknowledged": facts.published - in_flight,
        "unacknowledged": in_flight,
        "delivered": facts.delivered,
        "lost": facts.lost,
        "duplicated": facts.repeated - sent_again - redelivered,
        "out_of_order": facts.out_of_order,
        "sent_again": sent_again,
        "redelivered": redelivered,
    }
