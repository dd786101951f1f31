"""A short run of the gateway's scenario: `python -m tests.gateway faults` is the full one."""

import pytest

from interop.test_mosquitto import needs_mosquitto
from tests.gateway import faults
from tests.gateway.devices import Logger, Meter

MOSQUITTO = pytest.param("mosquitto", marks=needs_mosquitto)


@pytest.mark.promise("P1", "P5", "P6")
@pytest.mark.parametrize("remote", [MOSQUITTO, "durable"])
@pytest.mark.parametrize("version", [5, pytest.param(4, marks=pytest.mark.campaign)])
async def test_cuts_and_kills_lose_double_and_reorder_nothing(remote, version, tmp_path):
    scenario = faults.Scenario(
        remote, messages=1000, faults=4, round_trip_s=0.02, seed=7, version=version, window=20
    )
    assert await faults.run(scenario, tmp_path) == []


def test_the_judge_finds_a_loss_a_duplicate_and_a_wrong_order():
    stream = faults.Stream("up", 2, Meter(0, b"t", 2), Logger(0, b"t"))
    stream.logger.numbers = [0, 2, 1, 2]
    assert stream.findings(4) == ["up: 1 lost", "up: 1 doubled", "up: 1 out of order"]
