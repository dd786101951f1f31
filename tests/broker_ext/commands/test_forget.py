"""`forget` drops a device's waiting commands and keeps its scheduled ones, broker or no broker."""

import json
import shutil

import pytest

from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.commands.steps import after, found, send, status
from tests.storage.harness import BACKENDS
from tests.support.mqtt import running

pytestmark = pytest.mark.unix_socket

DELETED, SCHEDULED = "dropped (session_deleted)", "pending (scheduled)"


@pytest.fixture
async def broker(tmp_path):
    async with running(BACKENDS["sqlite"](tmp_path)) as broker:
        yield broker


@pytest.fixture(params=["running", "stopped"])
def run(request, broker, tmp_path):
    """Run the command line. The broker is started again afterwards, so only commits count."""

    async def run(*words):
        if request.param == "running":
            async with controlled(broker, tmp_path / "sqlite"):
                done = await command(tmp_path / "sqlite", *words)
            await broker.crash()
        else:
            await broker.stop()
            done = await command(tmp_path / "sqlite", *words)
        await broker.start()
        return done

    return run


@pytest.mark.promise("P25p")
@pytest.mark.parametrize("has_session", [False, True])
async def test_a_replacement_gets_only_the_scheduled_commands(broker, run, has_session):
    if has_session:
        await broker.offline_session(b"door", b"cmd/door")
    await send(broker, "unlock")
    await send(broker, "lock", delay=600)
    await send(broker, "other", device="gate")
    done = await run("forget", "door")
    assert done.exit_code == 0, done.output
    assert "door loses 1 waiting command\ndoor keeps 1 scheduled command," in done.output
    assert "`amqtt-durable commands --recall-all door --data " in done.output
    assert done.output.splitlines()[-1].startswith(f"{has_session:d} session")
    assert [await status(broker, one) for one in ("unlock", "lock")] == [DELETED, SCHEDULED]
    assert (await found(broker, "unlock")).ended_at
    await after(broker)
    assert list(broker.core.commands.table.records) == ["lock", "other"]
    door = await broker.subscriber(b"door", b"cmd/door", clean=True)
    await send(broker, "unlock")
    await door.quiet()
    await after(broker, 600)
    assert await door.payloads(1) == [b"lock"]


async def test_scheduled_commands_are_named_although_nothing_is_deleted(broker, run):
    await send(broker, delay=600)
    done = await run("forget", "door", "--json")
    counts = {"client_id": "door", "waiting": 0, "scheduled": 1}
    assert (done.exit_code, json.loads(done.output)) == (1, {"forgotten": 0, "commands": [counts]})
    assert await status(broker) == SCHEDULED


async def test_a_dry_run_and_an_assign_drop_nothing(broker, run):
    await broker.offline_session(b"door", b"cmd/door")
    await send(broker)
    assert "door would lose 1 waiting command" in (await run("forget", "door", "--dry-run")).output
    assert (await run("assign", "door", "--to", "hall")).exit_code == 0
    assert await status(broker) == "pending (queued)"


async def test_a_clean_up_drops_only_the_commands_of_the_sessions_that_it_deletes(broker, run):
    for device in b"old", b"replaced":
        await broker.offline_session(device, b"cmd/+")
    await broker.core.forget(b"replaced")
    devices = ["old", "replaced", "clean"]
    for device in devices:
        await send(broker, device, device=device)
    assert (await run("forget", "--all")).output.endswith("1 session deleted\n")
    waits = "pending (no_subscriber)"
    assert [await status(broker, one) for one in devices] == [DELETED, waits, waits]


async def test_a_command_of_a_copied_store_is_not_called_dropped(broker, tmp_path):
    await send(broker)
    await broker.stop()
    copy = shutil.copytree(tmp_path / "sqlite", tmp_path / "copy" / "sqlite")
    await broker.start()
    assert "waiting command" not in (await command(copy, "forget", "door")).output
    async with running(BACKENDS["sqlite"](copy.parent)) as restored:
        assert await status(restored) == "unknown (restored)"
