"""A backend gets one receipt for every command across kills. Also runs `examples/commands.py`."""

import json
import re
import shutil
import subprocess
import sys
import textwrap
import threading
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Final

import paho.mqtt.client as mqtt
import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from typer.testing import CliRunner

from broker_ext.cli import app
from broker_ext.client import Commander
from interop.support.fleet import FleetDevice, running
from tests.support.ports import free_port
from tests.support.processes import Serving, serving
from tests.support.waiting import wait_until

pytestmark = pytest.mark.thorough

EXAMPLE: Final = Path(__file__).parent / "examples" / "commands.py"
TIMEOUT_S: Final = 40.0
DEVICES: Final = 100
KILLS: Final = 5
ROUNDS: Final = 10
"""In each round, each device gets a command."""
LEAVING: Final = range(10)
"""These devices leave after the first round, and never return."""
RESET: Final = 10
"""This device is offline from the second round until its session is reset."""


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


class Observer:
    """A plain paho backend, which keeps all that it hears.

    outcomes: the receipt of each command, by its id.
    """

    def __init__(self, port):
        self.events = []
        self.outcomes = {}
        self.receipts = Counter()
        self.client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "backend", protocol=mqtt.MQTTv5)
        self.client.reconnect_delay_set(1, 1)
        self.client.on_connect = lambda client, *_: client.subscribe("$events/#", qos=2)
        self.client.on_message = self._received
        subscribed = threading.Event()
        self.client.on_subscribe = lambda *_: subscribed.set()
        persistent = Properties(PacketTypes.CONNECT)
        persistent.SessionExpiryInterval = 0xFFFFFFFF
        self.client.connect("127.0.0.1", port, clean_start=False, properties=persistent)
        self.client.loop_start()
        subscribed.wait()

    def _received(self, _client, _userdata, message):
        event = json.loads(message.payload)
        if command := str(getattr(message.properties, "CorrelationData", b""), "utf-8"):
            self.receipts[command] += 1
            self.outcomes[command] = event
        else:
            self.events.append(event)

    def send(self, device, payload):
        command = uuid.uuid4().hex
        properties = Properties(PacketTypes.PUBLISH)
        properties.CorrelationData = command.encode()
        self.client.publish(f"cmd/{device}", payload, qos=2, properties=properties)
        return command

    def close(self):
        self.client.disconnect()
        self.client.loop_stop()

    def of_kind(self, kind: str) -> list[dict[str, Any]]:
        return [e for e in self.events if e["event"] == kind and e["client_id"] != "backend"]


