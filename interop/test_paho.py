"""Black-box tests with unmodified paho clients against `amqtt -c broker.yaml`, on both stores.

The broker is a process that is killed and restarted with the same port and data. With
AMQTT_DURABLE_LONG=1 or `--long`, the takeover test runs for a minute instead of seconds.
"""

import os
import random
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import paho.mqtt.client as mqtt
import pytest

from broker_ext.cli.demo.broker import BrokerProcess
from tests.support.device import QUIET_S, Device, Received
from tests.support.ports import HOST
from tests.support.waiting import wait_until

FIGHTERS: Final = 50
IDS: Final = 5


@pytest.fixture(scope="module")
def long_run(request: pytest.FixtureRequest) -> bool:
    wanted = request.config.getoption("--long", default=False)
    return bool(wanted or os.environ.get("AMQTT_DURABLE_LONG"))


@pytest.fixture(scope="module", params=["lmdb", "sqlite"])
def broker(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[BrokerProcess]:
    folder: Path = tmp_path_factory.mktemp(request.param)
    plugins = {
        "amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": True},
        "broker_ext.DurableSessionPlugin": {"data": str(folder / "data"), "store": request.param},
    }
    with BrokerProcess(folder, plugins) as process:
        process.start()
        yield process


class Devices:
    """Makes devices whose ids and topics belong to one test, and disconnects them after it."""

    def __init__(self, broker: BrokerProcess, prefix: str) -> None:
        self.broker = broker
        self.prefix = prefix
        self.made: list[Device] = []

    def __call__(self, name: str, *, clean: bool = False) -> Device:
        device = Device(self.broker.port, f"{self.prefix}-{name}", clean=clean, reconnects=True)
        self.made.append(device)
        return device

    def topic(self, name: str) -> str:
        return f"{self.prefix}/{name}"


@pytest.fixture
def devices(broker: BrokerProcess, request: pytest.FixtureRequest) -> Iterator[Devices]:
    made = Devices(broker, request.node.originalname.removeprefix("test_")[:40])
    if broker.pid is None:
        broker.start()  # a test that failed left it dead
    yield made
    for device in made.made:
        device.disconnect()


def numbered(count: int) -> list[bytes]:
    return [b"%d" % i for i in range(count)]


def test_a_device_resumes_after_disconnect(devices: Devices) -> None:
    device = devices("device").connect().subscribe(devices.topic("#"), qos=2)
    device.disconnect()
    devices("sensor").connect().publish_all(devices.topic("a"), numbered(30), lambda i: 1 + i % 2)
    device.connect()
    wait_until(lambda: len(device.received) >= 30, "not everything arrived")
    device.wait_until_quiet()
    assert device.session_present_flags == [False, True]
    # paho delivers a QoS 2 message only at its PUBREL, so check the order within each QoS.
    for qos in (1, 2):
        assert [got.payload for got in device.received if got.qos == qos] == numbered(30)[
            qos - 1 :: 2
        ]
    assert len(device.received) == 30


@pytest.mark.each_store
def test_a_device_resumes_after_kill_9(broker: BrokerProcess, devices: Devices) -> None:
    device = devices("device").connect().subscribe(devices.topic("+"), qos=1)
    sensor = devices("sensor").connect()
    sensor.publish_all(devices.topic("a"), numbered(10), lambda _: 1)
    device.disconnect()
    sensor.publish_all(devices.topic("a"), numbered(20)[10:], lambda _: 2)
    broker.kill()
    broker.start()
    device.connect()
    wait_until(lambda: len(set(device.payloads)) >= 20, "not everything arrived")
    device.wait_until_quiet()
    assert device.session_present_flags == [False, True]
    assert list(dict.fromkeys(device.payloads)) == numbered(20)
    # Messages that were unacknowledged at the disconnect are resent with DUP.
    again = Counter(device.payloads) - Counter(numbered(20))
    assert all(sum(got.dup for got in device.received if got.payload == p) for p in again)


