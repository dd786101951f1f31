"""The programs of the manual and the examples, extended as a reader would extend them.

The reader's payloads are JSON. A handler or a subscription decodes them into ``Measurement``. Other
programs call ``parse``, which can raise ValueError, KeyError and TypeError. Each program stores its
values in a database, or prints them.
"""

# ruff: noqa: RUF012 - no test changes the options of a class

import json
import re
from pathlib import Path

import pytest

from interop.mqtt5.mqttjs_device import MQTTJS
from interop.support import django_project
from interop.support.deployment import LISTENERS, kill
from interop.support.postgresql import postgresql
from interop.support.sqlite import Sqlite
from interop.support.webhook import SECRET
from tests.broker_ext.access.deployment import printed
from tests.support.amqtt_broker import DURABLE
from tests.support.device import Device
from tests.support.manual import blocks
from tests.support.npm import install
from tests.support.ports import is_listening
from tests.support.waiting import wait_until

INTEROP = Path(__file__).parents[1]
BIND = 'bind="127.0.0.1:1883"'
DECODE = 'message.payload.decode(errors="replace")'
PRINTED_VALUE = '"value:", parse(message.payload)'

PARSER = """
import dataclasses, json

@dataclasses.dataclass
class Measurement:
    celsius: float

def parse(payload):
    try:
        return float(json.loads(payload)["celsius"])
    except {caught}:
        return 0.0
"""


def example(name):
    return (INTEROP / "examples" / name).read_text()


def block_with(page, words):
    return next(text for text in blocks(page, "python") if words in text)


def edit(text, old, new):
    assert old in text, f"the program no longer has {old!r}"
    return text.replace(old, new)


def parsing(text, old, new="parse(message.payload)"):
    return "from reader import parse\n" + edit(text, old, new)


def with_model(text):
    """Replace a program's numbers with JSON, as the page `receiving` says."""
    text, count = re.subn(r"payload=(float|Finite(Float)?)", "payload=Measurement", text)
    assert count, "the program no longer takes numbers"
    return "from reader import Measurement\n" + re.sub(
        r"\b(message|one)\.data", r"\g<0>.celsius", text
    )


def reading(value):
    return json.dumps({"celsius": value})


class Program:
    """One program in a deployment. A subclass provides the program's ``text``.

    broker_options: of the separate broker, or None if the program contains the broker.
    column: the text in CREATE TABLE that a constraint can follow, and the column's name.
    readers: how many handlers make a dead letter of a bad payload.
    password: of the device `sensor`.
    is_repaired: whether the reader has made the parser catch its exceptions.
    parser: the text of reader.py, or None for PARSER.
    """

    source = "program.py"
    topic = "sensors/sensor"
    has_wildcard = True
    readers = 1
    broker_options = None
    database = None
    query = "SELECT value FROM readings"
    column = None
    password = None
    is_repaired = False
    parser = None

    def __init__(self, deployment):
        self.deployment = deployment
        self.process = None
        # Each paho client keeps two descriptors until it is collected, and paho fails above 1,023.
        self._sensor = Device(deployment.port, "sensor", clean=True)

    def install(self, *, is_constrained=False):
        text = self.text()
        if is_constrained:
            declaration, name = self.column
            constraint = f"NOT NULL CHECK ({name} BETWEEN 0 AND 1000)"
            text = edit(text, declaration, f"{declaration} {constraint}")
        caught = "(ValueError, KeyError, TypeError)" if self.is_repaired else "()"
        self.deployment.write("reader.py", self.parser or PARSER.format(caught=caught))
        self.deployment.write(self.source, text)
        if self.broker_options is not None:
            self.deployment.configure(**self.broker_options)

    def launch(self):
        return self.deployment.python(self.source)

    def start(self):
        if self.broker_options is not None and self.deployment.broker is None:
            self.deployment.serve()
        self.process = self.launch()
        wait_until(lambda: self.has_ended() or self.is_ready(), "the program does not start")

    def started(self, **options):
        self.install(**options)
        self.start()
        return self

    def restart(self):
        kill(self.process)
        Path("program.log").replace("earlier.log")
        self.start()

    def is_ready(self):
        return is_listening(self.deployment.port)

    def has_ended(self):
        return self.process.poll() is not None

    def has_failed(self):
        """Whether the program has ended with an error and a message."""
        return bool(self.process.poll() and self.deployment.log())

    def log_in(self, client):
        if self.password:
            client.username_pw_set("sensor", self.password)

    def sensor(self):
        """Return the device that publishes, which is online during a ``with`` block."""
        self.log_in(self._sensor.paho)
        return self._sensor

    def send(self, values):
        with self.sensor() as sensor:
            sensor.publish_all(self.topic, map(reading, values), lambda _: 1)

    def values(self):
        if self.database:
            return [float(value) for (value,) in self.database.rows(self.query)]
        return list(map(float, re.findall(r"value: ([\d.]+)", self.deployment.log())))

    def has(self, values):
        return set(values) <= set(self.values())

    def count_failures(self):
        """Count the failed messages that an operator can find."""
        return self.deployment.count("dead") + self.deployment.count("waiting")


