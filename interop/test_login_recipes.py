"""A device with a valid login poses as another device, under each login recipe of the manual.

Each recipe stops the impostor, or links to the remedy. Then the remedy must stop the impostor.
"""

import hashlib
import http.server
import json
import queue
import threading
from contextlib import contextmanager
from pathlib import Path

import paho.mqtt.client as mqtt
import pytest
import yaml

from interop.support import manual_programs as programs
from interop.support.deployment import LISTENERS, deployment, kill
from interop.support.manual_programs import block_with, edit, example
from interop.support.sqlite import rows
from tests.broker_ext.access.deployment import printed, read, users
from tests.support.amqtt_broker import DURABLE
from tests.support.manual import PAGES, sh
from tests.support.ports import is_listening
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.campaign

__all__ = ["deployment"]

CLIENT_ID, TOPIC = "client id", "topic"
LINKS = {CLIENT_ID: "#tie-client-ids-to-users)", TOPIC: "(acl.md)"}
REMEDIES = {CLIENT_ID: {"client_ids": {"*": ["%u"]}}, TOPIC: {"acl_file": "acl"}}


# Each recipe starts its broker, and returns a function that gives a client the login of `sensor`.


def with_password(password):
    return lambda client: client.username_pw_set("sensor", password)


def serve(deployment, text):
    deployment.write("passwd", users("sensor"))
    deployment.write("broker.yaml", yaml.safe_dump({"listeners": LISTENERS} | yaml.safe_load(text)))
    deployment.serve()


def password_file(deployment):
    serve(deployment, printed("logins", "broker.yaml"))
    return with_password("pw")


def login_function(deployment):
    deployment.write("program.py", printed("users", "login.py"))
    deployment.python("program.py")
    wait_until(lambda: is_listening(deployment.port))
    digest = hashlib.sha256(b"pw").hexdigest()
    rows("fleet.db", f"INSERT INTO devices VALUES ('sensor', '{digest}')")  # noqa: S608
    return with_password("pw")


def django(deployment):
    return programs.Django(deployment).started().log_in


def web_readings(deployment):
    return programs.WebReadings(deployment).started().log_in


class LoginBackend(http.server.BaseHTTPRequestHandler):
    """Admits the user `sensor`, whatever the client id is."""

    def do_POST(self):
        login = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"ok": login["username"] == "sensor"}).encode())


def http_login(deployment):
    address = "127.0.0.1", deployment.http_port
    server = deployment.enter_context(http.server.ThreadingHTTPServer(address, LoginBackend))
    threading.Thread(target=server.serve_forever).start()
    deployment.callback(server.shutdown)
    serve(deployment, printed("users", "http-login.yaml"))
    return with_password("pw")


def token(deployment):
    sh(edit(printed("tokens", "a key and a token"), "sensor-1", "sensor"))
    serve(deployment, printed("tokens", "tokens.yaml"))
    return with_password(read("token").strip())


def create_certificates():
    script = printed("tls", "a CA and two certificates, for a first try (OpenSSL 3)")
    sh(edit(edit(script, "sensor-1", "sensor"), "DNS:localhost", "IP:127.0.0.1"))


def certificate(deployment):
    create_certificates()
    serve(deployment, edit(printed("tls", "mtls.yaml"), "1883", "0"))
    return lambda client: client.tls_set("ca.crt", "sensor.crt", "sensor.key")


def secure_yaml(deployment):
    def log_in(client):
        client.tls_set("ca.crt")
        client.username_pw_set("sensor", "pw")

    create_certificates()
    text = edit(example("secure.yaml"), 'sensor: ["sensors/#"]', 'sensor: ["sensors/sensor"]')
    serve(deployment, text.replace("cert.pem", "server.crt").replace("key.pem", "server.key"))
    return log_in


def authentication_method(deployment):
    properties = mqtt.Properties(mqtt.PacketTypes.CONNECT)
    properties.AuthenticationMethod, properties.AuthenticationData = "TOKEN", b"open sesame"
    deployment.write("program.py", edit(block_with("mqtt", "class Token"), "alice", "sensor"))
    deployment.configure({"program.Token": {}})
    deployment.serve()
    return lambda _client: properties


RECIPES = {
    # the recipe's page and heading, and what the recipe leaves open
    password_file: ("logins", "", {TOPIC}),
    login_function: ("users", "A login function", {TOPIC}),
    http_login: ("users", "Login over HTTP", {CLIENT_ID, TOPIC}),
    django: ("frameworks", "Django", {TOPIC}),
    web_readings: ("frameworks", "FastAPI", set()),
    token: ("tokens", "", {CLIENT_ID}),
    certificate: ("tls", "", {CLIENT_ID}),
    secure_yaml: ("access", "Authentication plugins", {CLIENT_ID}),
    authentication_method: ("mqtt", "Authentication methods", {CLIENT_ID, TOPIC}),
}


@contextmanager
def connected(port, client_id, log_in):
    """Provide an MQTT 5 client, and a function that says whether the next answer is a refusal."""
    answers = queue.Queue()
    client = mqtt.Client(
        mqtt.CallbackAPIVersion.VERSION2,
        client_id,
        protocol=mqtt.MQTTv5,
        reconnect_on_failure=False,
    )
    client.on_connect = client.on_publish = lambda *arguments: answers.put(arguments[3])
    client.connect("127.0.0.1", port, properties=log_in(client))
    client.loop_start()
    try:
        yield client, lambda: answers.get(timeout=TIMEOUT_S).is_failure
    finally:
        client.disconnect()
        client.loop_stop()


def open_to_an_impostor(port, log_in):
    """Return what `sensor` can use of the device `other`."""
    with connected(port, "other", log_in) as (_, is_refused):
        found = set() if is_refused() else {CLIENT_ID}
    with connected(port, "sensor", log_in) as (client, is_refused):
        assert not is_refused()
        client.publish("sensors/sensor", programs.reading(1), qos=1)
        assert not is_refused()
        client.publish("sensors/other", programs.reading(1), qos=1)
        return found if is_refused() else found | {TOPIC}


@pytest.mark.parametrize("recipe", RECIPES)
def test_impostor(deployment, recipe):
    page, heading, left_open = RECIPES[recipe]
    deployment.write("acl", printed("acl", "acl"))
    log_in = recipe(deployment)
    assert open_to_an_impostor(deployment.port, log_in) == left_open

    text = (PAGES / f"{page}.md").read_text()
    section = text.split(f"\n## {heading}\n")[1].split("\n## ")[0] if heading else text
    assert [what for what in left_open if LINKS[what] not in section] == []

    if deployment.broker is not None:  # the remedies are options of `broker.yaml`
        config = yaml.safe_load(read("broker.yaml"))
        for what in left_open:
            config["plugins"][DURABLE].setdefault("access", {}).update(REMEDIES[what])
        Path("broker.yaml").write_text(yaml.safe_dump(config))
        kill(deployment.broker)
        deployment.serve()
        assert open_to_an_impostor(deployment.port, log_in) == set()
