"""An installed wheel works on this operating system.

`.ci/windows` runs this file alone under Wine, `.ci/arm` under qemu, and the nightly workflow on
Windows, macOS and Arm. It needs pytest, pytest-timeout and trustme. If SHARED_BACKUPS names a
directory, the backup test leaves its backup there, and also restores the backups of other systems.
"""

import asyncio
import json
import os
import queue
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, chdir, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.error import HTTPError
from urllib.request import urlopen

import paho.mqtt.client as mqtt
import pytest
import trustme
import yaml
from amqtt.broker import Broker

from broker_ext import DurableSessionPlugin
from broker_ext.cli.demo.broker import free_ports
from broker_ext.client import AsyncFollower, Commander
from storage.maintenance.files import make_directory_for, open_database
from storage.system.platform import native

HOST = "127.0.0.1"
WAIT_S = 90
DATA = Path("amqtt-durable-data")
EVERY_BYTE = bytes(range(256)) + b"\r\n"
SERVE = ("amqtt-durable", "serve", "--config", "broker.yaml")

CTRL_C_PLUGIN = """
import signal, threading
from amqtt.plugins.base import BasePlugin

class CtrlC(BasePlugin):
    async def on_broker_client_subscribed(self, **_):
        threading.Timer(0.5, signal.raise_signal, [signal.SIGINT]).start()

signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits SIG_IGN
"""
"""Raises SIGINT in another thread, as Windows does. A real Ctrl+C would reach pytest, too."""

on_windows = pytest.mark.skipif(sys.platform != "win32", reason="only Windows differs")


@pytest.fixture(autouse=True)
def _in_a_folder():
    folder = TemporaryDirectory(prefix="Zoë's ", ignore_cleanup_errors=True)
    with folder, chdir(folder.name):
        yield


@pytest.fixture
def port():
    return free_ports(1)[0]


