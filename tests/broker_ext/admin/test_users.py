"""Users through the admin API, on a broker with its password files."""

import asyncio
import errno
import logging
from contextlib import closing
from pathlib import Path

import pytest

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.operations import Caller, Operations
from broker_ext.admin.users import UserFiles
from broker_ext.wire import Disconnect, Reason
from tests.broker_ext.access.deployment import DURABLE, TCP, deployed, read, users, write
from tests.broker_ext.admin.control_socket import ask
from tests.broker_ext.shards.served import client_id_on, served
from tests.broker_ext.shards.stores import command
from tests.support.ports import HOST, free_port
from tests.support.remote import Remote

ACCESS = {"password_file": "passwd"}
CHOSEN = "open sesame"


@pytest.fixture(autouse=True)
def _in_a_folder_with_users(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write("passwd", "# people\n" + users("alice", "bob"))


def call(name, **arguments):
    return ask(Path("data"), name, **arguments)


async def refusal(name, **arguments):
    with pytest.raises(OperationRefused) as refused:
        await call(name, **arguments)
    return refused.value


@pytest.mark.thorough
async def test_a_new_password_works_at_once_and_appears_in_no_file_or_log(caplog):
    caplog.set_level(logging.INFO)
    async with deployed(access=ACCESS) as broker:
        first = (await call("user_add", user="meter"))["password"]
        meter = await broker.login(b"meter", password=first.encode())
        assert meter.connack.reason == 0
        second = (await call("user_change", user="meter"))["password"]
        assert not await broker.admits(b"meter", client_id=b"2", password=first.encode())
        assert await broker.admits(b"meter", client_id=b"2", password=second.encode())
        chosen = await call("user_change", user="meter", password=CHOSEN)
        assert chosen == {"user": "meter", "password": ""}
        assert await broker.admits(b"meter", client_id=b"3", password=CHOSEN.encode())
        await meter.closed()
    assert read("passwd").startswith("# people\n" + users("alice", "bob") + "meter:$argon2")
    assert "asked for user_change user='meter'" in caplog.text
    for secret in (first, second, CHOSEN):
        assert secret not in caplog.text + read("passwd")


async def test_a_deleted_user_is_disconnected_and_keeps_its_session():
    async with deployed(access=ACCESS) as broker:
        alice = await broker.login(b"alice", version=5, expiry=3600)
        bob = await broker.login(b"bob")
        assert await call("user_delete", user="alice") == {"deleted": True}
        assert (await alice.next(Disconnect)).reason == Reason.NOT_AUTHORIZED
        assert not await broker.admits(b"alice")
        assert await call("user_delete", user="alice") == {"deleted": False}
        await bob.subscribe(b"still/connected")
        password = (await call("user_add", user="alice"))["password"].encode()
        assert (await broker.login(b"alice", password=password)).connack.session_present


async def test_the_user_list_shows_external_edits_with_paging_and_search():
    async with deployed(access=ACCESS):
        write("passwd", users("Pump-2", "alice", "pump-1", "pump-3"))
        page = await call("users", search="pump", limit=2)
        assert [row["user"] for row in page["users"]] == ["Pump-2", "pump-1"]
        page = await call("users", search="pump", after=page["next"])
        assert (page["users"], page["next"], page["total"]) == ([{"user": "pump-3"}], "", 4)


async def test_a_refusal_changes_nothing():
    async with deployed(access=ACCESS):
        before = read("passwd")
        for name, arguments, code in (
            ("user_add", {"user": "alice"}, 409),
            ("user_change", {"user": "carol"}, 404),
            *(("user_add", {"user": name}, 400) for name in ("", "a:b", "#a", "a\nb", "\ud800")),
            ("user_add", {"user": "a" * 65_536}, 400),
            *(("user_add", {"user": "a", "password": bad}, 400) for bad in ("", "\ud800")),
            ("user_add", {"user": "a", "file": "another"}, 400),
        ):
            assert (await refusal(name, **arguments)).code == code, arguments
        assert await call("user_delete", user="# people") == {"deleted": False}
        assert read("passwd") == before
        write("passwd", before + "hunter2\n")
        assert "passwd:4: expected user:hash" in str(await refusal("user_delete", user="bob"))
        assert read("passwd") == before + "hunter2\n"


async def test_adding_a_user_fails_if_the_password_file_is_missing():
    async with deployed(access=ACCESS):
        await asyncio.to_thread(Path("passwd").unlink)
        assert "No such file" in str(await refusal("user_add", user="carol"))


async def test_adding_a_user_on_a_full_disk_returns_503(monkeypatch):
    def write_nothing(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    async with deployed(access=ACCESS):
        monkeypatch.setattr("broker_ext.access.password_edits.write_file", write_nothing)
        assert (await refusal("user_add", user="carol")).code == 503


async def test_a_change_names_one_of_several_files():
    write("staff", users("bob"))
    access = ACCESS | {"listeners": {"office": {"password_file": "staff"}}}
    async with deployed({"default": TCP, "office": TCP}, access) as broker:
        assert (await call("users"))["files"] == ["passwd", "staff"]
        assert "one of passwd, staff" in str(await refusal("user_delete", user="bob"))
        device = await broker.login(b"bob")
        await call("user_delete", user="bob", file="staff")
        assert not await broker.admits(b"bob", "office", client_id=b"desk")
        await device.subscribe(b"still/connected")


@pytest.mark.parametrize("name", ["users", "user_add", "user_change", "user_delete"])
async def test_user_operations_are_refused_with_a_reason_where_unavailable(broker, name):
    body = b"" if name == "users" else b'{"user": "a"}'
    for files, may_write, code, reason in (
        (UserFiles(), False, 401, "token"),
        (UserFiles(), True, 409, "no password_file"),
        (UserFiles(is_cluster=True), True, 409, "JWT or HTTP"),
    ):
        operations = Operations(broker.core, users=files)
        status, answer = await operations.answer(name, body, Caller("test", may_write))
        assert status == code
        assert reason in answer["error"]["message"]


@pytest.mark.campaign
async def test_a_change_of_a_user_takes_effect_on_every_shard(monkeypatch):
    write("broker.yaml", f"plugins: {{{DURABLE}: {{access: {{password_file: passwd}}}}}}")
    arguments = "--config", "broker.yaml", "--bind", f"{HOST}:{free_port()}"
    with served(Path("data"), 2, *arguments) as broker, closing(Remote(broker.port)) as remote:
        result = await call("user_add", user="meter")
        assert (await call("users"))["total"] == 3
        for change in ("user_change", "user_delete"):
            login = {"user": b"meter", "password": result["password"].encode(), "version": 5}
            clients = [await remote.connect(client_id_on(n, 2).encode(), **login) for n in range(2)]
            result = await call(change, user="meter")
            for client in clients:
                assert (await client.next(Disconnect)).reason == Reason.NOT_AUTHORIZED
        assert result == {"deleted": True}
        login["password"] = (await call("user_add", user="meter"))["password"].encode()
        clients = [await remote.connect(client_id_on(n, 2).encode(), **login) for n in range(2)]
        monkeypatch.setenv("AMQTT_DURABLE_DATA", "data")
        assert "has disconnected" in await command("passwd", "passwd", "meter", "--delete")
        for client in clients:
            assert (await client.next(Disconnect)).reason == Reason.NOT_AUTHORIZED
    assert read("passwd") == "# people\n" + users("alice", "bob")
