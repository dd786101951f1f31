"""The production file and the files of `cluster-init`, on test hosts with and without IPv6."""

import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from interop.support.links import Host, can_make_hosts
from interop.support.production import install
from tests.broker_ext.cluster.hosts import BIN, SERVE, generated
from tests.support.processes import serving
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.campaign, pytest.mark.unix_socket]

PORT = 8883
IPV6_SWITCH = Path("/proc/sys/net/ipv6/conf/all/disable_ipv6")
MAIN = "from broker_ext.cli import main; main()"
KERNEL_WITHOUT_IPV6 = """
import errno, socket, sys

def refuse(event, arguments):
    if event == "socket.__new__" and arguments[1] == socket.AF_INET6:
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

sys.addaudithook(refuse)
"""


@pytest.fixture
def server():
    if not (can_make_hosts() and IPV6_SWITCH.exists()):
        pytest.skip("needs root, network namespaces, IPv6, /dev/net/tun and `ip`")
    with Host() as host:
        yield host


def accepts(address):
    with suppress(OSError), socket.create_connection((address, PORT), timeout=10):
        return True
    return False


@pytest.mark.parametrize("ipv6", ["on", "disabled", "not in the kernel"])
def test_the_production_file_listens_on_each_family_that_the_host_has(tmp_path, server, ipv6):
    def start(*arguments, out, err):
        script = KERNEL_WITHOUT_IPV6 + MAIN if ipv6 == "not in the kernel" else MAIN
        return subprocess.Popen([sys.executable, "-c", script, *arguments], stdout=out, stderr=err)

    install(tmp_path, ["kitchen"])
    if ipv6 == "disabled":
        server.call(IPV6_SWITCH.write_text, "1")
    with ExitStack() as stack:
        broker = serving("--config", str(tmp_path / "broker.yaml"), start=start)
        server.call(stack.enter_context, broker)
        assert server.call(accepts, "127.0.0.1")
        assert server.call(accepts, "::1") == (ipv6 == "on")


@pytest.mark.nightly
def test_a_cluster_of_ipv6_addresses_runs_under_serve_and_under_amqtt(tmp_path, server):
    addresses = [f"2001:db8::{number}" for number in (1, 2, 3)]
    for address in addresses:
        server.call(subprocess.check_call, ["ip", "address", "add", address, "dev", "lo", "nodad"])
    with generated(tmp_path, addresses) as hosts:
        for host in hosts:
            server.call(host.start, "nats")
        owner, standby, _ = hosts
        server.call(owner.start, "node", SERVE)
        server.call(standby.start, "node", [BIN / "amqtt", "-c", "broker.yaml"])
        wait_until(lambda: "clients are forwarded" in standby.log(), timeout_s=90)
        assert server.call(accepts, owner.name)
        assert server.call(accepts, standby.name)
