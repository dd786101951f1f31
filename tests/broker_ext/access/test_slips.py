"""Ordinary slips in access files and options are reported, and quote no secret."""

import asyncio
import datetime as dt
import logging
import subprocess
import sys
from pathlib import Path

import pytest
from amqtt.errors import BrokerError

from broker_ext import DurableBroker
from broker_ext.access.acl import read_acl
from broker_ext.access.acl_doubts import confirmed
from broker_ext.admin.client import readiness
from tests.broker_ext.access.deployment import (
    FILE_AUTH,
    FILES,
    MTLS,
    TCP,
    TLS,
    Authority,
    deployed,
    output_of,
    read,
    users,
    write,
)
from tests.broker_ext.access.refused import CRL, LOGIN, on
from tests.broker_ext.access.tls import listening, refusal
from tests.support.amqtt_broker import DURABLE

SECRET = "SECRETxyzSECRETxyzSECRETxyz"  # noqa: S105
JWT = {"issuer": "https://login.example.com", "audience": "mqtt"}


async def warns_of_access():
    report = await asyncio.to_thread(readiness, Path("data"))
    return any(one["name"] == "access" and one["state"] == "warning" for one in report["checks"])


async def test_health_warns_while_a_changed_file_cannot_be_loaded():
    write("passwd", users("alice"))
    write("acl", "pattern #")
    async with deployed(access=FILES) as broker:
        assert not await warns_of_access()
        write("passwd", users("alice") + "oops\n")
        assert await warns_of_access()
        await broker.reload("reload_failed")
        write("passwd", users("alice"))
        assert not await warns_of_access()
        write("acl", "oops")
        await broker.reload("reload_failed")
        assert await warns_of_access()
        write("acl", "pattern #")
        await broker.reload()
        assert not await warns_of_access()


@pytest.mark.parametrize(
    "lines",
    [
        "topic deny secret*",
        "pattern deny */keys",
        "topic deny secret/x,secret/y",
        "topic deny secret/x, private/y",
        "pattern deny keys/%U",
        "topic denysecret/#",
        "user alice,bob",
        "user *",
        "user alice\ntopic a\npattern read b",
        "user alice\npattern a/%u\npattern read b",
        "user alice\ntopic a/#\n\npattern deny a/b",
        "user alice\ntopic #\nuser bob\ntopic b\npattern deny a",
    ],
)
def test_a_doubtful_line_is_refused_unless_it_is_confirmed(lines):
    text = f"pattern news\n{lines}"
    with pytest.raises(ValueError, match=f"^acl:{len(text.splitlines())}: "):
        read_acl(write("acl", text))
    assert read_acl(write("acl", confirmed(text))).patterns


@pytest.mark.parametrize(
    "text",
    [
        "pattern read $SYS/#\n\nuser alice\ntopic a\npattern  deny b/%u",
        "user alice\ntopic a\npattern write a/%u",
        "user backend\ntopic #\n\npattern devices/%u/#\npattern read all\npattern deny keys",
        "user CN=alice, O=example\ntopic deny rooms/living room\ntopic read site/Hall A/door",
        "topic deny secret/#\npattern sensors/%u",
        "topic read #\ntopic deny secret/#\nuser admin\ntopic #",
    ],
)
def test_a_common_acl_is_not_doubted(text):
    assert not read_acl(write("acl", text)).denies_only_guests


def test_a_denial_above_the_users_is_doubted_beside_their_grants():
    assert read_acl(write("acl", "topic deny secret/#\nuser alice\ntopic #")).denies_only_guests


@pytest.mark.parametrize("trust", ["cafile", "capath"])
async def test_a_crl_of_another_ca_is_refused_even_with_the_same_name(ca, trust, monkeypatch):
    device, listener = ca.issue("device"), TLS
    if trust == "capath":
        Path("cas").mkdir()  # noqa: ASYNC240
        write("cas/ca.pem", read("ca.crt"))
        output_of("openssl", "rehash", "cas")
        listener = TLS | {"cafile": None, "capath": "cas"}
    Path("other").mkdir()  # noqa: ASYNC240
    with monkeypatch.context() as inside:
        inside.chdir("other")
        Authority("ca").revoke()
    options = {"listeners": {"default": listener}, **on("default", **MTLS, **CRL)}
    async with deployed(**options) as broker:
        write("ca.crl", read("other/ca.crl"))
        assert "no CA of the listener has signed" in str(await broker.reload("reload_failed"))
        assert await broker.admits(None, tls=device)
    with pytest.raises(BrokerError, match="no CA of the listener has signed"):
        async with DurableBroker("data", **options):
            pass


@pytest.mark.parametrize("second", [{}, {"crl_file": "outdated.crl"}])
async def test_a_revocation_applies_to_every_listener_of_the_ca(ca, second):
    lost, good = ca.issue("lost"), ca.issue("good")
    write("outdated.crl", read("ca.crl"))
    access = {"listeners": {"default": MTLS | second, "other": MTLS | CRL}}
    async with deployed({"default": TLS, "other": TCP}, access) as broker:
        gone, stays = await broker.login(b"1", tls=lost), await broker.login(b"2", tls=good)
        ca.revoke("lost")
        await broker.reload()
        await gone.closed()
        await stays.quiet()
        assert "certificate revoked" in await refusal(broker, lost)
        assert await broker.admits(b"3", tls=good)


