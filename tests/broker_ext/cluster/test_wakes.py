"""A cluster on three test hosts, under TCP resets and a looping client."""

import subprocess
import sys

import pytest

from tests.broker_ext.cluster import network

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(900)]


@pytest.mark.parametrize("wakes", [60, pytest.param(1000, marks=pytest.mark.nightly)])
def test_resets_and_a_looping_client_cause_no_failover_and_disconnect_no_neighbour(wakes):
    if not network.is_possible():
        pytest.skip(f"it needs root, and {', '.join(network.PROGRAMS)}")
    command = [sys.executable, "-m", "tests.broker_ext.cluster.wakes", f"--wakes={wakes}"]
    subprocess.run(command, check=True)
