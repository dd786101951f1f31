"""Runs each scenario under many orders of events, and checks the promises of DESIGN.md.

A scenario scripts a few clients of a real broker with a simulated store, network and clock. A
schedule is one order of their events. The fixture ``schedules`` says how many orders to try.
"""

import os

import pytest

from tests.exploration.explore import Scenario, explore, replay
from tests.exploration.scenarios import SCENARIOS

pytestmark = pytest.mark.campaign


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("scenario", SCENARIOS.values(), ids=lambda s: s.name)
@pytest.mark.promise("P7", "P8", "P18")
def test_no_interleaving_breaks_a_promise(scenario: Scenario, schedules: int, seed: int) -> None:
    found = explore(scenario, schedules, seed)
    assert not found.violation, found.violation


@pytest.mark.skipif("AMQTT_DURABLE_REPLAY" not in os.environ, reason="nothing to replay")
def test_replay() -> None:
    """AMQTT_DURABLE_REPLAY="connects_in_line 7=1 12=2": one schedule, as a failure printed it."""
    name, _, schedule = os.environ["AMQTT_DURABLE_REPLAY"].partition(" ")
    found = replay(SCENARIOS[name], schedule)
    assert not found.violation, found.violation
