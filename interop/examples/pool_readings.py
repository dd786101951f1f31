"""A broker whose handler stores each reading of sensors/# in PostgreSQL, also after an outage.

    pip install 'psycopg[binary,pool]'
    DATABASE_URL=postgresql://USER@HOST/DATABASE python pool_readings.py

A single connection stays broken after a restart of PostgreSQL, but a pool replaces its connections.
Meanwhile, `wait_on` keeps the readings queued in order. The database must be up at the start.
"""

import os
from collections.abc import AsyncIterator

import psycopg
from psycopg_pool import AsyncConnectionPool

from broker_ext import DurableBroker, InlineMessage

TABLE = """
CREATE TABLE IF NOT EXISTS readings (id text PRIMARY KEY, topic text, value float, time timestamptz)
"""
INSERT = "INSERT INTO readings VALUES (%s, %s, %s, %s) ON CONFLICT DO NOTHING"

broker = DurableBroker("data", bind="127.0.0.1:1883")
pool: AsyncConnectionPool


@broker.resource
async def database() -> AsyncIterator[None]:
    global pool  # noqa: PLW0603 - a closed pool cannot be opened again, so each start needs its own
    # The pool doubles its delay until reconnect_timeout, so short timeouts speed up a recovery.
    url = os.environ["DATABASE_URL"]
    pool = AsyncConnectionPool(url, open=False, timeout=5, reconnect_timeout=10)
    async with pool:
        async with pool.connection() as db:
            await db.execute(TABLE)
        yield


@broker.handler("readings", "sensors/#", reject_on=ValueError, wait_on=psycopg.OperationalError)
async def store(message: InlineMessage) -> None:
    row = message.id, message.topic, float(message.payload), message.time
    async with pool.connection() as db:  # commits at the end of the block
        await db.execute(INSERT, row)


if __name__ == "__main__":
    broker.run()
