"""An amqtt plugin that stores each message of sensors/# in SQLite exactly once, across crashes.

Each message and its position are saved in one transaction. The plugin stores the messages that are
published after its first start. QoS 0 messages are stored only while the plugin runs.

    plugins:
      warehouse.Warehouse: {database: warehouse.db}
      broker_ext.DurableSessionPlugin: {history_filters: ["sensors/#"], retain_for: 7d}
"""

import asyncio
from dataclasses import astuple, dataclass

import aiosqlite
from amqtt.plugins.base import BasePlugin

from broker_ext import DurableSessionPlugin, Position

TABLES = """
    PRAGMA journal_mode = WAL;
    CREATE TABLE IF NOT EXISTS readings (topic TEXT, payload BLOB);
    CREATE TABLE IF NOT EXISTS position (id INTEGER PRIMARY KEY, generation TEXT, offset INTEGER);
"""


class Warehouse(BasePlugin):
    @dataclass
    class Config:
        database: str

    async def on_broker_post_start(self):
        self.task = asyncio.create_task(self.follow())

    async def on_broker_pre_shutdown(self):
        self.task.cancel()

    async def follow(self):
        try:
            async with aiosqlite.connect(self.config.database) as db:
                await self.fill(db)
        except Exception:
            # messages may be gone, or the disk is full: somebody has to know
            self.context.logger.exception("the warehouse does not go on")

    async def fill(self, db):
        history = DurableSessionPlugin.of(self.context).history
        await db.executescript(TABLES)
        await db.execute(
            "INSERT OR IGNORE INTO position VALUES (1, ?, ?)", astuple(history.position)
        )
        await db.commit()
        (last,) = await db.execute_fetchall("SELECT generation, offset FROM position")
        async with history.subscribe(["sensors/#"], resume=Position(*last), qos0=True) as messages:
            async for message in messages:
                reading = (message.topic, message.payload)
                await db.execute("INSERT INTO readings VALUES (?, ?)", reading)
                await db.execute(
                    "UPDATE position SET (generation, offset) = (?, ?)", astuple(message.position)
                )
                await db.commit()
