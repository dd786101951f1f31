"""The backend of `examples/commands.py` knows what became of every command, whatever fails."""

from __future__ import annotations

import re
import runpy
import select
import subprocess
import sys
import textwrap
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import paho.mqtt.client as mqtt
import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from typer.testing import CliRunner

from broker_ext.cli import app
from tests.broker_ext.cli.processes import Serving, serving
from tests.programs import free_port

EXAMPLE: Final = Path(__file__).parent / "examples" / "commands.py"
PATIENCE_S: Final = 40.0
DEVICES: Final = 100
KILLS: Final = 5
ROUNDS: Final = 10
"""In each round, each device gets a command."""
LEAVING: Final = range(10)
"""These devices leave after the first round, and never return."""
RESET: Final = 10
"""This device is offline from the second round until its session is reset."""


def wait_until(is_done: Callable[[], object]) -> None:
    end_s = time.monotonic() + PATIENCE_S
    while not is_done():
        assert time.monotonic() < end_s, "it does not happen"
        time.sleep(0.01)


@pytest.fixture
def serve(tmp_path: Path) -> Callable[[], AbstractContextManager[Serving]]:
    """Starts the broker with the options that the example prints. It is killed at the end."""
    printed = re.search(r"^    plugins:\n(?:      .*\n)+", EXAMPLE.read_text(), re.MULTILINE)
    assert printed is not None
    config = tmp_path / "broker.yaml"
    config.write_text(textwrap.dedent(printed[0]))
    place = "--data", str(tmp_path / "data"), "--bind", f"127.0.0.1:{free_port()}"

    @contextmanager
    def start() -> Iterator[Serving]:
        with serving("--config", str(config), *place) as broker:
            log = threading.Thread(target=broker.err.read)  # a full pipe would stop the log
            log.start()
            try:
                yield broker
            finally:
                broker.process.kill()
                log.join()

    return start


class Device:
    """A paho client with a persistent session.

    seen: the ids of the commands that it has received.
    present: Session Present of each CONNACK.
    """

    def __init__(self, number: int, port: int, expiry_s: int = 3600) -> None:
        self.name = f"dev-{number}"
        self.seen: set[str] = set()
        self.present: list[bool] = []
        self.is_subscribed = False
        self.is_wanted = True
        self.client: Any = mqtt.Client(
            mqtt.CallbackAPIVersion.VERSION2, self.name, protocol=mqtt.MQTTv5
        )
        self.client.on_connect = self._connected
        self.client.on_subscribe = lambda *_: setattr(self, "is_subscribed", True)
        self.client.on_message = self._received
        session = Properties(PacketTypes.CONNECT)
        session.SessionExpiryInterval = expiry_s
        self.client.connect_async("127.0.0.1", port, clean_start=False, properties=session)

    def _connected(self, client: Any, _userdata: object, flags: Any, *_: object) -> None:
        self.present.append(flags.session_present)
        self.is_subscribed = False
        client.subscribe(f"cmd/{self.name}", qos=1)

    def _received(self, _client: object, _userdata: object, message: Any) -> None:
        self.seen.add(message.properties.CorrelationData.decode())


@contextmanager
def running(devices: list[Device]) -> Iterator[None]:
    """Drive all devices in one thread. Each connects whenever it ``is_wanted``, or is cut off."""
    stop = threading.Event()

    def drive() -> None:
        while not stop.is_set():
            sockets = {}
            for device in devices:
                client = device.client
                if client.socket() is None and device.is_wanted:
                    with suppress(OSError):  # the broker is down
                        client.reconnect()
                elif client.socket() is not None and not device.is_wanted:
                    client.disconnect()
                if client.socket() is not None:
                    sockets[client.socket()] = client
            for readable in select.select(list(sockets), [], [], 0.02)[0]:
                sockets[readable].loop_read()
            for client in sockets.values():
                if client.want_write():
                    client.loop_write()

    thread = threading.Thread(target=drive)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        for device in devices:
            device.client.disconnect()


class Witness(runpy.run_path(str(EXAMPLE))["Backend"]):  # type: ignore[misc]
    """The example's backend, which also keeps all that it hears."""

    def __init__(self, port: int) -> None:
        self.events: list[dict[str, Any]] = []
        self.receipts: Counter[str] = Counter()
        super().__init__(port)

    def on_event(self, event: dict[str, Any]) -> None:
        self.events.append(event)

    def on_receipt(self, command: str, receipt: dict[str, Any]) -> None:
        self.receipts[command] += 1
        super().on_receipt(command, receipt)

    def of_kind(self, kind: str) -> list[dict[str, Any]]:
        return [e for e in self.events if e["event"] == kind and e["client_id"] != "backend"]


