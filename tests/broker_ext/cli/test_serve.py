"""`serve` as a real process: its output, its handling of signals, and start-up errors."""

import contextlib
import os
import queue
import resource
import signal
import socket
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path
from urllib.request import urlopen

import pytest
from websockets.exceptions import WebSocketException
from websockets.sync.client import connect
from websockets.typing import Subprotocol

from broker_ext.admin.client import call
from broker_ext.wire import Publish, encode
from tests.support.certificates import make_certificate
from tests.support.mqtt import CONNACK
from tests.support.processes import COMMAND, START_S, Serving, executed, run, serving
from tests.support.waiting import wait_until

pytestmark = pytest.mark.thorough

CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01a"
IPV6 = socket.has_ipv6


@pytest.mark.main_path
@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param(["--store", "mysql"], id="store"),
        pytest.param(["--durability", "hope"], id="durability"),
        pytest.param(["--log-level", "loud"], id="level"),
        pytest.param(["--no-such-option"], id="option"),
        pytest.param(["surplus"], id="argument"),
    ],
)
def test_wrong_arguments_are_exit_code_2(arguments: list[str]) -> None:
    assert run("serve", *arguments).code == 2


@pytest.mark.main_path
def test_without_a_command_there_is_help() -> None:
    ended = run()
    assert "serve" in ended.out + ended.err
    assert "demo" in ended.out + ended.err


@pytest.mark.parametrize("bind", [":1883", "0.0.0.0:1883", "[::]:1883", "192.0.2.1"])
def test_a_public_listener_without_authentication_is_refused_in_one_line(
    tmp_path: Path, bind: str
) -> None:
    ended = run("serve", "--bind", bind, "--data", str(tmp_path / "data"))
    assert ended.code == 1
    assert ended.err.startswith("amqtt-durable: refusing to listen on ")
    assert ended.err.count("\n") == 1
    assert not (tmp_path / "data").exists()


@pytest.mark.main_path
def test_serve_prints_its_address_data_directory_and_store(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with serving(
        *("--data", str(data), "--bind", "127.0.0.1:0"),
        *("--store", "sqlite", "--durability", "os", "--admin", "127.0.0.1:0"),
    ) as broker:
        assert broker.line.startswith("listening on 127.0.0.1:")
        line, _, page = broker.line.partition("; page ")
        assert line.endswith(f" (tcp); data {data}; store sqlite; durability os")
        with urlopen(f"{page}/health/ready") as answer:  # noqa: S310 - it is http
            assert answer.status == 200
        with broker.connect() as client:
            client.sendall(CONNECT)
            assert client.recv(4) == CONNACK


@pytest.mark.campaign
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="it needs /dev/full")
def test_serve_starts_while_the_disk_of_its_log_is_full(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", "systemd")
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    arguments = "serve", "--bind", "127.0.0.1:0", "--admin", "off"
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd,
        Path("/dev/full").open("w") as log,
    ):
        systemd.bind("systemd")
        systemd.settimeout(START_S)
        process = executed(*arguments, out=log.fileno(), err=log.fileno())
        try:
            assert systemd.recv(1000).startswith(b"READY=1")
            assert call(Path("amqtt-durable-data"), "figures")["writing"]
            process.send_signal(signal.SIGTERM)
            assert process.wait(START_S) == 0
        finally:
            process.kill()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_stops_serve_with_code_0_while_a_client_is_connected(
    tmp_path: Path, number: int
) -> None:
    arguments = ("--data", str(tmp_path / "data"), "--bind", "127.0.0.1:0")
    with serving(*arguments, start=executed) as broker:
        with broker.connect() as client:
            client.sendall(CONNECT)
            assert client.recv(4) == CONNACK
            assert broker.signal(number) == 0
            assert client.recv(1) == b""
        assert "Traceback" not in broker.err.read()


@pytest.mark.parametrize("store", ["lmdb", "sqlite"])
def test_a_second_broker_on_the_same_data_directory_is_refused(tmp_path: Path, store: str) -> None:
    arguments = ("--data", str(tmp_path / "data"), "--bind", "127.0.0.1:0", "--store", store)
    with serving(*arguments) as broker:
        ended = run("serve", *arguments)
        assert ended.code == 1
        assert ended.err.startswith("amqtt-durable: the broker cannot start: ")
        assert str(broker.process.pid) in ended.err
        assert ended.err.count("\n") == 1
        assert broker.signal(signal.SIGTERM) == 0
    with serving(*arguments):
        pass  # the first broker has released the directory