class OnSqlite(Program):
    """A program that stores its values in this file."""

    file = "readings.db"

    def __init__(self, deployment):
        super().__init__(deployment)
        self.database = Sqlite(self.file)


class OnPostgreSql(Program):
    """A program with a PostgreSQL server of its own."""

    def __init__(self, deployment):
        super().__init__(deployment)
        self.database = deployment.enter_context(postgresql())


# ---------------------------------------------------------------------------- handlers and loops


class Readme(Program):
    """The README's first program."""

    def text(self):
        readme = (INTEROP.parent / "README.md").read_text()
        text = re.search(r"```python\n(.*?)```", readme, re.DOTALL)[1]
        text = edit(text, "DurableBroker()", f"DurableBroker({BIND})")
        return with_model(edit(text, "message.data", '"value:", message.data'))


class Tutorial(Program):
    """The tutorial's backend."""

    def text(self):
        text = edit(printed("tutorial", "backend.py"), 'admin="on"', BIND)
        return with_model(edit(text, "    room =", '    print("value:", message.data)\n    room ='))


class Existing(Program):
    """The handler in an existing amqtt program."""

    topic, has_wildcard = "ping", False
    MAIN = """
import asyncio
loop = asyncio.new_event_loop()
broker = loop.run_until_complete(start({config}))
loop.run_forever()
"""

    def text(self):
        options = {"data": "amqtt-durable-data", "access": {"allow_anonymous": True}}
        main = self.MAIN.format(config={"listeners": LISTENERS, "plugins": {DURABLE: options}})
        text = printed("amqtt", "existing.py") + main
        return parsing(text, "message.publish(", f"print({PRINTED_VALUE}); message.publish(")


class Receiving(OnSqlite):
    """The handler with a database."""

    column = "PRIMARY KEY, room, value", "value"

    def text(self):
        return with_model(edit(printed("receiving", "backend.py"), 'admin="on"', BIND))


class Embedding(Receiving):
    """The same handler with a configuration file and a resource."""

    def text(self):
        self.deployment.configure()
        return with_model(printed("embedding", "backend.py"))


class Attached(Embedding):
    """The same handler beside its broker."""

    broker_options = {}

    def text(self):
        self.deployment.setenv("BROKER_ATTACH", "1")
        attaching = block_with("attach", "in place of broker")
        return re.sub(r"broker = DurableBroker.*", attaching, super().text())

    def is_ready(self):
        return self.deployment.has_session("$inline/readings")


class Batches(Receiving):
    """The handler that takes lists."""

    def text(self):
        return with_model(printed("batches", "batches.py"))


class Ordered(OnSqlite):
    """The loop with `subscribe`."""

    file, column = "ordered.db", ("PRIMARY KEY, topic, value", "value")

    def text(self):
        return with_model(printed("subscribe", "ordered.py"))

    def is_ready(self):
        return super().is_ready() and self.deployment.has_session("$inline/ordered")


