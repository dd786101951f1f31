"""A FastAPI application with its own broker, which stores every reading of sensors/# in SQLite.

Run `uvicorn web_readings:app`. After a crash, the last readings may be stored twice.
"""

import asyncio
from contextlib import asynccontextmanager

import aiosqlite
from amqtt.broker import Broker
from fastapi import FastAPI, Request

from broker_ext import DurableSessionPlugin, MessagesLost, StoreUnavailable

OPTIONS = {"data": "data", "access": {"allow_anonymous": True}}
CONFIG = {
    "listeners": {"default": {"bind": "127.0.0.1:1883"}},
    "plugins": {"broker_ext.DurableSessionPlugin": OPTIONS},
}


async def store_readings(plugin, db):
    while True:
        try:
            async with plugin.subscribe("readings", ["sensors/#"]) as messages:
                async for message in messages:
                    row = message.topic, message.payload, message.time.isoformat()
                    await db.execute("INSERT INTO readings VALUES (?, ?, ?)", row)
                    await db.commit()
                    message.ack()
                return  # the broker has shut down
        except MessagesLost as loss:
            print("readings are missing:", loss)
        except (aiosqlite.OperationalError, StoreUnavailable) as error:
            # An uncaught exception would stop the broker, but leave the web server running.
            print("cannot store readings, trying again:", error, flush=True)
            await db.rollback()
            await asyncio.sleep(1)


@asynccontextmanager
async def lifespan(_app):
    async with aiosqlite.connect("readings.db") as db, asyncio.TaskGroup() as tasks:
        await db.execute("CREATE TABLE IF NOT EXISTS readings (topic, payload, time)")
        broker = Broker(CONFIG)
        await broker.start()
        storing = tasks.create_task(store_readings(DurableSessionPlugin.of(broker), db))
        try:
            yield {"db": db}
        finally:
            storing.cancel()
            await broker.shutdown()


app = FastAPI(lifespan=lifespan)


@app.get("/counts")
async def counts(request: Request):
    query = "SELECT topic, count(*) FROM readings GROUP BY topic"
    return dict(await request.state.db.execute_fetchall(query))
