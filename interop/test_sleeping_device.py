"""CircuitPython's MiniMQTT runs the manual's recipe for a sleeping device, against a slow disk."""

import socket
import time

import pytest
from paho.mqtt.publish import single

from broker_ext.testing import BackgroundBroker
from storage.disk.store import DurableStore
from tests.support.manual import made_by
from tests.support.waiting import wait_until

minimqtt = pytest.importorskip("adafruit_minimqtt.adafruit_minimqtt")

pytestmark = pytest.mark.campaign

SYNC_S = 0.03
"""About the time that an SD card needs for a sync."""
COMMANDS, FLAG = "devices/7/cmd", "devices/7/stay-awake"


class PromptSockets:
    """Sockets that send at once. Nagle's algorithm would delay the device by more than a sync."""

    def __getattr__(self, name):
        return getattr(socket, name)

    def socket(self, *arguments):
        made = socket.socket(*arguments)
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return made


@pytest.fixture
def broker(monkeypatch):
    commit = DurableStore._commit

    def slow_commit(*arguments):
        time.sleep(SYNC_S)
        return commit(*arguments)

    monkeypatch.setattr(DurableStore, "_commit", slow_commit)
    with BackgroundBroker() as broker:
        wake(broker, lambda *_: None)
        yield broker


def wake(broker, on_message, recv_timeout=20, *, is_clean=False):
    client = minimqtt.MQTT(
        broker=broker.host,
        port=broker.port,
        client_id="device-7",
        socket_pool=PromptSockets(),
        is_ssl=False,
        recv_timeout=recv_timeout,
    )
    if is_clean:
        connect = client.connect
        client.connect = lambda **_: connect(clean_session=True)
    try:
        made_by("sleeping", "wake")(client, on_message, "21.5")
    finally:
        client._close_socket()


def publish(broker, topic, payload, *, retain=False):
    single(topic, payload, qos=1, retain=retain, hostname=broker.host, port=broker.port)


@pytest.mark.parametrize("flag", [[], ["yes"]], ids=["no flag", "flag"])
def test_each_wake_gets_its_command_and_the_retained_flag(broker, flag):
    received = []
    for payload in flag:
        publish(broker, FLAG, payload, retain=True)
    for number in range(6):
        publish(broker, COMMANDS, f"command {number}")
        if number == 3:
            broker.restart()  # the command is read from the disk
        wake(broker, lambda _client, _topic, payload: received.append(payload))
        assert received == [f"command {number}", *flag]
        received.clear()


def test_a_clean_session_gets_the_commands_of_send_in_the_same_wake(broker):
    received = []
    wake(broker, lambda *_: None, is_clean=True)
    wait_until(lambda: not broker.clients())
    for name in "ab":
        broker.send("device-7", name, id=name, topic=COMMANDS, expiry="1h")
    wake(broker, lambda _client, _topic, payload: received.append(payload), is_clean=True)
    assert received == ["a", "b"]
    wait_until(lambda: str(broker.status("b")) == "delivered")


@pytest.mark.linux("TCP_QUICKACK")
@pytest.mark.parametrize("clean", [False, True])
def test_a_reading_that_is_written_in_pieces_is_not_held_back_until_the_close(broker, clean):
    """With an unread flag, the close is a reset, which discards what Nagle has held back."""
    readings = []
    broker.handler("readings", "devices/+/reading")(readings.append)
    publish(broker, FLAG, "yes", retain=True)
    for _ in range(5):
        options = {"client_id": "device-7", "socket_pool": socket, "is_ssl": False}
        client = minimqtt.MQTT(broker=broker.host, port=broker.port, **options)
        client.connect(clean_session=clean)
        client.subscribe(FLAG, qos=0)
        time.sleep(0.01)
        client.publish("devices/7/reading", "21.5", qos=0)
        client.disconnect()
    wait_until(lambda: readings)


def test_minimqtt_times_out_if_its_callback_publishes_with_qos_1(broker):
    def replying(qos):
        return lambda client, _topic, _payload: client.publish("devices/7/reply", "done", qos=qos)

    publish(broker, COMMANDS, "open")
    wake(broker, replying(0))
    publish(broker, COMMANDS, "close")
    with pytest.raises(minimqtt.MMQTTException, match="No data received"):
        wake(broker, replying(1), recv_timeout=2)
