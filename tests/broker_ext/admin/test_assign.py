"""The `assign` command, which changes the user who owns a session.

`controlled` serves the control socket, through which commands reach the admin API.
"""

import pytest

from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.http_api import admin_listener_of
from tests.broker_ext.sinks.steps import publish
from tests.storage.harness import BACKENDS
from tests.support.mqtt import running

OWNERS = {b"a": b"", b"b": b"bob", b"c": b""}


@pytest.mark.parametrize(
    ("choice", "moved"), [(["b"], [b"b"]), (["--from", ""], [b"a", b"c"]), (["--all"], [*OWNERS])]
)
async def test_chosen_sessions_move_with_their_backlogs(
    broker, tmp_path, monkeypatch, choice, moved
):
    monkeypatch.setattr("broker_ext.admin.session_changes.CHANGED_MAX", 2)
    for name, user in OWNERS.items():
        await (await broker.subscriber(name, b"t", user=user)).disconnect()
    await publish(broker, b"queued", topic=b"t")
    async with controlled(broker, tmp_path):
        done = await command(tmp_path, "assign", *choice, "--to", "alice")
    assert (done.exit_code, done.output.splitlines()[-1].split()[0]) == (0, str(len(moved)))
    for name, user in (OWNERS | dict.fromkeys(moved, b"alice")).items():
        assert await broker.store.owner(name) == user
        client = await broker.connect(name, user=user)
        assert client.connack.session_present
        assert [one.payload for one in await client.publishes(1)] == [b"queued"]


async def test_the_owner_is_removed_only_on_request(broker, tmp_path):
    await (await broker.subscriber(b"b", b"t", user=b"bob")).disconnect()
    async with controlled(broker, tmp_path):
        for to in (["--to", ""], [], ["--to", "alice", "--to-anonymous"]):
            assert (await command(tmp_path, "assign", "--all", *to)).exit_code == 2
        assert await broker.store.owner(b"b") == b"bob"
        assert (await command(tmp_path, "assign", "--all", "--to-anonymous")).exit_code == 0
    assert await broker.store.owner(b"b") == b""


async def test_a_session_moves_while_the_broker_is_stopped(tmp_path):
    async with running(BACKENDS["sqlite"](tmp_path)) as broker:
        await (await broker.subscriber(b"b", b"t", user=b"bob")).disconnect()
        folder = broker.store.inner.directory
        await broker.stop()
        done = await command(folder, "assign", "b", "--to", "alice")
        await broker.start()
        assert done.output.endswith("1 session assigned to alice\n")
        assert await broker.store.owner(b"b") == b"alice"


async def test_nothing_moves_without_a_clear_choice_and_the_token(broker, tmp_path):
    await (await broker.subscriber(b"b", b"t", user=b"bob")).disconnect()
    async with admin_listener_of(broker, tmp_path) as operator, controlled(broker, tmp_path):
        assert (await operator.call("assign", token="", user="alice", client_id="b"))[0] == 401
        for given in (
            {"user": "alice"},
            {"user": "alice", "client_id": "b", "all_sessions": True},
            {"user": "\0", "client_id": "b"},
            {"user": "x" * 65_536, "client_id": "b"},
        ):
            assert (await operator.call("assign", **given))[0] == 400
        assert (await command(tmp_path, "assign", "--to", "alice")).exit_code == 2
        assert (await command(tmp_path, "assign", "nobody", "--to", "alice")).exit_code == 1
    assert await broker.store.owner(b"b") == b"bob"
