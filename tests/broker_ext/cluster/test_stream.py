"""Streams and accounts that an operator has set up: one real NATS server for each test."""

import asyncio
import json
import os

import nats
import pytest

from storage import open_store
from storage.api import Batch, Entry
from storage.api.errors import StoreUnusable
from storage.log.jetstream import connect
from storage.log.replica import ReplicatedStore
from storage.system.clock import SystemClock
from tests.broker_ext.cluster.nats_server import logs, server

pytestmark = pytest.mark.thorough

SUITABLE = {"name": "CELL-0", "subjects": ["cell.0.log"], "storage": "file", "allow_direct": True}


async def manage(port, verb, **settings):
    client = await nats.connect(f"nats://127.0.0.1:{port}", reconnect_time_wait=0.05)
    try:
        body = json.dumps(SUITABLE | settings).encode()
        answer = await client.request(f"$JS.API.STREAM.{verb}.CELL-0", body, timeout=10)
        assert "error" not in json.loads(answer.data)
    finally:
        await client.close()


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("retention", "interest"),
        ("retention", "workqueue"),
        ("max_msgs", 1000),
        ("max_msgs_per_subject", 1),
        ("persist_mode", "async"),
        ("no_ack", True),
        ("storage", "memory"),
        ("subjects", ["other"]),
        ("subjects", ["cell.0.>"]),
        ("max_msg_size", 1000),
    ],
)
async def test_a_stream_that_loses_or_refuses_records_is_refused_by_name(tmp_path, setting, value):
    async with server(tmp_path, "") as port:
        await manage(port, "CREATE", **{setting: value})
        with pytest.raises(StoreUnusable, match=f"stream CELL-0.*{setting}"):
            await connect([f"nats://127.0.0.1:{port}"])


async def test_harmless_settings_are_accepted_and_a_later_edit_is_reported(tmp_path, caplog):
    harmless = {"subjects": ["cell.*.log"], "compression": "s2", "deny_delete": True}
    async with server(tmp_path, "") as port:
        await manage(port, "CREATE", **harmless)
        log = await connect([f"nats://127.0.0.1:{port}"])
        await manage(port, "UPDATE", **harmless, max_msgs=10)
        for _ in range(2):
            await log.configure("")
        assert caplog.text.count("`max_msgs` deletes records") == 1
        await logs(log)


@pytest.mark.timeout(30)
@pytest.mark.parametrize("limit", ["account", "stream"])
async def test_a_message_larger_than_the_nats_size_limit_is_replicated(tmp_path, limit):
    size = "limits: { max_payload: 65536 }" if limit == "account" else ""
    config = f"""
        accounts {{ A: {{ jetstream: enabled, users: [{{ user: a, password: a }}], {size} }} }}
        no_auth_user: a"""
    async with server(tmp_path, config) as port:
        await manage(port, "CREATE", max_msg_size=65536 if limit == "stream" else -1)
        message = Entry(1, b"firmware", os.urandom(600_000), 1)

        async def node(name):
            log = await connect([f"nats://127.0.0.1:{port}"])
            disk = open_store("sqlite", tmp_path / name)
            store = ReplicatedStore(
                disk, log, SystemClock(), name, leadership_lost=print, heartbeat_s=0.05
            )
            await store.open()
            return store

        owner = await node("one")
        done = asyncio.get_running_loop().create_future()
        owner.submit(Batch([message]), done.set_result)
        assert await done == []
        await owner.close()
        heir = await node("two")
        assert await heir.fetch([1]) == [message]
        await heir.close()
