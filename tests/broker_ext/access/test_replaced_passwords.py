"""A replaced password disconnects its clients. A new hash of the same password does not."""

import asyncio
import threading
from pathlib import Path

import pytest
from pwdlib.hashers.argon2 import Argon2Hasher

from broker_ext.access.hashes import Hashes, quick_hash
from broker_ext.admin.client import readiness
from broker_ext.cli.reload import reload
from broker_ext.wire import Disconnect, Reason
from tests.broker_ext.access.deployment import FILE_AUTH, TCP, deployed, users, write
from tests.broker_ext.admin.control_socket import ask
from tests.support.waiting import until

ACCESS = {"password_file": "passwd"}
FILE_PLUGIN = {"broker_ext.PasswordFilePlugin": {"password_file": "passwd"}}
slow_hash = Argon2Hasher(time_cost=1, memory_cost=8, parallelism=1).hash


@pytest.fixture(autouse=True)
def _in_a_folder_with_users(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write("passwd", users("alice", "bob", "carol"))


async def lockouts():
    return (await ask(Path("data"), "reload_dry_run"))["lockouts"]


async def assert_revoked(client):
    assert (await client.next(Disconnect)).reason == Reason.NOT_AUTHORIZED


@pytest.mark.parametrize(
    "login", [{"access": ACCESS}, {"plugins": FILE_AUTH}, {"plugins": FILE_PLUGIN}]
)
async def test_a_reload_disconnects_only_the_old_password_and_the_dry_run_says_whose(login):
    async with deployed(**login) as broker:
        old = [await broker.login(b"alice", client_id=one, version=5) for one in (b"1", b"2")]
        bob = await broker.login(b"bob")
        write("passwd", users("alice", "carol", password=b"new") + users("bob"))
        new = await broker.login(b"alice", password=b"new")
        assert await lockouts() == [
            "2 client(s) would be disconnected, because passwd has a new password for 'alice'"
        ]
        await old[0].quiet()
        await broker.reload()
        for client in old:
            await assert_revoked(client)
        await new.quiet()
        await bob.quiet()


@pytest.mark.parametrize("hashed", [quick_hash, slow_hash])
async def test_a_new_salt_disconnects_nobody(hashed):
    async with deployed(access=ACCESS) as broker:
        alice = await broker.login(b"alice")
        for _ in range(2):
            write("passwd", f"alice:{hashed(b'pw')}\n")
            assert await lockouts() == []
            await broker.reload()
            await alice.quiet()


async def test_the_api_disconnects_only_its_user_and_keeps_the_session():
    async with deployed(access=ACCESS) as broker:
        alice = await broker.login(b"alice", version=5, expiry=3600)
        bob = await broker.login(b"bob")
        write("passwd", users("alice") + users("bob", password=b"not reloaded yet"))
        password = (await ask(Path("data"), "user_change", user="alice"))["password"]
        await assert_revoked(alice)
        await bob.quiet()
        assert (await broker.login(b"alice", password=password.encode())).connack.session_present


async def test_slow_hashes_delay_no_other_revocation_and_are_verified_after_the_reload(monkeypatch):
    may_finish, verify = threading.Event(), Hashes.verify_other
    monkeypatch.setattr(Hashes, "verify_other", lambda *given: may_finish.wait() and verify(*given))
    for module in ("passwords", "service"):
        monkeypatch.setattr(f"broker_ext.plugin.{module}.SLOW_HASHES_S", 0.05)
    async with deployed(access=ACCESS) as broker:
        alice, bob, carol = [
            await broker.login(user, version=5) for user in (b"alice", b"bob", b"carol")
        ]
        slow = f"alice:{slow_hash('pw')}\nbob:{slow_hash('new')}\n"
        write("passwd", slow + users("carol", password=b"new"))
        try:
            assert "too many new slow hashes" in (await lockouts())[0]
            await broker.reload()
            await assert_revoked(carol)
            await bob.quiet()
        finally:
            may_finish.set()
        await assert_revoked(bob)
        await broker.reload()
        await alice.quiet()


async def test_reload_and_health_say_how_many_checks_remain(monkeypatch, capsys, caplog):
    async def reported():
        checks = (await asyncio.to_thread(readiness, Path("data")))["checks"]
        return [(one["state"], one["reason"][:19]) for one in checks if one["name"] == "passwords"]

    may_finish, verify = threading.Event(), Hashes.verify_other
    monkeypatch.setattr(Hashes, "verify_other", lambda *given: may_finish.wait() and verify(*given))
    monkeypatch.setattr("broker_ext.plugin.service.SLOW_HASHES_S", 0.05)
    write("others", users("dave"))
    access = ACCESS | {"listeners": {"other": {"password_file": "others"}}}
    async with deployed({"default": TCP, "other": TCP}, access) as broker:
        alice, bob = [await broker.login(user, version=5) for user in (b"alice", b"bob")]
        carol, dave = await broker.login(b"carol"), await broker.login(b"dave", "other", version=5)
        write("passwd", f"alice:{slow_hash('new')}\nbob:{slow_hash('new')}\n" + users("carol"))
        write("others", f"dave:{slow_hash('new')}\n")
        try:
            await asyncio.to_thread(reload, Path("data"))
            assert (await ask(Path("data"), "reload"))["password_checks"] == 3
            assert "3 password check(s) remain" in capsys.readouterr().out
            assert "3 password check(s) remain" in caplog.text
            assert await reported() == [("warning", "3 password check(s)")]
        finally:
            may_finish.set()
        for client in (alice, bob, dave):
            await assert_revoked(client)
        await carol.quiet()
        await until(
            lambda: (
                not any(file.checks_left for file in broker.plugin._service._access.password_files)
            )
        )
        assert await reported() == []


@pytest.mark.parametrize("cut", [2, 6])
async def test_a_reload_names_the_line_of_a_cut_argon2_hash(cut):
    async with deployed(access=ACCESS) as broker:
        write("passwd", users("alice") + f"bob:{slow_hash(b'new')[:-cut]}\n")
        failed = await broker.reload("reload_failed")
        assert "passwd:2: the hash is not a complete" in str(failed.about)


def test_a_known_argon2_hash_can_be_verified_at_any_length():
    hashes = Hashes()
    for length in range(4, 40):
        whole = Argon2Hasher(1, 8, 1, hash_len=length, salt_len=length + 4).hash("pw")
        assert hashes.knows(whole)
        for cut in filter(hashes.knows, (whole[:end] for end in range(len(whole)))):
            assert not hashes.verify(b"pw", cut)


async def test_a_check_that_raises_affects_no_other_user(caplog):
    async with deployed(access=ACCESS) as broker:
        clients = [await broker.login(name, version=5) for name in (b"alice", b"bob")]
        carol = await broker.login(b"carol")
        too_small = slow_hash(b"new").replace("m=8", "m=1")
        write("passwd", f"alice:{too_small}\nbob:{slow_hash(b'new')}\ncarol:{slow_hash(b'pw')}\n")
        await broker.reload()
        for client in clients:
            await assert_revoked(client)
        await carol.quiet()
        reasons = [(await broker.login(one, version=5)).connack.reason for one in (b"alice", b"x")]
        assert reasons[0] == Reason.SERVER_UNAVAILABLE
        assert reasons[1] == (await broker.login(b"bob", version=5)).connack.reason != 0
    assert caplog.text.count("the hash of user 'alice' cannot be verified") == 1
    assert "Traceback" not in caplog.text
