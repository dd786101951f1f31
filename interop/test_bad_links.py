"""The manual's production file, with paho devices on separate hosts behind bad links.

With AMQTT_DURABLE_LONG=1, ten devices fetch 500 commands each over the links of the benchmark.
"""

import asyncio
import os
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext

import pytest

from broker_ext.admin.client import call
from broker_ext.wire import PINGREQ, Connect, encode
from interop.support.links import POOR_CELLULAR, Host, Quality, can_make_hosts
from interop.support.production import install
from interop.support.roaming import RoamingDevice, commands
from tests.support.ports import HOST
from tests.support.processes import executed, serving

pytestmark = [pytest.mark.campaign, pytest.mark.unix_socket, pytest.mark.promise("P5")]

LONG = [
    pytest.mark.skipif(not os.environ.get("AMQTT_DURABLE_LONG"), reason="set AMQTT_DURABLE_LONG=1"),
    pytest.mark.timeout(1800),
]
PORT = 8883
LOSSY = Quality(kbit=500, round_trip_s=0.1, loss=0.05, life_s=8)
SHORT_LIVED = Quality(kbit=48, round_trip_s=0.1, loss=0.02, life_s=2.5)
"""A link that breaks before it has carried the backlog, and so needs small TLS records."""


@pytest.fixture
def server():
    if not can_make_hosts():
        pytest.skip("needs root, network namespaces, /dev/net/tun and `ip`")
    with Host() as host:
        yield host


def start_broker(*arguments, out, err):
    """Start on the calling thread's host. Log to pytest, because the log would fill a pipe."""
    del err
    return executed(*arguments, out=out, err=None)


async def ping_in_a_loop(tls, password, stopped):
    """Send pings as fast as the broker reads them. Returns the number of answers."""
    reader, writer = await asyncio.open_connection(HOST, PORT, ssl=tls)
    writer.write(encode(Connect(4, b"faulty", True, 0, b"faulty", password.encode())))
    assert await reader.readexactly(4) == b"\x20\x02\x00\x00"

    async def send():
        while True:
            writer.write(PINGREQ * 8000)
            await writer.drain()
            await asyncio.sleep(0)

    sending, received_bytes = asyncio.create_task(send()), 0
    while not stopped.is_set():
        data = await reader.read(1 << 20)
        assert data, "the broker has disconnected the looping client"
        received_bytes += len(data)
    sending.cancel()
    writer.transport.abort()
    return received_bytes // 2


@contextmanager
def looping_client(server, tls, password):
    stopped = threading.Event()
    with ThreadPoolExecutor(1) as thread:
        pings = ping_in_a_loop(tls, password, stopped)
        answers = server.call(thread.submit, asyncio.run, pings)  # starts the thread on that host
        try:
            yield
        finally:
            stopped.set()
    assert answers.result() > 1000


@pytest.mark.parametrize(
    ("quality", "has_looping_client", "device_count", "command_count", "seconds"),
    [
        pytest.param(SHORT_LIVED, False, 2, 70, 240, id="short-lived links"),
        pytest.param(LOSSY, True, 2, 110, 120, id="a looping client"),
        pytest.param(POOR_CELLULAR, True, 10, 500, 1500, id="both", marks=LONG),
    ],
)
def test_every_command_arrives_in_order_and_qos_2_arrives_once(
    tmp_path, server, quality, has_looping_client, device_count, command_count, seconds
):
    backlog = commands(command_count)
    names = [f"meter-{number}" for number in range(device_count)]
    passwords, data = install(tmp_path, [*names, "faulty"]), tmp_path / "data"
    tls = ssl.create_default_context(cafile=tmp_path / "server.crt")
    tls.check_hostname = False
    devices = [RoamingDevice(PORT, name, tls, qos=1 + n % 2) for n, name in enumerate(names)]

    def queue_backlog(device):
        device.paho.username_pw_set(device.client_id, passwords[device.client_id])
        server.call(device.create_session)
        for command in backlog:
            call(data, "publish", topic=device.topic, payload=command.decode(), qos=device.qos)

    def fetch_backlog(device):
        def is_complete():
            return backlog[-1] in device.payloads

        device.roam(server, quality, seconds=seconds, seed=1, until=is_complete)

    with ExitStack() as stack:
        broker = serving("--config", str(tmp_path / "broker.yaml"), start=start_broker)
        server.call(stack.enter_context, broker)
        threads = stack.enter_context(ThreadPoolExecutor(len(devices)))
        list(threads.map(queue_backlog, devices))
        neighbour = looping_client(server, tls, passwords["faulty"])
        with neighbour if has_looping_client else nullcontext():
            list(threads.map(fetch_backlog, devices))

        for device in devices:
            assert list(dict.fromkeys(device.payloads)) == backlog, device.client_id
            server.call(stack.enter_context, device).settle()  # receives the last retransmissions
            if device.qos == 2:
                assert device.payloads == backlog
            assert all(device.session_present_flags[1:])
