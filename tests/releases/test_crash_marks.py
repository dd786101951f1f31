"""A store of 0.8.0 with crash marks and recorded protections. ``crashed.py`` has filled it."""

import json

import pytest
from amqtt.errors import BrokerError

from tests.releases.crashed import HANDLERS, described
from tests.releases.handled import application
from tests.releases.recorded import RecordedDeployment
from tests.support.waiting import until

DEAD = {"fatal/call", "plain/exhausted", "plain/rejected"}


@pytest.fixture(params=["17-sqlite-sealed", "17-lmdb-plain"])
def deployment(request, tmp_path):
    return RecordedDeployment(tmp_path, f"crashed/{request.param}")


@pytest.mark.each_store
async def test_the_store_opens_whole(deployment):
    await deployment.must_be_whole()


@pytest.mark.thorough
async def test_every_message_reaches_its_handler_at_once_or_by_a_reissue(deployment):
    recorded = json.loads((deployment.folder / "messages.json").read_text())
    broker = application(deployment.kind, deployment.data, deployment.keys)
    received, losses = [], []

    async def handle(message):
        received.append(message)

    async def dead_letters():
        pages = [
            await deployment.ask("outbox_dead_letters", queue=f"$inline/{name}")
            for name in HANDLERS
        ]
        return [letter for page in pages for letter in page["dead_letters"]]

    async def is_each_handled_or_dead():
        return len(received) + len(await dead_letters()) >= len(recorded)

    for name in HANDLERS:
        broker.handler(name, f"{name}/#", on_loss=losses.append)(handle)
    async with broker:
        await until(is_each_handled_or_dead)
        letters = await dead_letters()
        assert {letter["topic"] for letter in letters} == DEAD
        for letter in letters:
            await deployment.ask("outbox_reissue", message_id=letter["id"], actor="test")
        await until(lambda: len(received) >= len(recorded))
        await broker.handlers_idle()
    assert {message.topic: described(message) for message in received} == recorded
    assert len(received) == len(recorded)
    assert losses == []


@pytest.mark.parametrize("option", ["acl_file", "password_file"])
async def test_an_empty_value_cannot_turn_off_a_recorded_protection(deployment, option):
    broker = application(deployment.kind, deployment.data, deployment.keys, access={option: ""})
    with pytest.raises(BrokerError, match=f"access.{option} is empty"):
        async with broker:
            pass
