"""How long interleavings are explored."""

import os

import pytest

SCHEDULES = 150
"""The default number of schedules per scenario."""
LONG = 100


@pytest.fixture(scope="session")
def schedules(long: bool) -> int:
    """Schedules for each scenario: ``--long``, or AMQTT_DURABLE_LONG=1, runs 100 times as many."""
    return SCHEDULES * (LONG if long or os.environ.get("AMQTT_DURABLE_LONG") == "1" else 1)
