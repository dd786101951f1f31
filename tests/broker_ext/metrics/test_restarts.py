"""Repeated kills are reported. Deploys, power cuts and a rare crash are not."""

import pytest

from broker_ext import DurableBroker
from broker_ext.admin.health import Health
from broker_ext.metrics.events import Events
from broker_ext.metrics.problem_kinds import ProblemKind
from broker_ext.metrics.restarts import RUNNING_FILE, mark_running, mark_stopping
from tests.support.clock import ManualClock


def start_is_reported(directory, clock, after_min=0):
    clock.advance(ms=after_min * 60_000)
    problems = Events(clock).problems
    mark_running(directory, problems, clock)
    return problems.has(ProblemKind.CRASHES, clock.now_ms())


@pytest.mark.parametrize("minutes", [0, 25])
def test_the_third_kill_in_an_hour_is_reported_until_a_normal_stop(tmp_path, minutes):
    clock = ManualClock()
    starts = [start_is_reported(tmp_path, clock, minutes) for _ in range(5)]
    assert starts == [False, False, False, True, True]
    mark_stopping(tmp_path)
    assert not start_is_reported(tmp_path, clock)


def test_a_nightly_kill_is_not_reported(tmp_path):
    clock = ManualClock()
    assert not any(start_is_reported(tmp_path, clock, 24 * 60) for _ in range(10))


def test_a_gateway_that_is_often_switched_off_is_not_reported(tmp_path):
    assert not any(start_is_reported(tmp_path, ManualClock(), minute) for minute in range(10))


@pytest.mark.parametrize("content", [b"", bytes(200), b'{"boot_id":"\xff"}', b"[1]"])
def test_a_damaged_file_is_replaced(tmp_path, content):
    clock = ManualClock()
    (tmp_path / RUNNING_FILE).write_bytes(content)
    assert [start_is_reported(tmp_path, clock) for _ in range(4)] == [False, False, False, True]


@pytest.mark.thorough
@pytest.mark.parametrize("is_killed", [True, False])
async def test_health_warns_of_kills_and_not_of_deploys(tmp_path, is_killed):
    file = tmp_path / RUNNING_FILE
    for _ in range(4):
        async with DurableBroker(tmp_path, bind="127.0.0.1:0") as broker:
            left_by_a_kill = file.read_bytes()
            is_ready, found = await Health(broker.plugin.broker, tmp_path, lambda: True).ready()
        if is_killed:
            file.write_bytes(left_by_a_kill)
    assert is_ready
    assert any(one["name"] == "restarts" for one in found["checks"]) == is_killed