def test_the_backend_knows_what_became_of_1000_commands_over_five_kills(
    serve: Any, tmp_path: Path
) -> None:
    sent: dict[str, Device] = {}

    def send_round() -> None:
        sent.update({backend.send(device.name, b"reboot"): device for device in devices})

    with ExitStack() as stack, ExitStack() as process:
        port = process.enter_context(serve()).port
        backend = stack.enter_context(closing(Witness(port)))
        devices = [Device(n, port, 5 if n in LEAVING else 3600) for n in range(DEVICES)]
        stack.enter_context(running(devices))
        wait_until(lambda: all(device.is_subscribed for device in devices))
        send_round()
        wait_until(lambda: len(backend.outcomes) == DEVICES)
        for number in (*LEAVING, RESET):
            devices[number].is_wanted = False
        wait_until(lambda: len(backend.of_kind("disconnected")) == len(LEAVING) + 1)
        for kill in range(KILLS):
            known = len(backend.outcomes)
            send_round()
            if kill < ROUNDS - KILLS - 1:
                send_round()
            wait_until(lambda: len(backend.outcomes) >= known + 30 + 10 * kill)  # noqa: B023
            if kill == 2:
                forget = ["forget", devices[RESET].name, "--data", str(tmp_path / "data")]
                assert CliRunner().invoke(app, forget).exit_code == 0
                devices[RESET].is_wanted = True
            process.close()  # SIGKILL, in the middle of the commands
            process.enter_context(serve())
        wait_until(lambda: len(backend.outcomes) == len(sent))
        for device in devices:
            device.is_wanted = False
        wait_until(lambda: len(backend.of_kind("expired")) == len(LEAVING))
        wait_until(lambda: not any(device.client.socket() for device in devices))
        assert backend.wait(backend.send("nobody", b""), PATIENCE_S)["reason"] == "no_subscriber"
        wait_until(
            lambda: len(backend.of_kind("disconnected")) == len(backend.of_kind("connected"))
        )

    assert len(sent) == ROUNDS * DEVICES == 1000
    assert set(backend.receipts.values()) == {1}
    reasons: Counter[str] = Counter()
    for command, device in sent.items():
        receipt = backend.outcomes[command]
        assert (receipt["event"] == "delivered") == (command in device.seen), receipt
        assert receipt["topic"] == f"cmd/{device.name}"
        reasons[receipt.get("reason", "delivered")] += 1
    assert {"delivered", "session_expired", "session_reset"} <= reasons.keys()

    (reset,) = backend.of_kind("reset")
    assert (reset["client_id"], reset["code"]) == (devices[RESET].name, 410)
    assert 0 < reset["messages"] <= reasons["session_reset"]
    assert devices[RESET].present[:2] == [False, False]
    assert {e["client_id"] for e in backend.of_kind("expired")} == {f"dev-{n}" for n in LEAVING}
    assert_each_connection_ends(backend.events, devices)


def assert_each_connection_ends(events: list[dict[str, Any]], devices: list[Device]) -> None:
    by_client = defaultdict(list)
    for event in events:
        if "connection" in event:
            by_client[event["client_id"]].append(event)
    for device in devices:
        begins, ends = by_client[device.name][::2], by_client[device.name][1::2]
        assert {event["event"] for event in begins} == {"connected"}
        assert {event["event"] for event in ends} == {"disconnected"}
        assert [event["connection"] for event in begins] == [e["connection"] for e in ends]
        assert len(begins) >= len(device.present)  # a kill may take a CONNACK
    assert any(event.get("reason") == "crash" for event in events)


def test_the_example_runs_as_printed(serve: Any) -> None:
    with serve() as broker, running([device := Device(1, broker.port)]):
        wait_until(lambda: device.is_subscribed)
        command = [sys.executable, str(EXAMPLE), str(broker.port), "dev-1", "dev-2"]
        printed = subprocess.check_output(command, text=True, timeout=PATIENCE_S)
    assert printed == "dev-1 delivered\ndev-2 no_subscriber\n"