def test_the_newer_connection_takes_over(devices: Devices) -> None:
    older = devices("device").connect().subscribe(devices.topic("a"), qos=1)
    sensor = devices("sensor").connect()
    sensor.publish_all(devices.topic("a"), [b"first"], lambda _: 1)
    wait_until(lambda: older.payloads == [b"first"], "the older one got nothing")
    older.settle()
    older.paho.reconnect_delay_set(60, 60)  # or it would take the session back
    newer = devices("device").connect()
    wait_until(lambda: not older.is_online, "the older one is still connected")
    sensor.publish_all(devices.topic("a"), [b"second"], lambda _: 1)
    wait_until(lambda: newer.payloads == [b"second"], "the newer one got nothing")
    newer.wait_until_quiet()
    assert newer.session_present_flags == [True]
    assert older.payloads == [b"first"]
    assert newer.payloads == [b"second"]


@pytest.mark.each_store
@pytest.mark.promise("P5")
def test_qos_2_is_exactly_once_over_kill_9(broker: BrokerProcess, devices: Devices) -> None:
    device = devices("device").connect().subscribe(devices.topic("a"), qos=2)
    sensor = devices("sensor").connect()
    # After a failed reconnect, paho would republish in-flight messages. See the page `devices`.
    sensor.paho.on_pre_connect = lambda *_: wait_until(broker._answers, "no broker")
    mids = {sensor.publish(devices.topic("a"), payload, 2) for payload in numbered(150)}
    wait_until(lambda: len(device.received) >= 30, "nothing arrives")
    broker.kill()
    mids |= {sensor.publish(devices.topic("a"), payload, 2) for payload in numbered(300)[150:]}
    broker.start()
    wait_until(lambda: mids <= sensor.acknowledged, "not everything is acknowledged")
    wait_until(lambda: len(device.received) >= 300, "not everything arrived")
    device.wait_until_quiet()
    assert device.payloads == numbered(300)
    assert device.session_present_flags == [False, True]
    assert sensor.session_present_flags == [False, True]


@pytest.mark.thorough
def test_a_backlog_of_a_thousand_messages_survives_kill_9_in_order(
    broker: BrokerProcess, devices: Devices
) -> None:
    device = devices("device").connect().subscribe(devices.topic("#"), qos=1)
    device.disconnect()
    sensor = devices("sensor").connect()
    sensor.publish_all(devices.topic("a"), numbered(1000), lambda _: 1)
    broker.kill()
    broker.start()
    device.connect()
    wait_until(lambda: len(device.received) >= 1000, "not everything arrived")
    device.wait_until_quiet()
    assert device.payloads == numbered(1000)
    assert not any(got.dup or got.retain for got in device.received)


@pytest.mark.thorough
def test_retained_messages_survive(broker: BrokerProcess, devices: Devices) -> None:
    sensor = devices("sensor").connect()
    kept = [sensor.publish(devices.topic(name), b"x", 1, retain=True) for name in "abc"]
    kept.append(sensor.publish(devices.topic("b"), b"", 1, retain=True))
    kept.append(sensor.publish(devices.topic("c"), b"y", 2, retain=True))
    wait_until(lambda: set(kept) <= sensor.acknowledged, "not everything is acknowledged")
    broker.kill()
    broker.start()
    reader = devices("reader", clean=True).connect().subscribe(devices.topic("#"), qos=2)
    wait_until(lambda: len(reader.received) >= 2, "not everything arrived")
    reader.wait_until_quiet()
    assert sorted(reader.received) == [
        Received(devices.topic("a"), b"x", 1, dup=False, retain=True),
        Received(devices.topic("c"), b"y", 2, dup=False, retain=True),
    ]


WILL_CLIENT = """
import sys
import paho.mqtt.client as mqtt
client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, sys.argv[2])
client.will_set(sys.argv[3], b"gone", qos=1)
client.on_connect = lambda *_: print("up", flush=True)
client.connect("127.0.0.1", int(sys.argv[1]))
client.loop_forever()
"""


def test_the_will_of_a_client_that_is_killed_is_published(
    broker: BrokerProcess, devices: Devices
) -> None:
    watcher = devices("watcher").connect().subscribe(devices.topic("will"), qos=1)
    watcher.disconnect()
    process = subprocess.Popen(
        [
            *(sys.executable, "-c", WILL_CLIENT, str(broker.port)),
            *(f"{devices.prefix}-dying", devices.topic("will")),
        ],
        stdout=subprocess.PIPE,
    )
    assert process.stdout is not None
    with process.stdout:
        assert process.stdout.readline() == b"up\n"
        process.kill()
        process.wait()
    watcher.connect()
    wait_until(lambda: bool(watcher.received), "no will")
    watcher.wait_until_quiet()
    assert watcher.payloads == [b"gone"]


