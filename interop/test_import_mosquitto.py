"""A real Mosquitto is imported, and its clients come back. $DEVICES sizes the fleet."""

import os
import re
import select
import shlex
import socket
import ssl
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
import trustme
from paho.mqtt import client as paho

from interop.support.mosquitto import needs_mosquitto
from interop.support.mosquitto_import import import_and_serve, mosquitto, port
from tests.broker_ext.access.deployment import users
from tests.broker_ext.mosquitto import traffic
from tests.support.device import Device
from tests.support.ports import free_port
from tests.support.processes import run
from tests.support.remote import Remote

__all__ = ["port"]

pytestmark = [pytest.mark.thorough, needs_mosquitto]

FLEET = """\
password_file passwd
acl_file acl
listener {tls} 127.0.0.1
cafile ca.pem
certfile server.pem
keyfile server.pem
require_certificate true
use_identity_as_username true
"""
ACL = "user backend\ntopic #\n\npattern readwrite devices/%u/#\npattern read all\n"


async def test_every_kind_of_state_is_imported(port):
    with closing(Remote(port)) as broker:
        with mosquitto(port, f"allow_anonymous true\nmax_queued_messages {traffic.QUEUE_MAX}"):
            await traffic.fill(broker)
        with import_and_serve():
            await traffic.come_back(broker)


class SecuredClient:
    """A paho client with a password, or with a certificate."""

    def __init__(self, name, port, authority=None):
        self.name, self.port = name, port
        self.answers, self.got = [], []
        self.paho = paho.Client(paho.CallbackAPIVersion.VERSION2, name, clean_session=False)
        self.paho.on_connect = self.paho.on_subscribe = lambda *args: self.answers.append(args[2:4])
        self.paho.on_message = lambda *args: self.got.append(args[2].payload.decode())
        if authority is None:
            self.paho.username_pw_set(name, f"secret-{name}")
        else:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            authority.configure_trust(context)
            authority.issue_cert(name, common_name=name).configure_cert(context)
            self.paho.tls_set_context(context)

    def until(self, condition):
        for _ in range(600):
            if condition():
                return
            readable = select.poll()  # paho's own loop cannot use high file descriptors
            readable.register(self.paho.socket(), select.POLLIN)
            if not getattr(self.paho.socket(), "pending", int)():
                readable.poll(50)
            assert self.paho.loop_read() == self.paho.loop_write() == 0
        raise TimeoutError(self.name)

    def answer(self):
        self.until(lambda: self.answers)
        return self.answers.pop()

    def connect(self):
        """Returns Session Present."""
        self.paho.connect("127.0.0.1", self.port, keepalive=3600)
        self.paho.socket().setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        flags, reason = self.answer()
        assert reason == 0
        return flags.session_present

    def subscribe(self, *filters):
        self.paho.subscribe([(name, 2) for name in filters])
        self.answer()

    def publish(self, topic, payload, qos=1):
        self.until(self.paho.publish(topic, payload, qos).is_published)


def test_a_secured_fleet_moves_unchanged(port):
    names = [f"device-{number}" for number in range(int(os.environ.get("DEVICES", "12")))]
    authority, tls = trustme.CA(), free_port()
    authority.cert_pem.write_to_path("ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path("server.pem")
    Path("acl").write_text(ACL)
    Path("passwd").write_text("".join(f"{n}:secret-{n}\n" for n in ["backend", *names[::2]]))
    subprocess.run(["mosquitto_passwd", "-U", "passwd"], check=True)
    backend = SecuredClient("backend", port)
    fleet = [
        SecuredClient(n, tls, authority) if i % 2 else SecuredClient(n, port)
        for i, n in enumerate(names)
    ]

    with mosquitto(port, FLEET.format(tls=tls)):
        for number, device in enumerate(fleet):
            assert not device.connect()
            # Mosquitto grants a filter that is too wide, and checks each message
            device.subscribe(f"devices/{device.name if number % 3 else '+'}/#", "all")
            device.paho.disconnect()
        backend.connect()
        for qos in (1, 1, 2):
            for name in names:
                backend.publish(f"devices/{name}/cmd", f"{name} {qos}", qos)
        backend.publish("all", "broadcast", 2)
        backend.paho.disconnect()

    with import_and_serve():
        assert backend.connect()
        for neighbour, device in zip([names[-1], *names], fleet, strict=False):
            name = device.name
            assert device.connect()
            device.subscribe(f"devices/{neighbour}/#")
            backend.publish(f"devices/{neighbour}/cmd", "the neighbour's", 0)
            backend.publish(f"devices/{name}/cmd", "last", 2)
            device.until(lambda: "last" in device.got)  # noqa: B023 - called at once
            assert device.got == [f"{name} 1", f"{name} 1", f"{name} 2", "broadcast", "last"]
            device.paho.disconnect()
        backend.paho.disconnect()


def test_anonymous_sessions_resume_although_mosquitto_has_copied_a_user(port, capsys):
    """Mosquitto 1.6.11 to 2.0.15 copy the user. With other versions, no client needs the cure."""
    Path("passwd").write_text(users("boiler"))
    fleet = [Device(port, name) for name in ("owned", "a", "b", "c")]
    fleet[0].paho.username_pw_set("boiler", "pw")
    with mosquitto(port, "allow_anonymous true\npassword_file passwd"):
        for device in fleet:
            device.connect().subscribe("all").disconnect()
        with Device(port, "backend", clean=True) as backend:
            backend.deliver("all", b"queued")

    with import_and_serve():
        (cure,) = set(re.findall(r"`amqtt-durable (assign .*?)`", capsys.readouterr().out))
        assert run(*shlex.split(cure.replace("CLIENT_ID", "b"))).code == 0
        assert Device(port, "owned").connect_refused()
        for device in fleet:
            with device:
                assert (device.session_present, device.take(1)) == (True, [b"queued"])
