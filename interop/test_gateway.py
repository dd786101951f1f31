"""A short run of the gateway's scenario: `python -m tests.gateway faults` is the full one,
with NATS and aedes, too.
"""

import pytest

from interop.support.mosquitto import needs_mosquitto
from tests.gateway import faults
from tests.gateway.devices import Logger, Meter

pytestmark = pytest.mark.thorough


@pytest.mark.campaign
@pytest.mark.promise("P1", "P5", "P6", "P17")
@pytest.mark.parametrize(
    ("remote", "version"),
    [("durable", 5), pytest.param("mosquitto", 4, marks=[needs_mosquitto, pytest.mark.nightly])],
)
async def test_no_message_is_lost_duplicated_or_reordered_by_faults_or_refused_messages(
    remote, version, tmp_path
):
    scenario = faults.Scenario(
        remote, messages=1000, faults=4, round_trip_s=0.02, seed=7, version=version, window=20
    )
    assert await faults.run(scenario, tmp_path) == []


def test_the_stream_check_finds_a_loss_a_duplicate_and_a_wrong_order():
    stream = faults.Stream("up", 2, Meter(0, b"t", 2), Logger(0, b"t"))
    stream.logger.numbers = [0, 2, 1, 2]
    assert stream.findings(4) == ["up: 1 lost", "up: 1 doubled", "up: 1 out of order"]
