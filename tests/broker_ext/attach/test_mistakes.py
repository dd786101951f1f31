"""The kills, loops and blocks of an attached program are reported, and nobody else is blamed."""

import time

import pytest

from broker_ext import DurableBroker
from broker_ext.admin.problems import problems_of
from broker_ext.attach.link import SILENCE_S
from broker_ext.handlers import blocking
from tests.broker_ext.attach.programs import Host, kill
from tests.broker_ext.inline.programs import CLIENT_ID, Readings, problems, publish
from tests.support.waiting import TIMEOUT_S, until


async def start(broker):
    broker.clock.advance(ms=1000)
    return await Host.of(broker).start(Readings().store)


async def kill_and_wait(broker, program):
    connections = Host.of(broker).attachments._programs
    before = len(connections)
    await kill(program)
    await until(lambda: len(connections) < before)
    await broker.settled()


async def test_repeated_kills_are_listed_for_the_handler_until_a_deploy(broker):
    for _ in range(3):
        assert problems(broker) == {}
        await kill_and_wait(broker, await start(broker))
    program = await start(broker)
    assert "attached process has crashed or was killed 3 times" in problems(broker)["crashes"]
    assert problems_of(broker.core, b"") == []
    await program.stop()
    assert problems(broker) == {}


async def test_deploys_killed_standbys_and_one_kill_of_many_workers_are_not_listed(broker):
    for _ in range(3):
        await (await start(broker)).stop()
    first, *standbys = [await start(broker) for _ in range(4)]
    for _ in range(3):
        await kill_and_wait(broker, await start(broker))
    for worker in (first, *reversed(standbys)):
        await until(lambda: Host.of(broker).attachments.handlers["app"].election.running)
        await kill_and_wait(broker, worker)
    assert problems(broker) == {}


@pytest.mark.thorough
async def test_a_block_that_costs_the_connection_is_listed_and_is_no_crash(
    broker, monkeypatch, caplog
):
    async def store(message):
        if message.dup:
            return
        deadline_s = time.monotonic() + TIMEOUT_S
        while "blocks the event loop" not in caplog.text and time.monotonic() < deadline_s:
            time.sleep(0.01)  # noqa: ASYNC251 - the mistake
        for _ in range(SILENCE_S + 1):
            Host.of(broker).attachments._close_silent()

    monkeypatch.setattr(blocking, "LOOK_S", 0.01)
    monkeypatch.setattr("broker_ext.metrics.restarts.CRASHES_MIN", 1)
    monkeypatch.setattr(broker.core.handlers._blocking, "start", lambda: None)  # the same loop
    await Host.of(broker).start(store)
    await publish(broker, 1)
    await until(lambda: "attached again" in caplog.text and problems(broker))
    assert list(problems(broker)) == ["handler_blocks"]


@pytest.mark.thorough
@pytest.mark.unix_socket
@pytest.mark.parametrize("is_async", [True, False])
async def test_a_loop_through_the_programs_publish_is_listed(tmp_path, is_async):
    program = DurableBroker(tmp_path / "data", attach=True)

    async def echo(message):
        await program.publish("s/echo", message.payload)

    def echo_in_a_thread(message):
        program.publish_blocking("s/echo", message.payload)

    program.handler("app", "s/#")(echo if is_async else echo_in_a_thread)
    async with DurableBroker(tmp_path / "data", bind="127.0.0.1:0") as server, program:
        await program.publish("s/1", "1")
        await until(lambda: problems_of(server.plugin.broker, CLIENT_ID))
        assert problems_of(server.plugin.broker, CLIENT_ID)[0]["kind"] == "handler_loops"
