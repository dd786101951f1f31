"""A FastAPI application with its own broker, which stores each reading of sensors/# in SQLite.

Run `uvicorn web_readings:app`. If `store` raises, the broker retries the reading later.
"""

import sqlite3
from contextlib import closing
from typing import Any

from fastapi import FastAPI

from broker_ext import DurableBroker, InlineMessage

broker = DurableBroker("data", bind="127.0.0.1:1883")
app = FastAPI(lifespan=broker.lifespan)


def sql(statement: str, *values: object) -> list[Any]:
    with closing(sqlite3.connect("readings.db")) as db, db:
        return db.execute(statement, values).fetchall()


sql("CREATE TABLE IF NOT EXISTS readings (id PRIMARY KEY, topic, value, time)")


@broker.handler("readings", "sensors/#")
def store(message: InlineMessage) -> None:
    row = message.id, message.topic, float(message.payload), message.time.isoformat()
    sql("INSERT OR IGNORE INTO readings VALUES (?, ?, ?, ?)", *row)


@app.get("/counts")
def counts() -> dict[str, int]:
    return dict(sql("SELECT topic, count(*) FROM readings GROUP BY topic"))
