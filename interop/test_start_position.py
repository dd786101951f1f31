"""A plain paho client reads the history from a position that it sends in SUBSCRIBE.

The position is in User Properties. The broker is `amqtt -c broker.yaml`, on both stores.
"""

import queue
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import paho.mqtt.client as mqtt
import pytest
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.subscribeoptions import SubscribeOptions

from broker_ext.cli.demo.broker import BrokerProcess
from tests.support.waiting import REPLY_TIMEOUT_S

pytestmark = pytest.mark.campaign


@pytest.fixture(params=["sqlite", "lmdb"])
def broker(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[BrokerProcess]:
    plugins = {
        "amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": True},
        "broker_ext.DurableSessionPlugin": {
            "data": str(tmp_path / "data"),
            "store": request.param,
            "history_filters": ["sensors/#"],
            "retain_for": 3600,
        },
    }
    process = BrokerProcess(tmp_path, plugins)
    process.start()
    yield process
    process.kill()


class Reader:
    """An ETL job without a session. subacks: (code, properties). got: (payload, position)."""

    def __init__(self, port: int) -> None:
        self.subacks: queue.Queue[tuple[int, Any]] = queue.Queue()
        self.got: queue.Queue[tuple[bytes, dict[str, str]]] = queue.Queue()
        self.acknowledged: queue.Queue[int] = queue.Queue()
        self.paho = mqtt.Client(CallbackAPIVersion.VERSION2, "etl", protocol=mqtt.MQTTv5)
        self.paho.on_subscribe = self._on_subscribe
        self.paho.on_message = self._on_message
        self.paho.on_publish = lambda *args: self.acknowledged.put(args[2])
        self.paho.connect("127.0.0.1", port)
        self.paho.loop_start()

    def _on_subscribe(self, _c: Any, _u: Any, _mid: int, reasons: Any, properties: Any) -> None:
        self.subacks.put((reasons[0].value, properties))

    def _on_message(self, _client: Any, _userdata: Any, message: mqtt.MQTTMessage) -> None:
        pairs = getattr(message.properties, "UserProperty", [])
        self.got.put((message.payload, dict(pairs)))

    def ask(self, *pairs: tuple[str, str]) -> tuple[int, Any]:
        properties = Properties(PacketTypes.SUBSCRIBE)
        properties.UserProperty = list(pairs)
        options = SubscribeOptions(qos=1, retainHandling=2)
        self.paho.subscribe("sensors/#", options=options, properties=properties)
        return self.subacks.get(timeout=REPLY_TIMEOUT_S)

    def publish(self, *payloads: bytes) -> None:
        for payload in payloads:
            self.paho.publish("sensors/1", payload, qos=1)
        for _ in payloads:
            self.acknowledged.get(timeout=REPLY_TIMEOUT_S)

    def read(self, count: int) -> list[tuple[bytes, dict[str, str]]]:
        return [self.got.get(timeout=REPLY_TIMEOUT_S) for _ in range(count)]

    def close(self) -> None:
        self.paho.disconnect()
        self.paho.loop_stop()


def test_a_reader_resumes_from_its_saved_position_after_kill_9(broker: BrokerProcess) -> None:
    publisher = Reader(broker.port)
    publisher.publish(*(b"%d" % n for n in range(10)))
    publisher.close()
    reader = Reader(broker.port)
    assert reader.ask(("previous-count", "4"))[0] == 1
    got = reader.read(4)
    assert [payload for payload, _ in got] == [b"6", b"7", b"8", b"9"]
    position = got[1][1]
    reader.close()
    broker.kill()
    broker.start()
    reader = Reader(broker.port)
    asked = (
        ("resume-generation", position["generation"]),
        ("resume-position", position["position"]),
    )
    assert reader.ask(*asked)[0] == 1
    assert [payload for payload, _ in reader.read(2)] == [b"8", b"9"]
    reader.publish(b"live")
    ((payload, live),) = reader.read(1)
    assert payload == b"live"
    assert int(live["position"]) > int(position["position"])
    reader.close()


def test_a_position_of_another_generation_is_refused_with_409(broker: BrokerProcess) -> None:
    reader = Reader(broker.port)
    code, properties = reader.ask(("resume-generation", "0" * 32), ("resume-position", "0"))
    assert code == 0x83
    assert properties.ReasonString == "resume: 409 generation-changed"
    assert ("resume", "409 generation-changed") in properties.UserProperty
    reader.close()