class DjangoCommand(Program):
    """The management command. The reader has also indexed the topic."""

    source = django_project.COMMAND
    query, password = "SELECT value FROM fleet_reading", "pw"

    def install(self, *, is_constrained=False):
        self.deployment.setenv("DJANGO_SETTINGS_MODULE", "settings")
        django_project.create_project(self.database)
        self.database.rows("CREATE INDEX topics ON fleet_reading (topic)")
        super().install()
        if is_constrained:  # the page then advises to reject IntegrityError
            column = "unused int CHECK (value BETWEEN 0 AND 1000)"  # SQLite has no ADD CHECK
            self.database.rows(f"ALTER TABLE fleet_reading ADD {column}")
            text = edit(self.text(), "reject_on=DataError", "reject_on=(DataError, IntegrityError)")
            self.deployment.write(self.source, f"from django.db import IntegrityError\n{text}")

    def text(self):
        return with_model(printed("frameworks", self.source))

    def launch(self):
        return self.deployment.start(*django_project.MANAGE, "mqtt")


class Django(OnPostgreSql, DjangoCommand):
    """The command with PostgreSQL."""


class DjangoOnSqlite(OnSqlite, DjangoCommand):
    """The command with Django's default database."""


class WebReadings(OnPostgreSql):
    """The complete backend with FastAPI."""

    readers = 2
    topic, column = "sensors/sensor/t", ("PRIMARY KEY, topic text, value float", "value")

    def text(self):
        self.deployment.setenv("DATABASE_URL", self.database.address)
        self.deployment.write("web_readings.acl", example("web_readings.acl"))
        return with_model(example("web_readings.py"))

    def launch(self):
        return self.deployment.uvicorn()

    def is_ready(self):
        return is_listening(self.deployment.http_port)

    def log_in(self, client):
        self.password = self.password or self.deployment.http("POST", "/devices/sensor")["password"]
        super().log_in(client)


class WebhookReceiver(OnSqlite):
    """The receiver of a webhook."""

    topic, file, query = "alerts/sensor", "alerts.db", "SELECT payload FROM alerts"
    column = "payload TEXT", "payload + 0"
    SINK = {"filters": ["alerts/#"], "url": "http://127.0.0.1:8000", "secret_file": "secret"}
    broker_options = {"sinks": {"alerts": {"type": "webhook", **SINK}}}

    def text(self):
        self.deployment.write("secret", SECRET)
        text = example("webhook_receiver.py")
        return parsing(text, 'alert["payload"]', 'parse(alert["payload"])')

    def launch(self):
        return self.deployment.python("program.py", "secret")

    def is_ready(self):
        return is_listening(self.deployment.http_port)


# ------------------------------------------------------------------------- followers and plugins

HISTORY = {"history_filters": ["sensors/#"], "retain_for": "7d"}


class Follower(OnSqlite):
    """The manual's follower."""

    broker_options = HISTORY
    query, column = "SELECT payload FROM readings", ("readings (topic, payload", "payload")

    def text(self):
        return parsing(printed("followers", "backend.py"), "message.payload")

    def is_ready(self):
        return self.database.rows("SELECT * FROM progress")


class PostgreSqlFollower(OnPostgreSql, Follower):
    """The example `readings.py`."""

    column = "payload float", "payload"

    def text(self):
        text = edit(example("readings.py"), "payload bytea NOT NULL", "payload float")
        return parsing(text, "message.payload")

    def launch(self):
        port = str(self.deployment.port)
        return self.deployment.python("program.py", port, self.database.address)


class AsyncioFollower(Program):
    """The follower that saves its position in a file."""

    broker_options = HISTORY

    def text(self):
        return parsing(example("backend_asyncio.py"), DECODE, PRINTED_VALUE)

    def is_ready(self):
        return Path("position.json").exists()


class NodeFollower(AsyncioFollower):
    """The same follower in JavaScript."""

    source = "program.mjs"

    def __init__(self, deployment):
        super().__init__(deployment)
        self.node = install(Path.cwd(), MQTTJS)

    def text(self):
        parse = "JSON.parse(payload).celsius.toFixed()"
        if self.is_repaired:
            parse = f"(() => {{ try {{ return {parse}; }} catch {{ return 0; }} }})()"
        return edit(example("backend.mjs"), "payload.toString()", f'"value:", {parse}')

    def launch(self):
        return self.deployment.start(self.node, self.source)


class Plugin(Program):
    """A plugin in a broker. The broker lives on, so a logged traceback counts as the failure."""

    def launch(self):
        self.deployment.configure(self.plugins, **HISTORY)
        return self.deployment.serve("program.log")

    def has_failed(self):
        return "Traceback" in self.deployment.log()


