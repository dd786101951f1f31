"""The handler that silence.md prints ends with a device's true state, also after a retry."""

import runpy

import pytest
from paho.mqtt.publish import single

from broker_ext.testing import BackgroundBroker
from tests.broker_ext.access.deployment import printed, write

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("restarts", [False, True])
def test_a_retried_alarm_does_not_follow_the_all_clear(tmp_path, monkeypatch, restarts):
    monkeypatch.chdir(tmp_path)
    write("alarms.py", printed("silence", "alarms.py"))
    told, failures = [], [OSError("the pager is down")]

    def notify(*words):
        if words[-1] == "silent" and failures:
            raise failures.pop()
        told.append(words[-1])

    def program():
        names = runpy.run_path("alarms.py", {"print": notify})
        return BackgroundBroker.of(names["broker"], silence=names["SILENCE"], data="data")

    def report(running):
        single("sensors/hall", 21.5, qos=1, hostname=running.host, port=running.port)
        running.handlers_idle(raise_errors=False)

    with program() as running:
        report(running)
        running.advance("10m", raise_errors=False)
        report(running)
        assert not failures
        if not restarts:
            running.advance("1m", raise_errors=False)
    with program() as running:
        running.advance("1m")
    assert told == ["active", "active"]
