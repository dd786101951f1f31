"""The source of each application. A program consists of a parser, a driver and a main part."""

from typing import Final

_PARSER: Final = """\
import asyncio, datetime, select, socket, struct, sys, threading
port, address = int(sys.argv[1]), sys.argv[2]

def parse(payload):
    is_bad, number = struct.unpack_from(">II", payload)
    if is_bad:
        raise ValueError("not a reading")
    return number
"""
_JSON_PARSER: Final = """
import json

def parse(payload):
    return json.loads(payload)["number"]
"""
_DRIVERS: Final = {
    "sqlite": """
import sqlite3
db = sqlite3.connect(address, timeout=600, isolation_level=None, check_same_thread=False)
db.execute("PRAGMA synchronous = FULL")
INSERT = "INSERT OR IGNORE INTO readings VALUES (?, ?, ?, ?)"
OUTAGE = sqlite3.OperationalError

def commit_one(row):
    db.execute(INSERT, row)

def commit_all(rows):
    with db:
        db.execute("BEGIN IMMEDIATE")
        db.executemany(INSERT, rows)
""",
    "postgresql": """
import psycopg
INSERT = "INSERT INTO readings VALUES (%s, %s, %s, %s) ON CONFLICT DO NOTHING"
OUTAGE = psycopg.OperationalError

class Connections(threading.local):
    def __init__(self):
        self.db = psycopg.connect(address, autocommit=True)

own = Connections()

def commit_one(row):
    own.db.execute(INSERT, row)

def commit_all(rows):
    with own.db.transaction():
        own.db.cursor().executemany(INSERT, rows)
""",
}
_ONE_STATEMENT: Final = {
    "sqlite": """
def commit_all(rows):
    if rows:
        values = [value for row in rows for value in row]
        db.execute(INSERT + ", (?, ?, ?, ?)" * (len(rows) - 1), values)
""",
    "postgresql": """
ARRAYS = "SELECT * FROM unnest(%b::text[], %b::text[], %b::float[], %b::text[])"
INSERT_ALL = INSERT.replace("VALUES (%s, %s, %s, %s)", ARRAYS)

def commit_all(rows):
    if rows:
        own.db.execute(INSERT_ALL, [list(column) for column in zip(*rows)])
""",
}
_ROWS: Final = """
def row(message):
    return message.id, message.topic, parse(message.payload), message.time.isoformat()

def good_rows(messages):
    for message in messages:
        try:
            yield row(message)
        except ValueError:
            message.reject()
"""
_HANDLER: Final = """
@broker.handler("app", "f/+/up", reject_on=ValueError, wait_on=OUTAGE, {options})
def store(given):
    {body}
"""
_TYPED: Final = """
import dataclasses

@dataclasses.dataclass
class Reading:
    number: int
    celsius: float
    humidity: float
    ok: bool

@broker.handler("app", "f/+/up", payload=Reading, wait_on=OUTAGE, batch=500)
def store(messages):
    commit_all([(one.id, one.topic, one.data.number, one.time.isoformat()) for one in messages])
"""
_SUBSCRIBE: Final = """
async def store():
    async with broker.subscribe("app", "f/+/up", max_inflight=1000) as messages:
        while batch := await messages.batch(1000, timeout=0.5):
            await asyncio.to_thread(commit_all, list(good_rows(batch)))
            for message in batch:
                message.ack()

main = store()
"""
_PAHO: Final = """
import paho.mqtt.client as mqtt

def good_rows(messages):
    for message in messages:
        try:
            number = parse(message.payload)
        except ValueError:
            continue
        now = datetime.datetime.now(datetime.UTC)
        yield f"reading-{number:016}", message.topic, number, now.isoformat()

def subscribe(client):
    client.socket().setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    client.on_subscribe = lambda *_: print("subscribed", flush=True)
    client.subscribe("f/+/up", qos=1)
"""
_USUAL: Final = """
def store(_client, _userdata, message):
    for row in good_rows([message]):
        commit_one(row)

client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "app", clean_session=False)
client.on_message = store
client.connect("127.0.0.1", port, keepalive=600)
subscribe(client)
client.loop_forever()
"""
_EXPERT: Final = """
client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "app", protocol=mqtt.MQTTv5, manual_ack=True)
limits = mqtt.Properties(mqtt.PacketTypes.CONNECT)
limits.SessionExpiryInterval, limits.ReceiveMaximum = 2**32 - 1, 1000
ready = []
client.on_message = lambda _client, _userdata, message: ready.append(message)
client.connect("127.0.0.1", port, keepalive=600, clean_start=False, properties=limits)
subscribe(client)
connection = client.socket()
while client.loop_misc() == mqtt.MQTT_ERR_SUCCESS:
    while len(ready) < 500 and select.select([connection], [], [], 0 if ready else 1)[0]:
        client.loop_read()
    if ready:
        commit_all(list(good_rows(ready)))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)  # PUBACKs share a segment
        for message in ready:
            client.ack(message.mid, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
        ready.clear()
"""


def _handler(body: str, options: str = "") -> str:
    return _ROWS + _HANDLER.format(body=body, options=options)


OWN: Final = {
    "batch": _handler("commit_all(list(good_rows(given)))", "batch=500"),
    "typed": _TYPED,
    "raising": _handler("commit_all([row(message) for message in given])", "batch=500"),
    "handler": _handler("commit_one(row(given))"),
    "concurrent": _handler("commit_one(row(given))", "concurrency=16"),
    "subscribe": _ROWS + _SUBSCRIBE,
}
BESIDE_MOSQUITTO: Final = {"paho": _PAHO + _USUAL, "expert": _PAHO + _EXPERT}
APPLICATIONS: Final = OWN | BESIDE_MOSQUITTO


def source(application: str, database: str, *, one_statement: bool, is_json: bool) -> str:
    """Return the source for a stack, whose argument is the database's address.

    one_statement: insert a list with one statement, instead of ``executemany``.
    is_json: the payloads are JSON, which the application ``typed`` needs.
    """
    driver = _DRIVERS[database] + (_ONE_STATEMENT[database] if one_statement else "")
    return _PARSER + (_JSON_PARSER if is_json else "") + driver + APPLICATIONS[application]
