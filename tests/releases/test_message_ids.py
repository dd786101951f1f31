"""A store of 0.9.0 with retries, kept QoS 0, a replaced filter and crash counts keeps its ids.

``deployed.py`` has filled the store.
"""

import json

import pytest

from broker_ext.handlers.crashes import CrashCounts, crash_key
from tests.broker_ext.sinks.receiver import answering
from tests.releases.deployed import described, webhook
from tests.releases.handled import application
from tests.releases.recorded import RecordedDeployment
from tests.support.clock import ManualClock
from tests.support.waiting import until


@pytest.fixture(params=["17-sqlite-sealed", "17-lmdb-plain"])
def deployment(request, tmp_path):
    return RecordedDeployment(tmp_path, f"deployed/{request.param}")


@pytest.fixture
def recorded(deployment):
    return json.loads((deployment.folder / "messages.json").read_text())


@pytest.mark.each_store
async def test_the_store_opens_whole(deployment, recorded):
    await deployment.must_be_whole()
    counts = CrashCounts(deployment.data, ManualClock())
    assert counts.count(crash_key("crashed", recorded["crashed/running"]["id"])) == 1


@pytest.mark.thorough
async def test_each_message_reaches_its_handler_and_webhook_with_its_id(deployment, recorded):
    received, losses = [], []
    posted = {one["id"] for topic, one in recorded.items() if topic.startswith("crashed/")}

    async def handle(message):
        received.append(message)

    async with answering() as receiver:
        sinks = webhook(receiver.url)
        broker = application(deployment.kind, deployment.data, deployment.keys, sinks=sinks)
        for name in ("retried", "kept", "crashed", "replaced"):
            broker.handler(name, f"{name}/#", on_loss=losses.append)(handle)
        async with broker:
            page = await deployment.ask("outbox_dead_letters", queue="$inline/replaced")
            (letter,) = page["dead_letters"]
            await deployment.ask("outbox_reissue", message_id=letter["id"], actor="test")
            await until(lambda: len(received) >= len(recorded))
            assert {one.event_id for one in await receiver.count(len(posted))} == posted
    for message in received:
        if message.qos == 0:  # each handler has its own id for a message that is not in the history
            assert message.id in json.dumps(deployment.content)
            recorded[message.topic]["id"] = message.id
    assert {message.topic: described(message) for message in received} == recorded
    assert (len(received), losses) == (len(recorded), [])
