"""The inline subscriptions of the README and of the page `receiving`, as printed."""

import asyncio
import re
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest
from paho.mqtt import publish

from tests.broker_ext.access.deployment import printed, server
from tests.support.amqtt_broker import running
from tests.support.ports import free_port
from tests.support.waiting import REPLY_TIMEOUT_S

README = Path(__file__).parents[1] / "README.md"


async def test_the_readme_subscription_receives_a_reading(tmp_path):
    blocks = re.findall(r"```python\n(.*?)```", README.read_text(), re.DOTALL)
    saved = asyncio.Queue()
    program = {"save": lambda *row: saved.put(row)}
    exec(next(block for block in blocks if "plugin.subscribe" in block), program)  # noqa: S102
    async with running(tmp_path) as broker:
        await broker.plugin.publish("sensors/1", "21.5", retain=True)
        storing = asyncio.create_task(program["store_readings"](broker.broker))
        assert (await saved.get())[:2] == ("sensors/1", b"21.5")
    await storing


@pytest.mark.campaign
async def test_the_program_of_the_guide_stores_a_reading(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    port = free_port()
    (tmp_path / "store.py").write_text(printed("receiving", "store.py").replace("1883", str(port)))
    async with server(sys.executable, "store.py", port=port), asyncio.timeout(REPLY_TIMEOUT_S):
        await asyncio.to_thread(publish.single, "sensors/1", "21.5", 1, retain=True, port=port)
        with closing(sqlite3.connect("store.db")) as db:
            query = "SELECT topic, payload FROM readings"
            while not (row := db.execute(query).fetchone()):  # noqa: ASYNC110 - another process
                await asyncio.sleep(0.05)
    assert row == ("sensors/1", b"21.5")