def unprivileged(*arguments, out, err):
    """Start `amqtt-durable` so that file modes apply, even to root."""
    prefix = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []
    if prefix and subprocess.call(["env", *prefix, "true"]):
        pytest.skip("root needs setpriv")
    return subprocess.Popen([*prefix, *COMMAND, *arguments], stdout=out, stderr=err)


@pytest.mark.unix_socket
def test_the_control_socket_of_another_user_is_replaced_only_after_a_kill(tmp_path):
    """The mode 0 stands in for the other owner."""
    place, path = ("--data", str(tmp_path), "--bind", "127.0.0.1:0"), tmp_path / "control.sock"
    with serving(*place):
        path.chmod(0)
        before = path.stat()
        assert run("serve", *place, start=unprivileged).code == 1
        assert path.stat() == before
    with serving(*place, start=unprivileged):
        assert call(tmp_path, "sessions")["sessions"] == []


def test_a_port_in_use_is_reported_in_one_line(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        bind = f"127.0.0.1:{taken.getsockname()[1]}"
        ended = run("serve", "--bind", bind, "--data", str(tmp_path / "data"))
    assert ended.code == 1
    assert "Traceback" not in ended.err
    line = ended.err.splitlines()[-1]
    assert line.startswith("amqtt-durable: the broker cannot start: ")
    assert line.endswith("address already in use")


def test_an_unknown_option_is_reported_in_one_line(tmp_path: Path) -> None:
    config = tmp_path / "broker.yaml"
    config.write_text("plugins: {broker_ext.DurableSessionPlugin: {no_such_setting: 1}}")
    ended = run("serve", "--bind", "127.0.0.1:0", "--config", str(config), "--data", str(tmp_path))
    assert ended.code == 1
    assert "no_such_setting" in ended.err
    assert ended.err.count("\n") == 1


def test_command_line_options_are_merged_with_the_configuration_file(tmp_path: Path) -> None:
    config = tmp_path / "broker.yaml"
    config.write_text(
        "listeners:\n"
        "  default: {type: tcp, bind: '0.0.0.0:1883'}\n"
        "  web: {type: ws, bind: '127.0.0.1:0'}\n"
        "plugins:\n"
        "  - amqtt.plugins.authentication.AnonymousAuthPlugin: {allow_anonymous: false}\n"
        "  - broker_ext.DurableSessionPlugin:\n"
        "      store: sqlite\n"
        "      access: {listeners: {web: {allow_anonymous: true}}}\n"
    )
    data = tmp_path / "data"
    options = ("--bind", "127.0.0.1:0", "--data", str(data), "--admin", "off")
    with serving("--config", str(config), *options) as broker:
        assert "page" not in broker.line
        assert "(tcp), 127.0.0.1:" in broker.line
        assert f"(ws); data {data}; store sqlite; " in broker.line
        with broker.connect() as client:
            client.sendall(CONNECT)
            assert client.recv(4) == b"\x20\x02\x00\x05"  # the file wants a user name


@pytest.mark.skipif(not IPV6, reason="no IPv6 here")
def test_ipv6_loopback(tmp_path: Path) -> None:
    with serving("--data", str(tmp_path / "data"), "--bind", "[::1]:0") as broker:
        assert broker.line.startswith("listening on [::1]:")
        broker.connect().close()


def test_a_second_signal_ends_a_shutdown_that_hangs_with_code_1(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "hanging.py").write_text(
        "import asyncio\n"
        "from amqtt.plugins.base import BasePlugin\n"
        "class Hanging(BasePlugin):\n"
        "    async def on_broker_pre_shutdown(self):\n"
        "        print('hangs', flush=True)\n"
        "        await asyncio.Event().wait()\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    config = tmp_path / "broker.yaml"
    config.write_text("plugins: {hanging.Hanging: {}}")
    arguments = ("--config", str(config), "--bind", "127.0.0.1:0", "--data", str(tmp_path / "d"))
    with serving(*arguments, start=executed) as broker:
        broker.process.send_signal(signal.SIGTERM)
        assert broker.out.readline() == "hangs\n"
        assert broker.signal(signal.SIGTERM) == 1


@pytest.mark.parametrize(("store", "file"), [("sqlite", "history.sqlite"), ("lmdb", "history.mdb")])
def test_a_corrupt_database_or_the_wrong_store_kind_is_reported_with_advice(
    tmp_path: Path, store: str, file: str
) -> None:
    (tmp_path / file).write_bytes(b"garbage " * 4096)
    at = ("--data", str(tmp_path), "--bind", "127.0.0.1:0")
    ended = run("serve", *at, "--store", store)
    assert ended.code == 1
    told = f"amqtt-durable: the broker cannot start: {tmp_path}: {file} cannot be used: "
    assert ended.err.startswith(told)
    assert "Restore it from a backup, or move the directory away" in ended.err
    other = "lmdb" if store == "sqlite" else "sqlite"
    ended = run("serve", *at, "--store", other)
    assert ended.code == 1
    assert f"`amqtt-durable migrate --from {store} --to {other}`" in ended.err


def test_a_new_data_directory_is_private_and_an_existing_one_keeps_its_mode(tmp_path: Path) -> None:
    with serving("--data", str(tmp_path / "a" / "data"), "--bind", "127.0.0.1:0"):
        assert (tmp_path / "a" / "data").stat().st_mode & 0o777 == 0o700
    (tmp_path / "open").mkdir(mode=0o755)
    with serving("--data", str(tmp_path / "open"), "--bind", "127.0.0.1:0"):
        assert (tmp_path / "open").stat().st_mode & 0o777 == 0o755


def is_accepted(broker: Serving) -> bool:
    """Try to connect once. Closed connections may still be ahead in the accept queue."""
    try:
        with broker.connect() as client:
            client.sendall(CONNECT)
            return client.recv(4) == CONNACK
    except ConnectionError:
        return False


def is_accepted_as_websocket(broker: Serving) -> bool:
    address = "ws://{}:{}".format(*broker.address)
    try:
        with connect(address, subprotocols=[Subprotocol("mqtt")]) as websocket:
            websocket.send(CONNECT)
            return websocket.recv() == CONNACK
    except ConnectionError, WebSocketException:
        return False


@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="the limit is another process's")
@pytest.mark.parametrize(
    ("kind", "is_served"), [("tcp", is_accepted), ("ws", is_accepted_as_websocket)]
)
def test_running_out_of_file_descriptors_is_logged_once_and_the_broker_recovers(
    tmp_path: Path, kind: str, is_served: Callable[[Serving], bool]
) -> None:
    config, data = tmp_path / "config.yaml", tmp_path / "data"
    config.write_text(
        f"listeners: {{default: {{type: {kind}, bind: '127.0.0.1:0'}}}}\n"
        "plugins: {broker_ext.DurableSessionPlugin: {access: {allow_anonymous: true}}}"
    )
    options = ("--config", str(config), "--data", str(data), "--durability", "os")
    with serving(*options) as broker, contextlib.ExitStack() as strangers:
        process = broker.process
        log: queue.Queue[str] = queue.Queue()
        reader = threading.Thread(target=lambda: [log.put(line) for line in broker.err])
        reader.start()
        _, hard = resource.prlimit(process.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (60, hard))
        for _ in range(100):
            strangers.enter_context(broker.connect())
        while " ERROR " not in (said := log.get(timeout=START_S)):
            pass
        assert "no file descriptors are left for more clients (the limit is 60" in said
        # Some descriptors are reserved, so that the control socket still works.
        assert run("figures", "--data", str(data)).code == 0
        strangers.close()
        wait_until(lambda: call(data, "figures")["connections"] == 0, "they are still there")
        wait_until(lambda: is_served(broker), "nobody is accepted")
        assert run("figures", "--data", str(data)).code == 0
        assert broker.signal(signal.SIGTERM) == 0
        reader.join()
        rest = [log.get() for _ in range(log.qsize())]
        assert [line for line in rest if "descriptors" in line or "accept()" in line] == []


def test_a_tls_client_that_publishes_while_the_broker_stops_reads_every_acknowledgement(
    tmp_path: Path,
) -> None:
    certificate, config = make_certificate(tmp_path), tmp_path / "config.yaml"
    tls = f"ssl: true, certfile: {certificate.certfile}, keyfile: {certificate.keyfile}"
    config.write_text(f"listeners: {{default: {{type: tcp, bind: '127.0.0.1:0', {tls}}}}}")
    publish = encode(Publish(2, b"a", 1, bytes(10_000)))
    with serving("--config", str(config), "--data", str(tmp_path / "data")) as broker:
        client = certificate.client.wrap_socket(broker.connect(), server_hostname="localhost")
        client.sendall(CONNECT)
        assert client.recv(4) == CONNACK
        client.sendall(200 * publish)
        broker.process.send_signal(signal.SIGTERM)
        client.sendall(500 * publish)
        answers = b""
        while data := client.recv(65_536):
            answers += data
        client.close()
        assert broker.process.wait(START_S) == 0
        assert f"published={len(answers) // 4} " in broker.err.read()