@pytest.mark.thorough
def test_session_present_is_set_only_when_a_persistent_session_resumes(
    broker: BrokerProcess, devices: Devices
) -> None:
    seen: list[bool] = []
    for clean, is_killed_before in (
        (False, False),
        (False, False),
        (False, True),
        (True, False),
        (False, False),
        (True, False),
        (True, True),
        (False, False),
    ):
        if is_killed_before:
            broker.kill()
            broker.start()
        device = devices("device", clean=clean).connect()
        device.disconnect()
        seen += device.session_present_flags
    assert seen == [False, True, True, False, False, False, False, False]


class Fighter(threading.Thread):
    """Connects, is kicked out by another with the same id, and comes back at once."""

    def __init__(self, device: Device, over: threading.Event, seed: int) -> None:
        super().__init__(daemon=True)
        self.device = device
        self.over = over
        self.rng = random.Random(seed)  # noqa: S311 - no secret

    def run(self) -> None:
        paho = self.device.paho
        while not self.over.is_set():
            try:
                paho.connect(HOST, self.device.port, keepalive=30)
            except OSError:
                time.sleep(0.05)
                continue
            # until the connection ends; then this thread, not paho, decides to come back
            while paho.loop(timeout=0.2) == mqtt.MQTT_ERR_SUCCESS:
                pass
            self.device.is_online = False
            time.sleep(self.rng.uniform(0.05, 0.5))


@pytest.mark.timeout(300)
@pytest.mark.campaign
def test_constant_takeovers_by_fifty_clients_lose_no_message(
    devices: Devices, *, long_run: bool
) -> None:
    """No message is lost or repeated without DUP, and each client id ends with one owner.

    The subscriptions use QoS 1, because clients that share an id do not share their QoS 2 state.
    """
    topics = [devices.topic(str(i)) for i in range(IDS)]
    for i, topic in enumerate(topics):
        first = devices(str(i)).connect().subscribe(topic, qos=1)
        first.disconnect()
    over = threading.Event()
    fighters = [Fighter(devices(str(i % IDS)), over, seed=i) for i in range(FIGHTERS)]
    for fighter in fighters:
        fighter.start()
    sensor = devices("sensor").connect()
    sent = 0
    mids: set[int] = set()
    end = time.monotonic() + (60.0 if long_run else 4.0)
    while time.monotonic() < end:
        for topic in topics:
            mids.add(sensor.publish(topic, b"%d" % sent, 1 + sent % 2))
        sent += 1
        time.sleep(0.01)
    over.set()
    wait_until(
        lambda: len(mids & sensor.acknowledged) == len(mids), "not everything is acknowledged"
    )

    def owners() -> list[int]:
        return [sum(f.device.is_online for f in fighters[i::IDS]) for i in range(IDS)]

    wait_until(lambda: owners() == [1] * IDS, "not one owner for each id")
    expected = set(numbered(sent))
    for i in range(IDS):
        everybody = [f.device for f in fighters[i::IDS]]

        def arrived(everybody: list[Device] = everybody) -> set[bytes]:
            return {got.payload for device in everybody for got in device.received}

        wait_until(lambda: expected <= arrived(), f"id {i} lost messages")
        # if the publisher itself was cut off, it has sent some QoS 1 messages twice
        new = [
            (got.payload, number, got.qos)
            for number, device in enumerate(everybody)
            for got in device.received
            if not got.dup and (len(sensor.session_present_flags) == 1 or int(got.payload) % 2)
        ]
        counts = Counter(payload for payload, _, _ in new)
        twice = [one for one in new if counts[one[0]] > 1]
        assert not twice, f"delivered twice as if new: (payload, client, QoS) {twice}"
        assert all(all(device.session_present_flags) for device in everybody), (
            "a session was not there"
        )
    time.sleep(QUIET_S)
    assert owners() == [1] * IDS
    for fighter in fighters:
        if fighter.device.is_online:
            fighter.device.settle()
    # everything is acknowledged: whoever comes next gets nothing
    for i in range(IDS):
        last = devices(str(i)).connect()
        last.wait_until_quiet()
        assert last.session_present_flags == [True]
        assert last.received == []