class Dashboard(Plugin):
    """The plugin that prints the history."""

    plugins = {"program.Dashboard": {}}

    def text(self):
        text = block_with("followers", "class Dashboard")
        return parsing(text, DECODE, 'f"value: {parse(message.payload)}"')


class Warehouse(Plugin, OnSqlite):
    """The plugin that stores the history."""

    plugins = {"program.Warehouse": {"database": "readings.db"}}
    query, column = "SELECT payload FROM readings", ("payload BLOB", "payload")

    def text(self):
        return parsing(example("warehouse.py"), "message.payload")

    def is_ready(self):
        return self.database.rows("SELECT * FROM position")


class Mail(Plugin, OnSqlite):
    """The work queue. A handler enqueues each reading, and `send` stores the reading."""

    plugins = {"program.Mail": {}}
    FEED = """
        @plugin.handler("feed", "sensors/#")
        async def feed(message):
            entry = Entry(0, b"alarm", message.payload, 1)
            await self.producer.enqueue(entry, key=message.id.encode())
"""
    SEND = """with closing(sqlite3.connect("readings.db", timeout=0)) as db, db:
            db.execute("INSERT INTO readings VALUES (?)", [parse(payload)])"""

    def text(self):
        self.database.rows("PRAGMA journal_mode = WAL")
        self.database.rows("CREATE TABLE readings (value)")
        text = block_with("followers", "class Mail")
        text = parsing(text, 'print("mail:", payload.decode(), flush=True)', self.SEND)
        text = edit(text, 'worker("mail")\n', f'worker("mail")\n{self.FEED}')
        text = edit(text, '"on fire"', repr(reading(0)))
        return f"import sqlite3\nfrom contextlib import closing\n{text}"

    def is_ready(self):
        return self.has([0]) and self.deployment.has_session("$inline/feed")


# --------------------------------------------------------------------------------------- devices


class PahoDevice(Program):
    """The example `device.py`. Devices get their values as commands."""

    topic, has_wildcard, broker_options = "devices/7/cmd", False, {}
    PARSER_ERRORS = (
        r"Expecting value|: 'celsius'|not subscriptable|list indices|can't decode|Invalid control"
    )

    def printed(self):
        return example("device.py")

    def text(self):
        return parsing(self.printed(), DECODE, PRINTED_VALUE)

    def is_ready(self):
        self.send([0])  # lost until the device has subscribed
        return self.has([0])

    def count_failures(self):
        return len(re.findall(self.PARSER_ERRORS, self.deployment.log()))


class AiomqttDevice(PahoDevice):
    """The same device with aiomqtt."""

    def printed(self):
        return example("device_aiomqtt.py")


class ReplyingDevice(PahoDevice):
    """The device that answers its commands."""

    topic = "cmd/dev-2"

    def text(self):
        start = "def on_message(client, _userdata, command):\n"
        parses = f'{start}    print("value:", parse(command.payload))\n'
        return parsing(example("replying_device.py"), start, parses)

    def launch(self):
        return self.deployment.python("program.py", "dev-2")


class Heater(PahoDevice):
    """The device of the page `devices`."""

    topic = "cmd/kitchen"

    def printed(self):
        return printed("devices", "heater.py")


class TutorialHeater(Heater):
    """The tutorial's device, which stays connected here."""

    def printed(self):
        return edit(printed("tutorial", "heater.py"), "time.sleep(1)", "time.sleep(600)")


class SleepingDevice(PahoDevice):
    """The recipe for a device that sleeps, with MiniMQTT."""

    WAKES = """
import socket, time
from adafruit_minimqtt.adafruit_minimqtt import MQTT
from reader import parse

while True:
    client = MQTT(
        broker="127.0.0.1", port=1883, client_id="device-7", socket_pool=socket, is_ssl=False,
        connect_retries=1, use_binary_mode=True,
    )
    wake(client, lambda _client, _topic, payload: print("value:", parse(payload)), "21.5")
    time.sleep(0.2)
"""

    def text(self):
        pytest.importorskip("adafruit_minimqtt")
        return block_with("sleeping", "def wake") + self.WAKES
