"""A real TLS stack for small devices, BearSSL, fetches a backlog with the production file."""

import shutil
import socket
import subprocess
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from broker_ext.admin.client import call
from broker_ext.wire import Connect, Decoder, Publish, encode
from interop.support.production import install
from tests.support.device import Device
from tests.support.ports import HOST, free_port
from tests.support.processes import serving
from tests.support.waiting import TIMEOUT_S

pytestmark = [
    pytest.mark.campaign,
    pytest.mark.unix_socket,
    pytest.mark.skipif(
        not shutil.which("cc") or not Path("/usr/include/bearssl.h").exists(),
        reason="a C compiler and libbearssl-dev are not installed",
    ),
]

CONNACK_BYTES = 4


def exchange(folder, port, request, answer_bytes):
    """Build the client, let it send a request, and return the answer."""
    source, program = Path(__file__).parent / "support/small_tls.c", folder / "small_tls"
    subprocess.run(["cc", source, "-o", program, "-lbearssl"], check=True)
    key = x509.load_pem_x509_certificate((folder / "server.crt").read_bytes()).public_key()
    with socket.create_connection((HOST, port)) as connection:
        return subprocess.check_output(
            [program, str(connection.fileno()), str(answer_bytes)],
            input=key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint) + request,
            pass_fds=[connection.fileno()],
            timeout=TIMEOUT_S,
        )


def test_a_device_with_a_tls_buffer_of_2_kib_receives_its_backlog(tmp_path):
    """One of the commands is larger than the buffer."""
    commands = [(b"%d" % number).ljust(5000 if number == 50 else 200) for number in range(100)]
    port = free_port()
    password = install(tmp_path, ["meter"], f"{HOST}:{port}")["meter"]
    with serving("--config", str(tmp_path / "broker.yaml")):
        device = Device(port, "meter")
        device.paho.tls_set(tmp_path / "server.crt")
        device.paho.username_pw_set("meter", password)
        with device:
            device.subscribe("cmd/meter")
        for command in commands:
            call(tmp_path / "data", "publish", topic="cmd/meter", payload=command.decode())
        connect = encode(Connect(4, b"meter", False, 60, b"meter", password.encode()))
        backlog_bytes = sum(len(encode(Publish(0x02, b"cmd/meter", 1, one))) for one in commands)
        answer = exchange(tmp_path, port, connect, CONNACK_BYTES + backlog_bytes)
    connack, *publishes = Decoder(server=False, version=4).feed(answer)
    assert connack.session_present
    assert [publish.payload for publish in publishes] == commands
