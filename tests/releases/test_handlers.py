"""A store of 0.7.0 with a handler's retries and dead letters. ``handled.py`` has filled it."""

import asyncio
import json
from datetime import datetime
from unittest.mock import ANY

import pytest

from tests.releases.handled import application, described
from tests.releases.recorded import RecordedDeployment
from tests.support.waiting import until

WAITING = ["failed/once", "failed/qos0", "failed/twice", "queued", "running"]
DEAD = ["exhausted", "rejected"]


@pytest.fixture(params=["17-sqlite-sealed", "17-lmdb-plain"])
def deployment(request, tmp_path):
    return RecordedDeployment(tmp_path, f"handled/{request.param}")


async def test_the_store_opens_whole(deployment):
    await deployment.must_be_whole()


async def test_retries_and_reissued_dead_letters_keep_their_ids_and_times(deployment):
    recorded = json.loads((deployment.folder / "messages.json").read_text())
    broker = application(deployment.kind, deployment.data, deployment.keys)
    received, losses = [], []

    @broker.handler("readings", "#", on_loss=losses.append)
    async def handle(message):
        received.append(message)

    async def must_receive(topics):
        await until(lambda: len(received) >= len(topics))
        await broker.handlers_idle()
        assert sorted(message.topic for message in received) == topics
        for message in received:
            if message.topic == "queued":  # 0.7.0 has never delivered this message
                assert message.payload == b"payload of queued"
            elif message.topic == "running":  # the history keeps times to about a second
                first = recorded["running"]
                assert described(message) == first | {"time": ANY}
                assert abs(message.time - datetime.fromisoformat(first["time"])).total_seconds() < 1
            else:
                assert described(message) == recorded[message.topic]
        received.clear()

    async with broker:
        await must_receive(WAITING)
        listed = await asyncio.to_thread(deployment.command, "outbox", "dead-letters", "--json")
        letters = {one["topic"]: (one["failure"], one["attempts"]) for one in json.loads(listed)}
        assert letters == {"exhausted": ("unexpected", 3), "rejected": ("rejected", 1)}
        reissue = ("outbox", "reissue", "--all", "$inline/readings")
        await asyncio.to_thread(deployment.command, *reissue)
        await must_receive(DEAD)
    assert losses == []
