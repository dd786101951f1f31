"""Builds and imports Mosquitto's persistence file."""

import io
from contextlib import closing
from pathlib import Path
from struct import pack

from broker_ext.mosquitto.database import MAGIC, QUEUED, MosquittoDatabase
from broker_ext.mosquitto.plan import NEVER, Plan
from storage.maintenance.files import silent
from tests.support.processes import run

NOW_S = 1_800_000_000


def imported(port, content, *flags, more=""):
    Path("mosquitto.db").write_bytes(content)
    conf = f"listener {port} 127.0.0.1\nallow_anonymous true\npersistence true\n{more}"
    Path("mosquitto.conf").write_text(conf)
    ended = run("import-mosquitto", "mosquitto.conf", "--data", "data", *flags)
    assert Path("mosquitto.db").read_bytes() == content
    return ended


def chunk(kind, *parts):
    return pack(">II", kind, sum(map(len, parts))) + b"".join(parts)


def database(*chunks, is_final=True):
    return MAGIC + pack(">II", 0, 6) + chunk(1, pack("8xBB6x", is_final, 8)) + b"".join(chunks)


def message(number, topic, qos=1, expires_at=0):
    payload = b"%d" % number
    sizes = pack(">I6xH2xBx", len(payload), len(topic), qos)
    return chunk(2, pack("=qq", number, expires_at), sizes, topic, payload)


def client(name, user=b"", port=0, expiry_s=NEVER, expires_at=0, padding=4):
    fields = pack(">IHHHH", expiry_s, 0, len(name), port, len(user))
    return chunk(6, pack("=q", expires_at), fields, bytes(padding), name, user)


def queued(name, number, qos=1, state=QUEUED):
    fields = pack(">HHBBBB", number % 7 + 1, len(name), qos, state, 0, 1)  # packet ids collide
    return chunk(3, pack("=q", number), fields, name)


def subscribed(name, topic_filter, qos=1):
    return chunk(5, pack(">4xHHB3x", len(name), len(topic_filter), qos), name, topic_filter)


def planned(content, verifies=None):
    plan = Plan(MosquittoDatabase(io.BytesIO(content), "db"), verifies or {}, None, NOW_S * 1000)
    with closing(plan):
        plan.make(silent)
        in_flight = [one for session in plan.sessions.values() for one in plan.in_flight(session)]
        return plan, [*plan.history(), *plan.retained()], in_flight
