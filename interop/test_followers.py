"""`Follower` and `AsyncFollower` under faults, and the manual's programs for asyncio and
MQTT.js.
"""

import asyncio
import os
import resource
import socket
import ssl
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from pathlib import Path

import paho.mqtt.client as mqtt
import pytest
import yaml

from broker_ext import wire
from broker_ext.cli.demo.broker import free_ports
from broker_ext.client import AsyncFollower, Follower, GenerationChanged, Refused, connection
from interop.mqtt5.mqttjs_device import MQTTJS
from interop.support.checked_resume import (
    command,
    device_asks_for_its_state,
    program,
    publish,
    restore,
    running,
)
from tests.broker_ext.access.deployment import Authority, client_context
from tests.support.npm import install
from tests.support.processes import background, serving
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(90)]


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with running(tmp_path_factory.mktemp("broker")) as started:
        yield started


def in_a_thread(count, *arguments, **options):
    with Follower(*arguments, **options) as messages:
        return list(islice(messages, count))


def in_asyncio(count, *arguments, **options):
    async def collect():
        async with AsyncFollower(*arguments, **options) as messages:
            return [await anext(messages) for _ in range(count)]

    return asyncio.run(collect())


@pytest.fixture(params=[in_a_thread, in_asyncio])
def follow(request):
    """Returns the first `count` messages of a follower."""
    return request.param


def paho(**options):
    return mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, protocol=mqtt.MQTTv5, **options)


def payloads(messages):
    return [message.payload for message in messages]


def publish_packets(broker, *packets):
    """Send raw PUBLISH packets with QoS 1, and wait for the CONNACK and each PUBACK."""
    encoded = b"".join(wire.encode(packet, 5) for packet in packets)
    with socket.create_connection(("127.0.0.1", broker.port)) as publisher:
        publisher.sendall(wire.encode(wire.Connect(5, b"raw")) + encoded)
        decoder, answers = wire.Decoder(server=False, version=5), []
        while len(answers) < 1 + len(packets):
            answers += decoder.feed(publisher.recv(4096))


def test_a_byte_order_mark_in_a_property_does_not_stop_a_follower(broker, follow):
    pairs = (
        (wire.Property.USER_PROPERTY, (b"unit", "\ufeff°C".encode())),
        (wire.Property.CONTENT_TYPE, "\ufefftext/plain".encode()),
        (wire.Property.CORRELATION_DATA, b"\xff"),
    )
    marked = (
        wire.Publish(2, b"sensors/bom", n, b"%d" % n, wire.Properties(pairs))
        for n in range(1, 151)  # more than the broker has in flight, so each needs its PUBACK
    )
    publish_packets(broker, *marked)
    messages = follow(150, "sensors/bom", port=broker.port, previous=150)
    assert payloads(messages) == [b"%d" % n for n in range(1, 151)]
    last = messages[-1]
    assert last.position.offset == messages[0].position.offset + 149
    assert last.properties.UserProperty[2:] == [("unit", "\ufeff°C")]
    assert last.properties.ContentType == "\ufefftext/plain"
    assert last.properties.CorrelationData == b"\xff"


def test_correlation_data_is_bytes(broker, follow):
    properties = wire.Properties(((wire.Property.CORRELATION_DATA, b"order-18"),))
    publish_packets(broker, wire.Publish(2, b"sensors/asked", 1, b"?", properties))
    (message,) = follow(1, "sensors/asked", port=broker.port, previous=1)
    assert message.properties.CorrelationData.decode() == "order-18"


def test_a_client_with_manual_ack_gets_more_than_one_window(broker, follow):
    sent = [b"%d" % n for n in range(250)]
    publish(broker, *sent, topic="sensors/ack")
    client = paho(manual_ack=True)
    got = follow(250, "sensors/ack", port=broker.port, previous=250, client=client)
    assert payloads(got) == sent


def test_a_follower_works_with_file_descriptors_above_1024(broker, follow):
    publish(broker, b"one", topic="sensors/files")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        for _ in range(1030):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        assert payloads(follow(1, "sensors/files", port=broker.port, previous=1)) == [b"one"]


