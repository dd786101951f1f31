"""Denied users, and the client ids that a user may use."""

import asyncio

import pytest
from typer.testing import CliRunner

from broker_ext.access.identities import may_use_client_id, read_denied_users
from broker_ext.cli import app
from broker_ext.config.access import access_settings
from broker_ext.wire import Disconnect
from tests.broker_ext.access.deployment import FILE_AUTH, MTLS, TCP, TLS, deployed, users, write
from tests.broker_ext.access.tokens import FROM_FILE, pem, token


@pytest.mark.thorough
@pytest.mark.parametrize("credential", ["token", "password", "certificate"])
async def test_a_denied_user_is_disconnected_and_refused_and_keeps_its_session(credential, ca):
    write("keys", pem("ES256"))
    write("passwd", users("meter", "backend"))
    write("denied", "")
    access = {"jwt": FROM_FILE, "password_file": "passwd", "denied_users_file": "denied"}
    access["listeners"] = {"tls": MTLS}
    login = {
        "token": {"user": b"any", "password": token()},
        "password": {"user": b"meter"},
        "certificate": {"user": b"any", "listener": "tls", "tls": ca.issue("meter")},
    }[credential]
    async with deployed({"default": TCP, "tls": TLS}, access) as broker:
        meter, backend = await broker.login(version=5, **login), await broker.login(b"backend")
        await meter.subscribe(b"cmd")
        write("denied", "meter\n")
        await broker.reload()
        assert (await meter.next(Disconnect)).reason == 0x87
        await backend.deliver(b"cmd", b"open")
        write("denied", "").unlink()
        await broker.reload("reload_failed")
        assert not await broker.admits(client_id=b"another", **login)
        refusal = await broker.event("refused")
        assert "denied_users_file" in refusal.about["why"]
        assert refusal.user == "meter"
        write("denied", "# found again\n")
        await broker.reload()
        assert await (await broker.login(**login)).payloads(1) == [b"open"]


async def test_a_refused_client_id_is_reported_with_the_user_of_the_token():
    write("keys", pem("ES256"))
    async with deployed(access={"jwt": FROM_FILE, "client_ids": {"*": ["%u"]}}) as broker:
        assert not await broker.admits(b"backend", password=token(), client_id=b"backend")
        assert (await broker.event("refused")).user == "meter"


def test_the_file_may_have_comments_and_names_with_spaces():
    file = write("denied", "\ufeffa#1  # stolen\r\n\r\n CN=b,O=My Firm\xa0\r\n")
    assert read_denied_users(file) == {b"a#1": 1, b"CN=b,O=My Firm": 3}


@pytest.mark.parametrize(
    "line", ['"a"', "\u201ca\u201d", "a,", "a;;", "- a", "a\tstolen", "a\u200b", "a\0"]
)
def test_a_line_that_would_deny_nobody_is_an_error(line):
    with pytest.raises(ValueError, match="denied:2: expected one user name"):
        read_denied_users(write("denied", f"b\n{line}\n"))


@pytest.mark.parametrize(
    "line",
    ["mallory, eve", "a;b", "mallory stolen", "eve:$7$1/A==", "eve:pw", "eve#lost", "${DEVICE}"],
)
def test_a_line_that_may_be_more_than_a_name_needs_a_confirmation(line):
    with pytest.raises(ValueError, match="denied:3: the whole line is one user name") as refused:
        read_denied_users(write("denied", f"00:1b:44\nspiffe://a/b\n{line}  # lost\n"))
    assert line not in str(refused.value)
    assert read_denied_users(write("denied", f"{line} # lost # as written")) == {line.encode(): 1}


@pytest.mark.parametrize("version", [4, 5])
async def test_a_device_cannot_claim_the_client_id_of_the_backend(version):
    write("passwd", users("meter", "backend"))
    access = {
        "password_file": "passwd",
        "client_ids": {"backend": ["commander", "follower*", "auto-*"]},
    }
    async with deployed(access=access) as broker:
        for user, client_id, is_admitted in (
            (b"meter", b"commander", False),
            (b"backend", b"meter", False),
            (b"meter", b"meter", True),
            (b"meter", b"", False),
            (b"backend", b"", True),
            (b"backend", b"commander", True),
            (b"backend", b"follower-7", True),
        ):
            options = {"client_id": client_id, "clean": True, "version": version}
            assert await broker.admits(user, **options) is is_admitted, (user, client_id)


