"""A FastAPI backend with its own broker: device logins, readings, presence and commands.

    amqtt-durable docs fleet.acl > fleet.acl
    uvicorn web_readings:app

`POST /devices/lamp` returns a password. The device logs in with `lamp` as its user name and client
id, publishes numbers to sensors/lamp, and subscribes to cmd/lamp with QoS 1.
The HTTP routes have no authentication, so add yours before you expose them.
"""

import hashlib
import json
import secrets
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from typing import Annotated, Any

from fastapi import FastAPI, Path

from broker_ext import DurableBroker, InlineMessage

Device = Annotated[str, Path(pattern=r"^[\w-]{1,64}$")]
SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS devices (name PRIMARY KEY, digest);
CREATE TABLE IF NOT EXISTS readings (id PRIMARY KEY, topic, value, time);
CREATE TABLE IF NOT EXISTS receipts (id PRIMARY KEY, state);
"""


def sql(statement: str, *values: object) -> list[Any]:
    with closing(sqlite3.connect("readings.db")) as db, db:
        return db.execute(statement, values).fetchall()


def digest(password: str) -> str:
    return hashlib.sha256(password.encode()).hexdigest()  # safe only for long random passwords


def check(user: str, password: str, client_id: str) -> bool:
    found = sql("SELECT 1 FROM devices WHERE name = ? AND digest = ?", user, digest(password))
    return bool(found) and client_id == user


broker = DurableBroker(
    "data", bind="127.0.0.1:1883", login=check, access={"acl_file": "fleet.acl"}, receipts=["cmd/#"]
)
app = FastAPI(lifespan=broker.lifespan)


@broker.resource
async def database() -> AsyncIterator[None]:
    with closing(sqlite3.connect("readings.db")) as db:
        db.executescript(SCHEMA)
        yield  # without an open connection, SQLite would checkpoint after each statement


@broker.handler("readings", "sensors/#", reject_on=ValueError, wait_on=sqlite3.OperationalError)
def store(message: InlineMessage) -> None:
    row = message.id, message.topic, float(message.payload), message.time.isoformat()
    sql("INSERT OR IGNORE INTO readings VALUES (?, ?, ?, ?)", *row)


@broker.handler(
    "receipts", "$events/delivered/+", "$events/dropped/+", wait_on=sqlite3.OperationalError
)
def store_receipt(message: InlineMessage) -> None:
    receipt, key = json.loads(message.payload), message.correlation_data
    if key and receipt["client_id"] in (None, receipt["topic"].removeprefix("cmd/")):
        sql("INSERT OR IGNORE INTO receipts VALUES (?, ?)", key.hex(), receipt["event"])


@app.post("/devices/{device}")
def register(device: Device) -> dict[str, str]:
    password = secrets.token_urlsafe()
    sql("INSERT OR REPLACE INTO devices VALUES (?, ?)", device, digest(password))
    return {"password": password}


@app.get("/online")
def online() -> list[str]:
    return sorted(broker.clients())


@app.get("/counts")
def counts() -> dict[str, int]:
    return dict(sql("SELECT topic, count(*) FROM readings GROUP BY topic"))


@app.post("/devices/{device}/commands", status_code=202)
async def send_command(device: Device, payload: str) -> dict[str, str]:
    key = secrets.token_bytes(16)
    await broker.publish(f"cmd/{device}", payload, expiry=3600, correlation_data=key)
    return {"id": key.hex()}


@app.get("/commands/{command_id}")
def read_receipt(command_id: str) -> dict[str, str]:
    found = sql("SELECT state FROM receipts WHERE id = ?", command_id)
    return {"state": found[0][0] if found else "no receipt"}
