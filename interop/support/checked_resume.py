"""A broker process with a history, and the example programs that resume from it."""

import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import paho.mqtt.client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from broker_ext.cli.demo.broker import BrokerProcess
from broker_ext.client import Follower
from tests.broker_ext.access.deployment import printed
from tests.support.processes import background, run
from tests.support.waiting import TIMEOUT_S, wait_until


@contextmanager
def running(folder, plugins=(), **options):
    ours = {"history_filters": ["sensors/#"], "retain_for": "1h", **options}
    plugins = {
        "amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": True},
        "broker_ext.DurableSessionPlugin": ours,
        **dict(plugins),
    }
    with BrokerProcess(folder, plugins) as broker:
        broker.start()
        yield broker


def command(*arguments):
    ended = run(*arguments)
    assert ended.code == 0, ended.err
    return ended.out


def restore(broker):
    broker.kill()
    command("restore", "backup", "--force")
    broker.start()


def publish(broker, *payloads, topic="sensors/1", qos=1, pairs=()):
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, protocol=mqtt.MQTTv5)
    client.connect("127.0.0.1", broker.port)
    client.loop_start()
    wait_until(client.is_connected)
    properties = Properties(PacketTypes.PUBLISH)
    properties.UserProperty = list(pairs)
    sent = [client.publish(topic, payload, qos, properties=properties) for payload in payloads]
    sent[-1].wait_for_publish(TIMEOUT_S)
    client.disconnect()
    client.loop_stop()


@contextmanager
def program(broker, name):
    """Run an example or a program of the manual, until it is killed at the end of the block."""
    example = Path(__file__).parents[1] / "examples" / name
    text = example.read_text() if example.exists() else printed("followers", name)
    arguments = [sys.executable, "-c", text.replace("1883", str(broker.port))]
    with background(
        arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        yield process


def device_asks_for_its_state(broker, name="device.py"):
    """Run the example device until it requests a resync. Returns its first line of output."""
    with (
        Follower("devices/+/resync", port=broker.port) as requests,
        program(broker, name) as device,
    ):
        next(requests)
        return device.stdout.readline().strip()