@pytest.mark.parametrize(
    ("user", "client_id", "is_permitted"),
    [
        ("a", "a:1", True),
        ("a", "ab", False),
        ("c*", "cd", False),
        ("", ":1", False),
        ("", "guest1", True),
    ],
)
def test_patterns_of_client_ids(user, client_id, is_permitted):
    assert may_use_client_id({"*": ["%u", "%u:*", "guest*"]}, user, client_id) is is_permitted


@pytest.mark.parametrize(
    "given", [["%u"], {"a": "b*"}, {"a": ["*b"]}, {"a": [1]}, {42: ["a"]}, {"a": None}]
)
def test_an_invalid_client_ids_option_is_refused(given):
    with pytest.raises(ValueError, match="client_ids"):
        access_settings({"client_ids": given})


@pytest.mark.thorough
@pytest.mark.parametrize("typed", ["A", "a*", "its-client-id"])
async def test_a_reload_and_a_check_flag_a_name_that_denies_nobody(typed, caplog):
    write("passwd", users("a", "b"))
    write("denied", "")
    async with deployed(
        access={"password_file": "passwd", "denied_users_file": "denied"}
    ) as broker:
        await broker.login(b"a", client_id=b"its-client-id")
        write("denied", f"b\n{typed}\n")
        assert f"{typed!r} (warning: matches no known user or session), 'b'\n" in await reloaded()
        assert "has the name in line(s) 2\n" in caplog.text
        assert f"{typed!r} (warning: " in broker.plugin.check()[0]


async def reloaded():
    result = await asyncio.to_thread(CliRunner().invoke, app, ["reload", "--data", "data"])
    assert result.exit_code == 0
    return result.stdout


async def test_the_users_of_online_and_offline_sessions_are_known():
    write("keys", pem("ES256"))
    write("denied", "")
    access = {"jwt": FROM_FILE, "denied_users_file": "denied"}
    async with deployed(access=access) as broker:
        await broker.login(b"1", password=token(sub="offline"), clean=False)
    async with deployed(access=access) as broker:
        await broker.login(b"2", password=token(sub="online"), clean=True)
        write("denied", "offline\nonline\n")
        for _ in range(2):
            assert "denies 'online', 'offline'\n" in await reloaded()


async def test_patterns_in_another_syntax_get_a_warning(caplog):
    foreign = ["%c", "${username}", "{user}-*", "$user", "^a[0-9]+$", "a/#", "a, b"]
    usual = ["%u", "%u:*", "%u.*", "app-1", "*"]
    access = {"allow_anonymous": True, "client_ids": {"*": foreign + usual}}
    async with deployed(access=access, expand_env=False):
        assert [one for one in foreign + usual if f"pattern {one!r}" in caplog.text] == foreign


@pytest.mark.main_path
@pytest.mark.parametrize("way", [{"access": {"password_file": "passwd"}}, {"plugins": FILE_AUTH}])
async def test_a_user_cannot_create_a_session_under_the_name_of_another_user(way):
    write("passwd", users("alice", "bob"))
    async with deployed(**way) as broker:
        assert not await broker.admits(b"alice", client_id=b"bob")
        await (await broker.login(b"alice", client_id=b"bob", clean=True)).disconnect()
        assert await broker.admits(b"bob")
        await (await broker.login(b"alice", client_id=b"pump")).disconnect()
        write("passwd", users("alice", "pump"))
        assert await broker.admits(b"alice", client_id=b"pump"), "the session is older"


async def test_client_ids_can_permit_the_name_of_another_user():
    write("passwd", users("alice", "bob"))
    access = {"password_file": "passwd", "client_ids": {"alice": ["bob"]}}
    async with deployed(access=access) as broker:
        assert await broker.admits(b"alice", client_id=b"bob")
