"""`problems` and `health` name the commands that only an operator can help, while that lasts."""

import pytest

from broker_ext import StoreFull
from broker_ext.admin.health import Health
from broker_ext.admin.operations import Caller, Operations
from broker_ext.commands import service
from broker_ext.metrics.problem_tables import RECENT_MS
from tests.broker_ext.commands.steps import after, cancel, send, status
from tests.support.waiting import until

LONGER_S = RECENT_MS / 1000 + 1


@pytest.fixture
def reported(broker, tmp_path):
    async def reported():
        """Return the text of each device's problem."""
        _, found = await Operations(broker.core).answer(
            "problems", b"{}", Caller("test", may_write=False)
        )
        rows = found["result"]["problems"]
        texts = {row["client_id"]: row["text"] for row in rows if row["kind"] == "commands_blocked"}
        _, health = await Health(broker.core, tmp_path, lambda: True).ready()
        assert any(one["name"] == "blocked" for one in health["checks"]) == bool(texts)
        return texts

    return reported


@pytest.fixture
async def denied_door(broker, answers):
    answers[b"cmd/door"] = False
    await send(broker, payload="secret", expiry="1d")
    door = await broker.subscriber(b"door", b"cmd/#")
    assert await status(broker) == "pending (forbidden)"
    return door


@pytest.mark.usefixtures("denied_door")
async def test_a_denied_command_is_reported_for_as_long_as_it_waits(broker, reported):
    text = (await reported())["door"]
    assert ("cmd/door" in text, "secret" in text) == (True, False)
    await after(broker, LONGER_S)
    assert await reported()
    await cancel(broker)
    await after(broker, LONGER_S)
    assert not await reported()


async def test_the_report_ends_when_the_last_denied_command_is_sent(
    broker, reported, denied_door, answers
):
    answers[b"cmd/light"] = False
    await send(broker, "b", topic="cmd/light")
    await send(broker, "allowed", topic="cmd/bell")
    assert await denied_door.payloads(1) == [b"allowed"]
    for topic, payload in (b"cmd/door", b"secret"), (b"cmd/light", b"b"):
        await until(lambda: broker.core.commands.devices.queues[b"door"].question is None)
        assert await reported()
        del answers[topic]
        await after(broker)
        assert await denied_door.payloads(1) == [payload]
    assert not await reported()


async def test_a_full_topic_is_reported_until_its_commands_are_recalled(
    broker, reported, monkeypatch
):
    monkeypatch.setattr(service, "TOPIC_COMMANDS_MAX", 2)
    await send(broker, "a", expiry="1d")
    await send(broker, "b", expiry="1d")
    with pytest.raises(StoreFull):
        await send(broker, "c")
    assert "cmd/door" in (await reported())["door"]
    await broker.restart()
    await after(broker, LONGER_S)
    assert "--recall-all door`" in (await reported())["door"]
    await broker.core.publisher.recall_all(b"door")
    await after(broker)
    assert not await reported()


async def test_a_command_for_a_sleeping_device_is_no_problem(broker, reported):
    await broker.offline_session(b"door", b"cmd/door")
    await send(broker, "a")
    await send(broker, "b", device="clean")
    await after(broker, 60)
    assert not await reported()