def test_the_client_of_a_follower_can_publish(broker):
    client = paho()
    with Follower("sensors/echo", port=broker.port, client=client) as messages:
        for n in range(30):  # more than paho has in flight
            client.publish("sensors/echo", b"%d" % n, qos=1)
        assert payloads(islice(messages, 30)) == [b"%d" % n for n in range(30)]


@contextmanager
def serving_mtls(kind):
    authority = Authority("ca")
    authority.issue("server")
    authority.issue("member")
    Authority("other").issue("outsider")
    listener = {"type": kind, "bind": "127.0.0.1:0", "ssl": True, "cafile": "ca.crt"}
    listener |= {"certfile": "server.crt", "keyfile": "server.key"}
    access = {"listeners": {"default": {"require_certificate": True, "user_from": "cn"}}}
    options = {"access": access, "history_filters": ["sensors/#"], "retain_for": "1h"}
    plugins = {"broker_ext.DurableSessionPlugin": options}
    config = {"listeners": {"default": listener}, "plugins": plugins}
    Path("broker.yaml").write_text(yaml.safe_dump(config))
    with serving("--config", "broker.yaml") as served:
        yield served.port


def tls_client(name, version=ssl.TLSVersion.TLSv1_3, transport="tcp"):
    context = client_context(name)
    context.maximum_version = version
    client = paho(transport=transport)
    client.tls_set_context(context)
    return client


def test_a_refused_client_certificate_raises(follow):
    with serving_mtls("tcp") as port:
        for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            for name in ("outsider", None):
                with pytest.raises(Refused, match="refused the client's certificate"):
                    follow(0, "sensors/#", "localhost", port, client=tls_client(name, version))


@pytest.mark.parametrize(("kind", "transport"), [("tcp", "tcp"), ("ws", "websockets")])
def test_a_follower_reads_a_backlog_over_tls(follow, kind, transport):
    sent = [b"%d" % n for n in range(150)] + [bytes(300_000)]
    with serving_mtls(kind) as port:
        client = tls_client("member", transport=transport)
        with Follower("sensors/#", "localhost", port, client=client) as messages:
            start = messages.position
            for payload in sent:
                client.publish("sensors/1", payload, qos=1)
            assert payloads(islice(messages, len(sent))) == sent
        client = tls_client("member", transport=transport)
        got = follow(len(sent), "sensors/#", "localhost", port, position=start, client=client)
        assert payloads(got) == sent


@contextmanager
def answering(*answers):
    """A server that sends one of the answers on each connection, after its CONNECT."""

    def serve():
        for answer in answers:
            with suppress(OSError), server.accept()[0] as peer:
                peer.recv(4096)
                answer(peer) if callable(answer) else peer.sendall(answer)

    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT_S)
        threading.Thread(target=serve, daemon=True).start()
        yield server.getsockname()[1]


def connack(reason):
    return wire.encode(wire.Connack(False, reason), 5)


def test_each_temporary_failure_is_logged_and_tried_again(follow, caplog, monkeypatch):
    monkeypatch.setattr(connection, "SILENT_S", 0.1)

    def stay_silent(peer):
        peer.sendall(connack(0))
        wait_until(lambda: "has not answered" in caplog.text)

    with (
        answering(connack(0x9C), b"", stay_silent, connack(0x86)) as port,
        pytest.raises(Refused, match="Bad user name or password"),
    ):
        follow(0, "sensors/#", port=port)
    assert "Use another server; trying again" in caplog.text
    assert caplog.text.count("did not accept the connection, trying again") == 2


def test_a_server_of_another_protocol_raises(follow):
    with answering(b"\x00\x00") as port, pytest.raises(Refused, match="not MQTT 5"):
        follow(0, "sensors/#", port=port)


