"""The manual's production file, with paho devices behind links that drop all bytes silently."""

import select
import socket
import socketserver
import threading
import time
from contextlib import ExitStack, suppress

import pytest

from broker_ext.admin.client import call
from interop.support.production import install
from tests.support.device import Device
from tests.support.ports import HOST, free_port
from tests.support.processes import serving

pytestmark = [pytest.mark.campaign, pytest.mark.unix_socket, pytest.mark.promise("P6")]

NAMES = [f"locker-{number}" for number in range(6)]
EXPIRY_S = 2
COMMANDS = {"first": 3600, "open": EXPIRY_S, "lasting": 0, "again": EXPIRY_S, "last": 3600}


class Uplink(socketserver.ThreadingTCPServer):
    """Forwards connections to a port. A dead connection forwards neither bytes nor its end."""

    daemon_threads = True

    def __init__(self, port):
        super().__init__((HOST, 0), None)
        self._port = port
        self._outages = 0
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def kill_connections(self):
        self._outages += 1

    def finish_request(self, device, _address):
        outages = self._outages
        with suppress(OSError), socket.create_connection((HOST, self._port)) as broker:
            peers = {device: broker, broker: device}
            while peers:
                for source in select.select(peers, [], [])[0]:
                    data, is_alive = source.recv(65536), outages == self._outages
                    if data and is_alive:
                        peers[source].sendall(data)
                    elif is_alive:
                        return
                    elif not data:
                        del peers[source]


def test_no_command_is_resent_after_its_expiry_and_every_other_command_arrives(tmp_path):
    """Half of the devices take over their dead connections. The others return after a crash."""
    port, data = free_port(), tmp_path / "data"
    passwords = install(tmp_path, NAMES, f"{HOST}:{port}")
    config = str(tmp_path / "broker.yaml")

    def assert_return(some):
        for device in some:
            assert device.connect().session_present
            assert device.texts(3) == ["first", "lasting", "last"]
            assert all(message.dup for message in device.received[1:])

    with Uplink(port) as uplink, ExitStack() as opened:
        opened.callback(uplink.shutdown)
        devices = [Device(uplink.server_address[1], name) for name in NAMES]
        with serving("--config", config) as broker:
            for name, device in zip(NAMES, devices, strict=True):
                device.paho.tls_set(tmp_path / "server.crt")
                device.paho.username_pw_set(name, passwords[name])
                opened.enter_context(device).subscribe(f"cmd/{name}")
                call(data, "publish", topic=f"cmd/{name}", payload="prompt", expiry_s=EXPIRY_S)
                assert device.texts(1) == ["prompt"]
            uplink.kill_connections()
            for name in NAMES:
                for payload, expiry_s in COMMANDS.items():
                    call(data, "publish", topic=f"cmd/{name}", payload=payload, expiry_s=expiry_s)
            time.sleep(EXPIRY_S + 0.1)
            assert_return(devices[:3])
            broker.process.kill()
            broker.process.wait()
        with serving("--config", config):
            assert_return(devices[3:])
