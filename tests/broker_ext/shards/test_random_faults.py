"""Each command gets exactly one receipt through random crashes, restarts and a full disk.

The fixture ``disk`` sets the free disk space of shard 1.
"""

import asyncio
import json
import random
from collections import Counter

import pytest

from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers, disk  # noqa: F401
from tests.broker_ext.shards.steps import received
from tests.support.cases import nightly_except
from tests.support.mqtt import will
from tests.support.waiting import until

# ruff: noqa: F811 - fixtures

pytestmark = [pytest.mark.campaign, pytest.mark.promise("P5")]

TURNS = 12
FILTERS = {b"device": b"cmd/device/+", b"group": b"$share/g/cmd/group/+"}


@pytest.mark.parametrize("seed", nightly_except([0], range(2)))
async def test_every_command_has_one_delivery_or_none_and_one_receipt(tmp_path, disk, seed):
    chance = random.Random(seed)  # noqa: S311
    async with sharded(tmp_path, 3, receipts=("cmd/#",)) as shards:
        backend = await shards.offline_session(0, (b"$events/#", 2))
        readers = [await shards.offline_session(1, (FILTERS[b"device"], 2))]
        readers += [await shards.offline_session(n, (FILTERS[b"group"], 2)) for n in range(3)]
        expected, got, is_full = {}, [], False
        for turn in range(TURNS):
            publisher = await shards.connect(chance.choice([0, 2] if is_full else [0, 1, 2]))
            for kind in (*FILTERS, b"nobody") * 2:
                topic = b"cmd/%s/%d" % (kind, len(expected))
                await publisher.deliver(topic, b"%d" % turn, qos=2)
                expected[topic.decode()] = "dropped" if kind == b"nobody" else "delivered"
            reader = await shards.connect(chance.choice(readers), will=will(b"state"))
            await asyncio.sleep(chance.random() * 0.02)
            victim = chance.choice([one for one in shards if one is not reader.broker])
            await chance.choice([victim.crash_and_restart, victim.restart])()
            got += await received(reader)
            await reader.cut()
            if chance.random() < 0.4:
                is_full = not is_full
                await (disk.fill if is_full else disk.free)(shards[1])
        await disk.free(shards[1])
        clients = [await shards.connect(name) for name in readers]
        backend, receipts = await shards.connect(backend), []

        async def read():
            for client in clients:
                got.extend(await received(client))
            receipts.extend(json.loads(one.payload) for one in await received(backend))
            return len(receipts) >= len(expected)

        await until(read)
        await shards.settle()
        await read()
        delivered = [topic for topic, end in expected.items() if end == "delivered"]
        assert Counter(one.topic.decode() for one in got) == Counter(delivered)
        assert sorted((one["topic"], one["event"]) for one in receipts) == sorted(expected.items())