async def test_a_cancelled_wait_loses_no_message(broker):
    sent, got, timeouts = [b"%d" % n for n in range(100)], [], 0
    async with AsyncFollower("sensors/cancel", port=broker.port) as messages:
        await asyncio.to_thread(publish, broker, *sent, topic="sensors/cancel")
        while len(got) < len(sent):
            try:
                async with asyncio.timeout(0 if timeouts <= len(got) else TIMEOUT_S):
                    got.append(await anext(messages))
            except TimeoutError:
                timeouts += 1
    assert timeouts
    assert payloads(got) == sent


async def poll(follower):
    """Wait for a message in steps that are shorter than any pause of the follower."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.02):
                    return await anext(follower)


async def test_short_timeouts_do_not_keep_a_follower_from_dialling_again():
    with answering(b"", b"", connack(0x86)) as port, pytest.raises(Refused, match="Bad user name"):
        await poll(AsyncFollower("sensors/#", port=port))


async def test_a_follower_with_short_timeouts_obeys_server_keep_alive():
    heard = []

    def expect_a_ping(peer):
        keep_alive = wire.Properties(((wire.Property.SERVER_KEEP_ALIVE, 1),))
        peer.sendall(wire.encode(wire.Connack(False, 0, keep_alive), 5))
        heard.extend(peer.recv(4096) for _ in ("SUBSCRIBE", "PINGREQ"))

    with answering(expect_a_ping, connack(0x86)) as port, pytest.raises(Refused):
        await poll(AsyncFollower("sensors/#", port=port, keepalive=600))
    assert heard[1] == wire.encode(wire.Pingreq(), 5)


async def test_stop_ends_an_asyncio_follower_that_cannot_reach_its_broker(caplog):
    follower = AsyncFollower("sensors/#", port=free_ports(1)[0])
    waiting = asyncio.ensure_future(anext(follower, "ended"))
    await asyncio.to_thread(wait_until, lambda: "cannot reach the broker" in caplog.text)
    follower.stop()
    assert await waiting == "ended"
    await follower.aclose()


@pytest.mark.main_path
async def test_an_asyncio_follower_raises_409(broker):
    with pytest.raises(GenerationChanged, match="409 generation-changed"):
        await anext(AsyncFollower("sensors/#", port=broker.port, position=("another", 0)))


def test_a_device_with_aiomqtt_learns_what_became_of_its_session(tmp_path):
    name = "device_aiomqtt.py"
    with running(tmp_path) as broker:
        assert device_asks_for_its_state(broker, name) == "session: new"
        publish(broker, b"open", topic="devices/7/cmd")
        with program(broker, name) as device:
            assert list(islice(device.stdout, 2)) == ["session: resumed\n", "open\n"]
        command("forget", "device-7")
        assert device_asks_for_its_state(broker, name) == "session: reset (410 deleted)"


@contextmanager
def node_program(broker, name):
    text = (Path(__file__).with_name("examples") / name).read_text()
    Path(name).write_text(text.replace("1883", str(broker.port)))
    with background(
        ["node", name], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        yield process


@pytest.mark.campaign
@pytest.mark.parametrize(
    ("start", "name"),
    [
        (program, "backend_asyncio.py"),
        (node_program, "backend.mjs"),
    ],
)
def test_a_backend_of_the_manual_survives_kills_and_ends_at_a_409(tmp_path, start, name):
    if start is node_program:
        install(tmp_path, MQTTJS)

    def next_message(backend):
        return next(line for line in backend.stdout if line.startswith("sensors/")).strip()

    saved = Path("position.json")
    with running(tmp_path) as broker:
        with start(broker, name):
            wait_until(saved.exists)
        publish(broker, b"one", pairs=[("position", "99"), ("generation", "forged")])
        with start(broker, name) as backend:
            assert next_message(backend) == "sensors/1 one"
            broker.kill()
            broker.start()
            publish(broker, b"two")
            assert next_message(backend) == "sensors/1 two"
            command("backup", "backup")
            restore(broker)
            assert backend.wait(TIMEOUT_S) == 1
            assert "409 generation-changed" in backend.stdout.read()