async def test_a_crl_that_is_appended_in_the_same_second_revokes(ca):
    lost, moment = ca.issue("lost"), dt.datetime.now(dt.UTC)
    ca.revoke(now=moment)
    earlier = read("ca.crl")
    ca.revoke("lost", now=moment)
    write("ca.crl", earlier + read("ca.crl"))
    async with listening(**MTLS, **CRL) as broker:
        assert "certificate revoked" in await refusal(broker, lost)


async def test_a_crl_does_not_revoke_for_another_ca_with_the_same_name(monkeypatch):
    monkeypatch.setattr("cryptography.x509.random_serial_number", lambda: 7)
    twin = Authority("ca")
    twin.issue("lost")
    twin.revoke("lost")
    write("twin.crt", read("ca.crt"))
    ca = Authority("ca")
    ca.issue("server")
    listeners = {"default": TLS, "other": TCP | {"cafile": "twin.crt"}}
    async with deployed(listeners, {"listeners": {"default": MTLS, "other": MTLS | CRL}}) as broker:
        assert await broker.admits(None, tls=ca.issue("device"))


@pytest.mark.usefixtures("ca")
async def test_the_refusal_for_a_ca_without_a_crl_names_the_cure():
    partner = Authority("partners").issue("partner")
    write("both.crt", read("ca.crt") + read("partners.crt"))
    async with listening(TLS | {"cafile": "both.crt"}, **MTLS, **CRL) as broker:
        assert "add the CRL of its CA to crl_file" in await refusal(broker, partner)


async def test_a_certificate_that_only_openssl_can_parse_is_judged_by_its_serial(ca, monkeypatch):
    def reject(_der):
        raise ValueError

    lost, good = ca.issue("lost"), ca.issue("good")
    ca.revoke("lost")
    access = {"listeners": {"default": MTLS, "other": MTLS | CRL}}
    async with deployed({"default": TLS, "other": TCP}, access) as broker:
        monkeypatch.setattr("cryptography.x509.load_der_x509_certificate", reject)
        assert "certificate revoked" in await refusal(broker, lost)
        assert await broker.admits(None, tls=good)


@pytest.mark.usefixtures("ca")
@pytest.mark.parametrize(
    ("option", "options"),
    [
        ("listeners.default.keyfile", {"listeners": {"default": TLS | {"keyfile": SECRET}}}),
        ("keyfile", {"listeners": {"default": TLS | {"keyfile": f"/{SECRET * 60}"}}}),
        ("keyfile", {"listeners": {"default": TLS | {"keyfile": f"~{SECRET}/a+b"}}}),
        ("access.password_file", {"access": {"password_file": f"alice:{SECRET}"}}),
        ("access.listeners.default.acl_file", on("default", acl_file=SECRET)),
        ("jwt: key_file", {"access": {"jwt": JWT | {"key_file": SECRET}}}),
        (
            "password_file",
            {"config": {"plugins": {name: {"password_file": SECRET} for name in FILE_AUTH}}},
        ),
    ],
)
async def test_a_secret_in_place_of_a_file_is_not_quoted(option, options, caplog):
    with pytest.raises(BrokerError, match=f"{option} must name a file") as refused:
        async with DurableBroker("data", bind=TCP["bind"], **options):
            pass
    assert "SECRET" not in f"{refused.value}{caplog.text}"


@pytest.mark.parametrize(
    ("name", "is_created"), [(SECRET, False), ("SECRET", True), ("./the_long_name_of_a_file", True)]
)
async def test_a_token_in_place_of_its_file_is_not_logged(name, is_created, caplog):
    caplog.set_level(logging.INFO)
    write("passwd", users("alice"))
    async with deployed(access=LOGIN, admin=TCP | {"token_file": name}):
        assert Path(name).exists() == is_created  # noqa: ASYNC240
    assert "SECRET" not in caplog.text
    assert ("admin.token_file must name a file" in caplog.text) != is_created


def test_the_hint_for_a_token_asks_for_a_file():
    with pytest.raises(ValueError, match=r"put the value in a file, .* as token_file"):
        DurableBroker(config={"plugins": {DURABLE: {"admin": {"token": SECRET}}}})


def test_an_unset_variable_is_no_configuration():
    with pytest.raises(ValueError, match=r"config is None.*config=\{\}"):
        DurableBroker(config=None)
    DurableBroker(config={})


def test_an_unset_setting_is_no_login():
    with pytest.raises(ValueError, match=r"login is None.*omit the argument"):
        DurableBroker(login=None)


@pytest.mark.thorough
def test_run_says_whom_the_broker_admits():
    program = (
        "import asyncio, broker_ext\n"
        "broker_ext.DurableBroker('data', bind='127.0.0.1:0').run(asyncio.sleep(0))"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert b"listener 'default' admits anyone" in ended.stderr
