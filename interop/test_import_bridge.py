"""A Mosquitto with a bridge is imported while its uplink is down, and nothing is lost."""

import signal
import socket
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from interop.support.mosquitto import needs_mosquitto
from interop.support.mosquitto_import import import_and_serve, mosquitto, port
from tests.support.ports import free_port, is_listening
from tests.support.processes import background
from tests.support.remote import Remote
from tests.support.waiting import TIMEOUT_S, wait_until

__all__ = ["port"]

pytestmark = [pytest.mark.thorough, needs_mosquitto]

BRIDGE = """\
allow_anonymous true
connection up
address 127.0.0.1:{cloud}
bridge_protocol_version {version}
topic meters/# out 2 "" site/
topic shared both 1
topic commands in 2
"""


@contextmanager
def cloud_at(port):
    conf = "user root\npersistence true\npersistence_file cloud.db\nallow_anonymous true\n"
    Path("cloud.conf").write_text(f"{conf}listener {port} 127.0.0.1\n")
    with background(["mosquitto", "-c", "cloud.conf"], stop=signal.SIGTERM):
        wait_until(lambda: is_listening(port))
        yield


@contextmanager
def mosquitto_without_uplink(port, cloud_port, version):
    """Start Mosquitto, and let its bridge's first attempt to connect fail.

    Mosquitto 2.0 puts a message that arrives during an attempt ahead of the queued messages.
    """
    conf = BRIDGE.format(cloud=cloud_port, version=version)
    with socket.create_server(("127.0.0.1", cloud_port)) as uplink, mosquitto(port, conf):
        uplink.settimeout(TIMEOUT_S)
        uplink.accept()[0].close()
        yield


@pytest.mark.parametrize("version", ["mqttv311", "mqttv50"])
async def test_both_queues_of_a_bridge_arrive_once_and_in_order(port, version):
    cloud_port = free_port()
    readings = [b"%d" % number for number in range(50)]
    has_remote_session = version == "mqttv311"  # with MQTT 5, Mosquitto asks for no expiry interval
    with closing(Remote(port)) as gateway, closing(Remote(cloud_port)) as cloud:
        with cloud_at(cloud_port):
            await cloud.offline_session(b"backend", (b"site/#", 2), b"shared")
            operator = await cloud.connect(b"operator", clean=True)
            operator.publish(b"shared", b"from the cloud", qos=0, retain=True)
            await operator.until_ping()
            with mosquitto(port, BRIDGE.format(cloud=cloud_port, version=version)):
                device = await gateway.connect(b"device", clean=True)
                await device.subscribe(b"shared")
                assert await device.payloads(1) == [b"from the cloud"]
                await gateway.offline_session(b"valve", (b"commands", 2))
            await operator.deliver(b"commands", b"close", qos=2)
        with mosquitto_without_uplink(port, cloud_port, version):
            meter = await gateway.connect(b"meter", clean=True)
            for reading in readings:  # Mosquitto discards QoS 2 messages beyond 20 in flight
                await meter.deliver(b"meters/1", reading, qos=2)
        with import_and_serve(), cloud_at(cloud_port):
            await (await gateway.connect(b"meter", clean=True)).deliver(b"meters/1", b"new", qos=2)
            got = await (await cloud.resume(b"backend")).publishes(len(readings) + 1)
            assert [one.payload for one in got] == [*readings, b"new"]
            assert {(one.topic, one.qos) for one in got} == {(b"site/meters/1", 2)}
            if has_remote_session:
                assert await (await gateway.resume(b"valve")).payloads(1) == [b"close"]
