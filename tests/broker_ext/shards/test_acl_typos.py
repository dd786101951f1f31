"""A typo in the ACL, with a split and real shards before the correction."""

import json
from contextlib import closing
from pathlib import Path
from signal import SIGHUP

import pytest

from tests.broker_ext.access.deployment import write
from tests.broker_ext.access.typos import GOOD, NEWS, QUEUED, TYPO, reload, serving
from tests.broker_ext.shards.served import served
from tests.broker_ext.shards.stores import command, homed
from tests.support.ports import free_port
from tests.support.remote import Remote
from tests.support.waiting import until

pytestmark = [pytest.mark.nightly, pytest.mark.campaign]

BEFORE = [homed(index, 2, b"before") for index in (0, 1)]
AFTER = [homed(index, 2, b"after") for index in (0, 1)]
"""The devices that return during the typo, before and after the split."""


async def publish(broker, names, *payloads):
    backend = await broker.connect(b"backend", clean=True)
    for name in names:
        await backend.deliver(b"to/%s/order" % name, *payloads)
    await backend.disconnect()


async def visit(broker, name):
    """The message of the allowed subscription is the last, so the cursor has passed the others."""
    device = await broker.connect(name)
    assert await device.payloads(1) == [b"news"]
    await device.disconnect()


async def test_each_shard_keeps_the_backlogs_of_its_own_sessions(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with serving(GOOD + NEWS) as broker:
        for name in BEFORE + AFTER:
            await (await broker.subscriber(name, b"to/%s/#" % name, b"news")).disconnect()
            await broker.left(name)
        await publish(broker, BEFORE + AFTER, *QUEUED)
        await reload(broker, TYPO + NEWS)
        await publish(broker, BEFORE + AFTER, b"denied")
        await (await broker.connect(b"backend", clean=True)).deliver(b"news", b"news")
        for name in BEFORE:
            await visit(broker, name)
            await broker.left(name)
    await command("split", "--data", "data", "--shards", 2, "shards")
    options = {"access": {"acl_file": "acl", "allow_anonymous": True}}
    write("broker.yaml", json.dumps({"plugins": {"broker_ext.DurableSessionPlugin": options}}))
    arguments = "--config", "broker.yaml", "--bind", f"127.0.0.1:{free_port()}"
    with served(Path("shards"), 2, *arguments) as shards, closing(Remote(shards.port)) as broker:
        for name in AFTER:
            await visit(broker, name)
        write("acl", GOOD + NEWS)
        shards.process.send_signal(SIGHUP)
        await until(lambda: shards.log.count("acl was reloaded") >= 2)
        await publish(broker, BEFORE + AFTER, b"allowed")
        for name in BEFORE + AFTER:
            device = await broker.resume(name)
            assert await device.payloads(len(QUEUED) + 1) == [*QUEUED, b"allowed"]
