"""A cluster on three test hosts, under TCP resets and a looping client."""

import subprocess
import sys

import pytest

from tests.broker_ext.cluster import network

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


def test_resets_and_a_looping_client_cause_no_failover_and_disconnect_no_neighbour():
    if not network.is_possible():
        pytest.skip(f"it needs root, and {', '.join(network.PROGRAMS)}")
    command = [sys.executable, "-m", "tests.broker_ext.cluster.wakes"]
    subprocess.run(command, check=True)
