"""An end-to-end test of a fleet with logins, commands, readings and a flooding client.

The broker and both backends are killed along the way. Each command and reading must arrive once.
"""

import json
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import jwt
import paho.mqtt.client as mqtt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from broker_ext.admin.client import call
from interop.support.fleet import FLEET_TIMEOUT_S, FleetDevice, running
from interop.support.postgresql import READINGS, postgresql
from tests.support.ports import free_port
from tests.support.processes import COMMAND, ProcessGroup
from tests.support.waiting import wait_until

pytestmark = pytest.mark.campaign

DATA = Path("data")
DEVICES, ROUNDS = 100, 6
ISSUER = "https://login.example.com"

CONFIGURATION = f"""
plugins:
  broker_ext.DurableSessionPlugin:
    data: {DATA}
    events: true
    receipts: ["cmd/#"]
    history_filters: ["sensors/#"]
    retain_for: 1h
    rate_limit:
      messages_per_second: 20
      users: {{backend: off}}
    access:
      password_file: passwd
      acl_file: acl
      jwt: {{key_file: issuer.pub, issuer: "{ISSUER}", audience: mqtt}}
"""
ACL = """
user backend
topic write cmd/#
topic read sensors/#
topic read $events/#

pattern read cmd/%u
pattern write sensors/%u
"""
BACKEND = """
import json, os, sys
import paho.mqtt.client as mqtt
from broker_ext.client import Commander

port, devices, rounds = map(int, sys.argv[1:])
client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "backend", protocol=mqtt.MQTTv5)
client.username_pw_set(os.environ["MQTT_USER"], os.environ["MQTT_PASSWORD"])
with Commander("commands.db", port=port, client=client) as commander:
    for round in range(rounds):
        names = [f"dev-{number}" for number in range(devices + 1)]  # the last does not exist
        for sent in [commander.send(name, "measure", id=f"{name}:{round}") for name in names]:
            commander.outcome(sent)
    print(json.dumps({one.id: str(one) for one in commander.commands()}))
"""


class Sensor(FleetDevice):
    """Answers each command with a reading, which is the command's id."""

    def _received(self, client, userdata, message):
        super()._received(client, userdata, message)
        client.publish(f"sensors/{self.name}", bytes(message.properties.CorrelationData), qos=2)


def new_issuer():
    """Write the public key of an issuer, and return a function that makes its tokens."""
    key = Ed25519PrivateKey.generate()
    form = serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    Path("issuer.pub").write_bytes(key.public_key().public_bytes(*form))
    claims = {"iss": ISSUER, "aud": "mqtt", "exp": int(time.time()) + 3600}
    return lambda user: jwt.encode({**claims, "sub": user}, jwt.Key.load(key, "EdDSA"))


def new_password(user):
    return call(DATA, "user_add", user=user)["password"]


@contextmanager
def flooding(port):
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "runaway")
    client.username_pw_set("runaway", new_password("runaway"))
    client.reconnect_delay_set(1, 1)
    client.max_queued_messages_set(1000)
    client.connect("127.0.0.1", port)
    client.loop_start()
    stop = threading.Event()

    def flood():
        while not stop.wait(0.002):
            client.publish("sensors/runaway", bytes(100), qos=1)

    thread = threading.Thread(target=flood)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        client.disconnect()
        client.loop_stop()


def is_named(client_id):
    found = call(DATA, "problems")
    problems = {(one["client_id"], one["kind"]) for one in found["problems"]}
    return (client_id, "throttled") in problems and found["publishers"][0]["client_id"] == client_id


@pytest.mark.parametrize("shards", [(), ("--shards", 2)], ids=["one", "shards"])
def test_a_backend_knows_every_outcome_and_has_every_reading_once(tmp_path, monkeypatch, shards):
    monkeypatch.chdir(tmp_path)
    for name, text in {"broker.yaml": CONFIGURATION, "acl": ACL, "passwd": ""}.items():
        Path(name).write_text(text)
    new_token, port = new_issuer(), free_port()
    commands = [f"dev-{number}:{n}" for number in range(DEVICES) for n in range(ROUNDS)]
    serve = "serve", "--config", "broker.yaml", "--bind", f"127.0.0.1:{port}", "--admin", "off"

    def stored():
        rows = database.rows("SELECT payload FROM readings WHERE topic != 'sensors/runaway'")
        return Counter(payload.decode() for (payload,) in rows)

    def seen():
        return sum(len(sensor.seen) for sensor in sensors)

    with ExitStack() as stack:
        database = stack.enter_context(postgresql())
        broker = stack.enter_context(closing(ProcessGroup(*COMMAND, *serve, *shards)))
        assert broker.process.stdout.readline().startswith(b"listening on")

        login = {"MQTT_USER": "backend", "MQTT_PASSWORD": new_password("backend")}
        sensors = [Sensor(number, port, qos=2) for number in range(DEVICES)]
        for number, sensor in enumerate(sensors):
            new_secret = new_token if number % 2 else new_password
            sensor.client.username_pw_set(sensor.name, new_secret(sensor.name))
        readings = ProcessGroup(sys.executable, READINGS, port, database.address, **login)
        stack.enter_context(closing(readings))
        stack.enter_context(running(sensors))
        wait_until(
            lambda: all(sensor.is_subscribed for sensor in sensors), timeout_s=FLEET_TIMEOUT_S
        )
        wait_until(lambda: database.rows("SELECT * FROM progress"), timeout_s=FLEET_TIMEOUT_S)
        stack.enter_context(flooding(port))

        backend = ProcessGroup(sys.executable, "-c", BACKEND, port, DEVICES, ROUNDS, **login)
        stack.enter_context(closing(backend))
        for n, victims in enumerate([[backend], [broker], [readings], [broker, backend]]):
            wait_until(lambda: seen() >= n * DEVICES + 50, timeout_s=FLEET_TIMEOUT_S)  # noqa: B023 - in the middle of a round
            for victim in victims:
                victim.restart()
        outcomes = json.loads(backend.process.stdout.readline())
        wait_until(lambda: len(stored()) == len(commands), timeout_s=FLEET_TIMEOUT_S)
        wait_until(lambda: is_named("runaway"), timeout_s=FLEET_TIMEOUT_S)

        missing = {f"dev-{DEVICES}:{n}": "dropped (no_subscriber)" for n in range(ROUNDS)}
        assert outcomes == dict.fromkeys(commands, "delivered") | missing
        assert sum((sensor.seen for sensor in sensors), Counter()) == Counter(commands)
        assert stored() == Counter(commands)