def command(*arguments, typed="", code=0):
    """Run amqtt-durable. Returns its output, or its error message if it is meant to fail."""
    done = subprocess.run(
        ["amqtt-durable", *arguments],
        input=typed,
        capture_output=True,
        encoding="utf-8",
        timeout=2 * WAIT_S,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return done.stderr if code else done.stdout


def configure(port, listeners=None, plugins=None, **options):
    """Write broker.yaml, and return its content."""
    defaults = {"data": str(DATA), "access": {"allow_anonymous": True}}
    config = {
        "listeners": {"default": {"type": "tcp", "bind": f"{HOST}:{port}"}, **(listeners or {})},
        "plugins": {"broker_ext.DurableSessionPlugin": defaults | options, **(plugins or {})},
    }
    Path("broker.yaml").write_text(yaml.safe_dump(config), encoding="utf-8")
    return config


def is_listening(port):
    with suppress(OSError), socket.create_connection((HOST, port), timeout=1):
        return True
    return False


@contextmanager
def serving(port, arguments=SERVE):
    """Run a broker, and kill it at the end by the pid in its lock file, as the README does."""
    log = Path("broker.log")
    with log.open("wb") as out:
        broker = subprocess.Popen(arguments, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
    pid = None  # until the broker listens, the lock file may name an earlier process
    try:
        while not is_listening(port):
            assert broker.poll() is None
            time.sleep(0.1)
        pid = int((DATA / "lock").read_bytes())
        yield broker
    finally:
        if broker.poll() is None:  # on Windows, os.kill with SIGTERM is TerminateProcess
            os.kill(pid or broker.pid, getattr(signal, "SIGKILL", signal.SIGTERM))
        broker.wait(WAIT_S)
        logged = log.read_text(encoding="utf-8", errors="replace")
        print(logged)
    assert "Traceback" not in logged


class Device:
    """A paho client, with a persistent session if it has a client id."""

    def __init__(self, port, client_id="", *, transport="tcp", ca_file=None, login=None):
        self._port = port
        self._answers, self._payloads = queue.Queue(), queue.Queue()
        client = self._client = mqtt.Client(
            mqtt.CallbackAPIVersion.VERSION2, client_id, not client_id, transport=transport
        )
        client.on_connect = client.on_subscribe = lambda *given: self._answers.put(given[2:4])
        client.on_message = lambda _client, _data, message: self._payloads.put(message.payload)
        if ca_file:
            client.tls_set(ca_file)
        if login:
            client.username_pw_set(*login)

    def __enter__(self):
        self._client.connect(HOST, self._port)
        self._client.loop_start()
        flags, reason = self._answers.get(timeout=WAIT_S)
        self.has_resumed, self.is_refused = flags.session_present, reason.is_failure
        return self

    def __exit__(self, *_):
        self._client.disconnect()
        self._client.loop_stop()

    def subscribe(self, topic):
        self._client.subscribe(topic, 1)
        self._answers.get(timeout=WAIT_S)

    def publish(self, topic, *payloads):
        for sent in [self._client.publish(topic, payload, 1) for payload in payloads]:
            sent.wait_for_publish(WAIT_S)
            assert sent.is_published()

    def receive(self):
        return self._payloads.get(timeout=WAIT_S)


def queue_a_command(port, payload):
    with Device(port, "device-7") as device:
        device.subscribe("devices/7/cmd")
    with Device(port) as backend:
        backend.publish("devices/7/cmd", payload)


def queued_command(port):
    with Device(port, "device-7") as device:
        assert device.has_resumed
        return device.receive()


def test_a_queued_message_survives_a_hard_kill(port):
    serve = ["amqtt-durable", "serve", "--bind", f"{HOST}:{port}"]
    with serving(port, serve):
        queue_a_command(port, b"open")
        pid = int((DATA / "lock").read_bytes())
        assert str(pid) in command("serve", "--bind", f"{HOST}:0", code=1)
        assert str(port) in command(*serve[1:], "--data", "other", code=1)
    assert "no broker is running" in command("health", code=1)
    with serving(port, serve):
        assert queued_command(port) == b"open"


def test_a_backup_of_a_running_broker_restores_on_every_system(port):
    backups = Path(os.environ.get("SHARED_BACKUPS", "backups"))
    configure(port)
    if not (own := backups / sys.platform).exists():
        own.mkdir(parents=True)
        with serving(port):
            queue_a_command(port, EVERY_BYTE)
            command("backup", str(own))
    for backup in backups.iterdir():
        assert sorted(file.name for file in backup.iterdir()) == ["history.sqlite", "manifest.json"]
        command("restore", str(backup), "--force")
        with serving(port):
            assert queued_command(port) == EVERY_BYTE
    command("check")


def test_an_embedded_broker_serves_a_follower_and_a_commander(port, caplog):
    config = configure(
        port, events=True, receipts=["cmd/#"], history_filters=["clock"], retain_for="1h"
    )

    def send_a_command():
        with Device(port, "dev-1") as device, Commander("commands.db", HOST, port) as commander:
            device.subscribe("cmd/dev-1")
            commander.send("dev-1", "reboot", id="first", expiry=WAIT_S)
            assert device.receive() == b"reboot"
            assert str(commander.outcome("first")) == "delivered"

    async def host():
        broker = Broker(config)
        await broker.start()
        try:
            context = DurableSessionPlugin.of(broker).context
            async with AsyncFollower("clock", host=HOST, port=port) as messages:
                await context.broadcast_message("clock", b"noon", qos=1)
                assert (await anext(messages)).payload == b"noon"
            await asyncio.to_thread(send_a_command)
        finally:
            await broker.shutdown()

    asyncio.run(host())
    assert [record for record in caplog.records if record.exc_info] == []
    DATA.rename("moved")  # Windows refuses if a file is still open


@pytest.fixture
def certificate():
    """The options of a TLS listener whose CA is in ca.pem."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path("ca.pem")
    authority.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path("broker.pem")
    return {"ssl": True, "certfile": "broker.pem", "keyfile": "broker.pem"}


def test_large_payloads_cross_tcp_tls_and_websockets(certificate):
    tcp, tls, web = free_ports(3)
    listeners = {
        "tls": {"type": "tcp", "bind": f"{HOST}:{tls}", **certificate},
        "web": {"type": "ws", "bind": f"{HOST}:{web}"},
    }
    configure(tcp, listeners, commit_bytes_max=1 << 20)  # so that publishers are paused
    payloads = [os.urandom(size) for size in (3 << 20, 10, 70_000, 1 << 20, 0, 300_000)]
    with serving(web), ExitStack() as stack:
        devices = [
            stack.enter_context(Device(tcp, "tcp")),
            stack.enter_context(Device(tls, "tls", ca_file="ca.pem")),
            stack.enter_context(Device(web, "web", transport="websockets")),
        ]
        for device in devices:
            device.subscribe("firmware")
        for publisher in devices:
            publisher.publish("firmware", *payloads)
            for device in devices:
                assert all(device.receive() == payload for payload in payloads)


@pytest.mark.parametrize("scheme", ["mqtt", "mqtts", "ws", "wss"])
def test_a_bridge_carries_messages_both_ways(scheme, certificate):
    hub, uplink, gateway = free_ports(3)
    listener = {"type": "ws" if scheme.startswith("ws") else "tcp", "bind": f"{HOST}:{uplink}"}
    topics = [{"pattern": way, "direction": way, "qos": 1} for way in ("in", "out")]
    bridge = {"addresses": [f"{scheme}://{HOST}:{uplink}"], "client_id": "site", "topics": topics}
    if scheme in {"mqtts", "wss"}:
        listener |= certificate
        bridge["tls"] = {"ca_file": "ca.pem"}
    payload = os.urandom(500_000)

    def exchange():
        with Device(hub) as office, Device(gateway) as sensor:
            office.subscribe("out")
            sensor.subscribe("in")
            sensor.publish("out", payload)
            assert office.receive() == payload
            office.publish("in", payload)
            assert sensor.receive() == payload

    async def host():
        brokers = [
            Broker(configure(hub, {"uplink": listener}, data="hub")),
            Broker(configure(gateway, bridges={"hub": bridge})),
        ]
        for broker in brokers:
            await broker.start()
        try:
            await asyncio.to_thread(exchange)
        finally:
            for broker in reversed(brokers):
                await broker.shutdown()

    asyncio.run(host())


def test_an_operator_manages_an_encrypted_broker_with_access_files():
    port, admin = free_ports(2)
    command("keygen", "keys")
    command("passwd", "passwd", "alice", typed="sécret\n")
    Path("acl").write_bytes("user alice\r\ntopic readwrite 温度/#\r\n".encode())
    access = {"password_file": "passwd", "acl_file": "acl"}
    configure(port, access=access, seal_key_file="keys", admin={"bind": f"{HOST}:{admin}"})
    with serving(port):
        with Device(port, "温度計", login=("alice", "sécret")) as device:
            device.subscribe("温度/#")
            command("publish", "温度/1", "*")
            assert device.receive() == b"*"
        assert "温度計" in command("sessions")
        command("top", "--once")
        command("passwd", "passwd", "alice", typed="other\n")
        command("reload")
        Path("acl").unlink()
        assert "acl" in command("reload", code=1)
        with Device(port, login=("alice", "sécret")) as device:
            assert device.is_refused
        with urlopen(f"http://{HOST}:{admin}/page/users.js", timeout=WAIT_S) as answer:
            assert "javascript" in answer.headers["Content-Type"]
            assert b"user_delete" in answer.read()
    for secret in (Path("keys"), Path("passwd"), DATA / "admin.token"):
        with secret.open("rb") as opened:
            assert native.why_not_private(opened.fileno()) == ""


@pytest.mark.parametrize(
    "arguments", [SERVE, ("amqtt", "-c", "broker.yaml")], ids=["serve", "amqtt"]
)
def test_ctrl_c_stops_the_broker_cleanly(port, arguments, monkeypatch):
    Path("ctrl_c.py").write_text(CTRL_C_PLUGIN, encoding="utf-8")
    monkeypatch.setenv("PYTHONPATH", ".", prepend=os.pathsep)
    configure(port, plugins={"ctrl_c.CtrlC": {}})
    with serving(port, arguments) as broker, Device(port, "device-7") as device:
        device.subscribe("stop")
        assert broker.wait(WAIT_S) == 0
    assert [*DATA.glob("control.*"), *DATA.glob("*-wal"), *DATA.glob("*-shm")] == []


def test_the_amqtt_command_exits_with_1_if_the_broker_cannot_start(port):
    configure(port, access={"password_file": "missing"})
    assert subprocess.call(["amqtt", "-c", "broker.yaml"], timeout=WAIT_S) == 1


def test_the_demo_loses_nothing():
    """The demo also has QoS 2 and a webhook. Its exit code says whether a message was lost."""
    assert json.loads(command("demo", "--seconds", "2", "--rate", "100", "--json"))


@on_windows
def test_a_database_opens_at_a_path_in_the_form_of_a_network_share():
    open_database(Path(rf"\\.\{Path.cwd()}\copy.sqlite"), "sqlite", create=True).close()
    assert Path("copy.sqlite").stat().st_size > 0


@on_windows
def test_the_workspace_of_an_upgrade_admits_the_accounts_of_the_data_directory():
    security = pytest.importorskip("win32security")
    DATA.mkdir()
    everyone = security.ConvertStringSecurityDescriptorToSecurityDescriptor("D:(A;OICI;FA;;;WD)", 1)
    security.SetFileSecurity(str(DATA), security.DACL_SECURITY_INFORMATION, everyone)
    make_directory_for(DATA, DATA / "workspace")
    found = security.GetFileSecurity(str(DATA / "workspace"), security.DACL_SECURITY_INFORMATION)
    assert ";WD)" in security.ConvertSecurityDescriptorToStringSecurityDescriptor(
        found, 1, security.DACL_SECURITY_INFORMATION
    )


@on_windows
def test_the_control_port_needs_a_token_that_other_users_cannot_read(port):
    configure(port)
    with serving(port), (DATA / "control.token").open("rb") as opened:
        assert native.why_not_private(opened.fileno()) == ""
        control_port = int(opened.read().split()[0])
        for path, body in (("api/sessions", b"{}"), ("health/ready", None)):
            with pytest.raises(HTTPError, match="401"):
                urlopen(f"http://{HOST}:{control_port}/{path}", body, WAIT_S)


@on_windows
def test_a_key_file_that_everyone_may_read_is_refused():
    security = pytest.importorskip("win32security")
    command("keygen", "keys")
    everyone = security.ConvertStringSecurityDescriptorToSecurityDescriptor("D:(A;;FA;;;WD)", 1)
    security.SetFileSecurity("keys", security.DACL_SECURITY_INFORMATION, everyone)
    assert "Everyone" in command("serve", "--check-config", "--key-file", "keys", code=1)


@on_windows
@pytest.mark.parametrize(
    "options", ["--shards 2", f"--cluster nats://{HOST} --name a", "--store lmdb"]
)
def test_posix_only_options_are_refused_in_one_line(options):
    (line,) = command("serve", *options.split(), code=1).splitlines()
    assert "not run on Windows" in line
    assert not DATA.exists()
