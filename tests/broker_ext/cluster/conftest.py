import pytest

from tests.broker_ext.cluster.hosts import generated, loopback_names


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