@pytest.mark.campaign
def test_the_backend_knows_what_became_of_1000_commands_over_five_kills(
    serve: Any, tmp_path: Path
) -> None:
    sent: dict[str, FleetDevice] = {}

    def send_round() -> None:
        sent.update({backend.send(device.name, b"reboot"): device for device in devices})

    with ExitStack() as stack, ExitStack() as process:
        port = process.enter_context(serve()).port
        backend = stack.enter_context(closing(Observer(port)))
        devices = [FleetDevice(n, port, 5 if n in LEAVING else 3600) for n in range(DEVICES)]
        stack.enter_context(running(devices))
        wait_until(lambda: all(device.is_subscribed for device in devices), timeout_s=TIMEOUT_S)
        send_round()
        wait_until(lambda: len(backend.outcomes) == DEVICES, timeout_s=TIMEOUT_S)
        for number in (*LEAVING, RESET):
            devices[number].is_wanted = False
        wait_until(
            lambda: len(backend.of_kind("disconnected")) == len(LEAVING) + 1, timeout_s=TIMEOUT_S
        )
        for kill in range(KILLS):
            known = len(backend.outcomes)
            send_round()
            if kill < ROUNDS - KILLS - 1:
                send_round()
            wait_until(lambda: len(backend.outcomes) >= known + 30 + 10 * kill, timeout_s=TIMEOUT_S)  # noqa: B023
            if kill == 2:
                forget = ["forget", devices[RESET].name, "--data", str(tmp_path / "data")]
                assert CliRunner().invoke(app, forget).exit_code == 0
                devices[RESET].is_wanted = True
            process.close()  # SIGKILL, in the middle of the commands
            process.enter_context(serve())
        wait_until(lambda: len(backend.outcomes) == len(sent), timeout_s=TIMEOUT_S)
        for device in devices:
            device.is_wanted = False
        wait_until(lambda: len(backend.of_kind("expired")) == len(LEAVING), timeout_s=TIMEOUT_S)
        wait_until(
            lambda: not any(device.client.socket() for device in devices), timeout_s=TIMEOUT_S
        )
        unheard = backend.send("nobody", b"")
        wait_until(lambda: unheard in backend.outcomes, timeout_s=TIMEOUT_S)
        assert backend.outcomes[unheard]["reason"] == "no_subscriber"
        wait_until(
            lambda: len(backend.of_kind("disconnected")) == len(backend.of_kind("connected")),
            timeout_s=TIMEOUT_S,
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


def assert_each_connection_ends(events: list[dict[str, Any]], devices: list[FleetDevice]) -> None:
    by_client = defaultdict(list)
    for event in events:
        if "connection" in event:
            by_client[event["client_id"]].append(event)
    for device in devices:
        begins, ends = by_client[device.name][::2], by_client[device.name][1::2]
        assert {event["event"] for event in begins} == {"connected"}
        assert {event["event"] for event in ends} == {"disconnected"}
        assert [event["connection"] for event in begins] == [e["connection"] for e in ends]
        assert len(begins) >= len(device.present)  # a kill may lose a CONNACK
    assert any(event.get("reason") == "crash" for event in events)


def example(folder, port, *devices):
    """The command line of a copy of the example, whose journal is beside it."""
    return [sys.executable, shutil.copy(EXAMPLE, folder), str(port), *devices]


def test_the_example_runs_as_printed(serve, tmp_path):
    with serve() as broker, running([device := FleetDevice(1, broker.port)]):
        wait_until(lambda: device.is_subscribed, timeout_s=TIMEOUT_S)
        command = example(tmp_path, broker.port, "dev-1", "dev-2")
        printed = subprocess.check_output(command, text=True, timeout=TIMEOUT_S)
    assert printed == "dev-1 delivered\ndev-2 dropped (no_subscriber)\n"


def test_the_example_leaves_the_commands_of_another_program_in_the_journal(serve, tmp_path):
    with serve() as broker, Commander(tmp_path / "commands.db", port=broker.port) as other:
        other.send("dev-1", "open", id="order-17")
        command = example(tmp_path, broker.port, "dev-2")
        printed = subprocess.check_output(command, text=True, timeout=TIMEOUT_S)
        assert printed == "dev-2 dropped (no_subscriber)\n"
        assert [command.id for command in other.commands()] == ["order-17"]


def test_the_example_resumes_after_it_and_the_broker_are_killed(serve, tmp_path):
    with ExitStack() as stack, ExitStack() as process:
        port = process.enter_context(serve()).port
        awake, asleep = FleetDevice(1, port, qos=2), FleetDevice(2, port, qos=2)
        stack.enter_context(running([awake, asleep]))
        wait_until(lambda: awake.is_subscribed and asleep.is_subscribed, timeout_s=TIMEOUT_S)
        asleep.is_wanted = False
        wait_until(lambda: asleep.client.socket() is None, timeout_s=TIMEOUT_S)
        with subprocess.Popen(example(tmp_path, port, "dev-2", *["dev-1"] * 300)) as backend:
            wait_until(lambda: len(awake.seen) >= 20, timeout_s=TIMEOUT_S)
            backend.kill()
        process.close()
        process.enter_context(serve())
        asleep.is_wanted = True
        printed = subprocess.check_output(example(tmp_path, port), text=True, timeout=TIMEOUT_S)
        first, *others = printed.splitlines()
        wait_until(
            lambda: asleep.seen and len(awake.seen) >= len(others), timeout_s=TIMEOUT_S
        )  # PUBREL follows
    assert first == "dev-2 delivered"
    assert others == ["dev-1 delivered"] * len(awake.seen)
    assert {*awake.seen.values(), *asleep.seen.values()} == {1}
