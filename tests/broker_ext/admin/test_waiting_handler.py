"""The text of a waiting handler's exception may quote the payload, so the text needs the token."""

from functools import partial

import pytest

from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.http_api import admin_listener_of, call_read_only
from tests.broker_ext.inline.programs import Readings, add, idle, look, problems, publish
from tests.support.waiting import until

SAID = "ConnectionError: cannot store: hunter2"


class Database(Readings):
    async def store(self, message):
        self.calls.append(message)
        if self.is_down:
            raise ConnectionError(f"cannot store: {message.payload.decode()}")


@pytest.fixture
async def database(broker, tmp_path, monkeypatch):
    """Is down, and a handler waits for it."""
    monkeypatch.chdir(tmp_path)
    database = Database()
    database.is_down = True
    await add(broker, database.store, wait_on=ConnectionError)
    await publish(broker, "hunter2", topic=b"s/7")
    await until(lambda: database.calls)
    await look(broker)
    return database


async def test_outbox_backlog_prints_the_topic_and_the_text_while_the_handler_waits(
    broker, database, tmp_path
):
    async with controlled(broker, tmp_path):
        output = (await command(tmp_path, "outbox", "backlog")).output
        assert f"Handler 'app' waits at a message to 's/7': {SAID}" in output
        database.is_down = False
        await idle(broker)
        assert "waits at" not in (await command(tmp_path, "outbox", "backlog")).output


@pytest.mark.promise("P13")
@pytest.mark.usefixtures("database")
async def test_only_the_type_is_shown_to_a_read_only_caller_and_in_the_log(
    broker, tmp_path, caplog
):
    async with admin_listener_of(broker, tmp_path) as operator:
        for call, said in (
            (operator.call, SAID),
            (partial(call_read_only, broker), "ConnectionError"),
        ):
            (queue,) = (await call("outbox_backlog"))[1]["result"]
            assert (queue["handler"]["waits_for"], queue["handler"]["said"]) == ("s/7", said)
    log = "\n".join(
        record.getMessage() for when in ("setup", "call") for record in caplog.get_records(when)
    )
    for public in (log, problems(broker)["handler_waits"]):
        assert "ConnectionError" in public
        assert "hunter2" not in public
