import asyncio

import pytest
import uvloop

from tests.broker_ext.cluster.hosts import generated, loopback_names


def pytest_asyncio_loop_factories(config, item):  # noqa: ARG001
    """Test resets on both event loops, because uvloop reports a reset differently."""
    loops = {"asyncio": asyncio.new_event_loop}
    if item.path.stem == "test_resets":
        loops["uvloop"] = uvloop.new_event_loop
    return loops


@pytest.fixture
def idle(tmp_path_factory):
    """Three hosts with the files of `cluster-init`. Nothing runs."""
    with generated(tmp_path_factory.mktemp("hosts"), loopback_names()) as hosts:
        for host in hosts:
            host.forks = True
        yield hosts


@pytest.fixture
def trio(idle):
    """Three hosts whose NATS servers are running. The nodes are not started."""
    for host in idle:
        host.start("nats")
    return idle
