"""The page `standalone` as printed, with the programs of the guides on commands and followers.

Only the directories, the addresses and the operating system user are replaced. The test starts the
command of the systemd unit itself.
"""

import os
import re
import sys
from contextlib import closing
from pathlib import Path

import paho.mqtt.client as mqtt
import pytest
from paho.mqtt import MQTTException, publish

from broker_ext.client import Commander
from interop.support.fleet import FLEET_TIMEOUT_S
from interop.support.postgresql import READINGS, postgresql
from tests.broker_ext.access.deployment import printed, program
from tests.support.manual import blocks, sh
from tests.support.ports import free_port
from tests.support.processes import COMMAND, ProcessGroup
from tests.support.waiting import wait_until

INTEROP = Path(__file__).parent

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(300)]


class Server:
    """The server of the guide, in the working directory."""

    def __init__(self):
        self.port, self.tls_port = free_port(), free_port()

    def localized(self, text):
        replacements = {
            "/etc/amqtt-durable": "etc",
            "/var/lib/amqtt-durable": "data",
            "-o amqtt": f"-o {os.getuid()}",
            "-g amqtt": f"-g {os.getgid()}",
            "chown amqtt": f"chown {os.getuid()}",
            "mqtt.example.com": "localhost",
            'bind: ":': 'bind: "127.0.0.1:',
            "1883": str(self.port),
            "8883": str(self.tls_port),
            "8080": "0",
        }
        pattern = "|".join(map(re.escape, replacements))
        return re.sub(pattern, lambda found: replacements[found[0]], text)

    def block(self, name):
        return self.localized(printed("standalone", name))

    def publish(self, user, topic, client_id=None):
        """Publish the user's name over TLS."""
        publish.single(
            topic,
            user,
            qos=1,
            hostname="localhost",
            port=self.tls_port,
            client_id=client_id or user,
            auth={"username": user, "password": password(user)},
            tls={"ca_certs": "ca.crt"},
        )


def password(user):
    return dict(line.split(":") for line in Path("credentials").read_text().split())[user]


@pytest.fixture
def server(tmp_path, monkeypatch):
    program("openssl")
    monkeypatch.chdir(tmp_path)
    server = Server()
    sh(printed("tls", "a CA and two certificates, for a first try (OpenSSL 3)"))
    for name in ("broker.yaml", "send_command.py"):
        Path(name).write_text(server.block(name))
    sh(server.block("Install the configuration"))
    unit = server.localized((INTEROP / "deploy" / "amqtt-durable.service").read_text())
    arguments = re.search(r"(?m)^ExecStart=\S+ (.*)", unit)[1].split()
    with closing(ProcessGroup(*COMMAND, *arguments)) as broker:
        line = broker.process.stdout.readline()
        assert re.match(rb"listening on \S+ \(tcp\), \S+ \(tcp with TLS\);", line)
        yield server


def test_commands_and_replies_work_with_the_production_configuration(server):
    program("mosquitto_sub")
    sh("exec > output\n" + server.block("Test the broker"))
    assert Path("output").read_text() == blocks("standalone", "text")[-1]

    login = {"MQTT_PORT": str(server.port), "MQTT_PASSWORD": password("dev-2")}
    command = sys.executable, INTEROP / "examples" / "replying_device.py"
    with closing(ProcessGroup(*command, "dev-1", **login)) as refused:
        assert refused.process.stdout.readline() == b"refused: Bad user name or password\n"
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "billing", protocol=mqtt.MQTTv5)
    client.username_pw_set("backend", password("backend"))
    device = ProcessGroup(*command, "dev-2", **login)
    with (
        closing(device),
        Commander("billing.db", port=server.port, client=client, replies="replies/+") as commander,
    ):
        assert device.process.stdout.readline() == b"subscribed\n"
        sent = commander.send("dev-2", "open", response_topic="replies/dev-2")
        assert commander.reply(sent, timeout=FLEET_TIMEOUT_S) == b"done: open"


def test_the_backend_needs_one_of_its_client_ids(server):
    program("mosquitto_sub")
    login = f"-u backend -P '{password('backend')}'"
    subscribe = f"mosquitto_sub -h 127.0.0.1 -p {server.port} {login} -t 'sensors/#' -E"
    sh(f"! {subscribe}")
    sh(f"{subscribe} -i follower-debug")


def test_readings_wait_for_the_backend_and_devices_are_confined(server):
    with pytest.raises(MQTTException, match="Not authorized"):
        publish.single("sensors/dev-1", hostname="127.0.0.1", port=server.port, client_id="dev-1")
    with pytest.raises(MQTTException, match="Not authorized"):
        server.publish("dev-1", "sensors/dev-1", client_id="commander")

    login = {"MQTT_USER": "backend", "MQTT_PASSWORD": password("backend")}
    with postgresql() as database:
        command = sys.executable, READINGS, server.port, database.address
        with closing(ProcessGroup(*command, **login)):
            wait_until(lambda: database.rows("SELECT * FROM progress"), timeout_s=FLEET_TIMEOUT_S)
        server.publish("dev-2", "sensors/dev-1")
        server.publish("dev-1", "sensors/dev-1")
        with closing(ProcessGroup(*command, **login)):
            wait_until(lambda: database.rows("SELECT * FROM readings"), timeout_s=FLEET_TIMEOUT_S)
        assert database.rows("SELECT * FROM readings") == [("sensors/dev-1", b"dev-1")]
