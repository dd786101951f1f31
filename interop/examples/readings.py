"""Stores each message of sensors/# in PostgreSQL exactly once, in batches.

    pip install 'psycopg[binary]'
    python readings.py PORT postgresql://USER@HOST/DATABASE [--skip-gaps]

If the broker has deleted readings that this program needs, the program exits. With --skip-gaps, it
reports the gap and continues with the oldest stored reading after the gap.

A copy for other topics needs its own NAME, because followers that share a position skip messages.
To change FILTER and keep the position, first delete the row of NAME in the table `followers`.

It logs in with MQTT_USER and MQTT_PASSWORD of the environment, if they are set. It ends at any
error of the database: have systemd or Kubernetes start it again. The broker needs

    plugins:
      amqtt.plugins.authentication.AnonymousAuthPlugin: {allow_anonymous: true}
      broker_ext.DurableSessionPlugin: {history_filters: ["sensors/#"], retain_for: 7d}
"""

import asyncio
import os
import sys
from contextlib import suppress

import paho.mqtt.client as mqtt
import psycopg

from broker_ext.client import AsyncFollower, HistoryUnavailable, Refused

NAME, FILTER = "readings", "sensors/#"
BATCH_MESSAGES, BATCH_SECONDS = 1000, 0.5
TABLES = """
CREATE TABLE IF NOT EXISTS readings (topic text NOT NULL, payload bytea NOT NULL);
CREATE TABLE IF NOT EXISTS progress (name text PRIMARY KEY, generation text, position bigint);
CREATE TABLE IF NOT EXISTS followers (name text PRIMARY KEY, filter text)
"""
REGISTER = "INSERT INTO followers VALUES (%s, %s) ON CONFLICT DO NOTHING"
LOAD = "SELECT generation, position FROM progress WHERE name = %s"
SKIP = "UPDATE progress SET position = %s WHERE name = %s"
SAVE = """
INSERT INTO progress VALUES (%s, %s, %s)
ON CONFLICT (name) DO UPDATE SET generation = excluded.generation, position = excluded.position
"""


async def next_batch(messages):
    batch = [await anext(messages)]
    # After a 409 or 410, this batch may be the only copy of its readings. Return the batch, so that
    # it is stored: the follower raises the same exception again at the next call.
    with suppress(TimeoutError, Refused):
        async with asyncio.timeout(BATCH_SECONDS):  # a cancelled wait loses no message
            while len(batch) < BATCH_MESSAGES:
                batch.append(await anext(messages))
    return batch


async def store(db, batch, position):
    async with db.transaction(), db.cursor() as cursor:  # rows and position commit together
        async with cursor.copy("COPY readings (topic, payload) FROM STDIN") as copy:
            for message in batch:
                await copy.write_row((message.topic, message.payload))
        await cursor.execute(SAVE, [NAME, *position])


async def follow(db, port):
    # with shards, the client id of a follower begins with "follower"
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, f"follower-{NAME}", protocol=mqtt.MQTTv5)
    client.username_pw_set(os.environ.get("MQTT_USER"), os.environ.get("MQTT_PASSWORD"))
    saved = await (await db.execute(LOAD, [NAME])).fetchone()
    follower = AsyncFollower(FILTER, "127.0.0.1", port, position=saved, client=client)
    async with follower as messages:
        await store(db, [], messages.position)  # from here on nothing is missed
        while True:
            await store(db, await next_batch(messages), messages.position)


async def register(db):
    """Create the tables, and keep this follower from using the position of another filter."""
    async with db.transaction():
        await db.execute("SELECT pg_advisory_xact_lock(hashtext('tables'))")  # one at a time
        await db.execute(TABLES)
        await db.execute(REGISTER, [NAME, str(FILTER)])
        found = await db.execute("SELECT filter FROM followers WHERE name = %s", [NAME])
        if await found.fetchone() != (str(FILTER),):
            raise ValueError(f"NAME {NAME} belongs to a follower with another filter")


async def main(port, database):
    async with await psycopg.AsyncConnection.connect(database, autocommit=True) as db:
        await register(db)
        # A standby waits here. After a kill, the lock also waits for the old process's commit.
        await db.execute("SELECT pg_advisory_lock(hashtext(%s))", [NAME])
        while True:
            try:
                await follow(db, port)
            except HistoryUnavailable as gap:
                if "--skip-gaps" not in sys.argv:
                    raise
                print(f"skipping deleted readings: {gap}", file=sys.stderr)
                last_deleted = int(gap.details["floor"])
                await db.execute(SKIP, [last_deleted, NAME])
                await asyncio.sleep(0.1)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), sys.argv[2]))
