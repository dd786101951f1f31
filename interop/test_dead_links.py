"""The manual's production file, with paho devices behind links that drop all bytes silently."""

import select
import socket
import socketserver
import threading
import time
from contextlib import ExitStack, suppress

import pytest

from broker_ext.admin.client import call
from tests.support.certificates import self_signed
from tests.support.device import Device
from tests.support.manual import blocks
from tests.support.ports import HOST, free_port
from tests.support.processes import run, serving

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


def install(folder, port):
    """Write the manual's files, with other paths and ports. Returns the passwords by user."""
    text = blocks("production", "yaml")[0]
    for printed, ours in {
        "/etc/amqtt-durable": folder,
        "/var/lib/amqtt-durable": folder / "data",
        '":8883"': f"{HOST}:{port}",
    }.items():
        assert printed in text
        text = text.replace(printed, str(ours))
    (folder / "broker.yaml").write_text(text)
    (folder / "acl").write_text(blocks("acl", "text")[0])
    (folder / "data").mkdir()
    for file, name in zip(self_signed(folder), ("server.crt", "server.key"), strict=True):
        file.rename(folder / name)
    lines = run("passwd", str(folder / "data/passwd"), "--generate", *NAMES).out.split()
    return dict(line.split(":") for line in lines)


def test_no_command_is_resent_after_its_expiry_and_every_other_command_arrives(tmp_path):
    """Half of the devices take over their dead connections. The others return after a crash."""
    port, data = free_port(), tmp_path / "data"
    passwords, config = install(tmp_path, port), str(tmp_path / "broker.yaml")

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
