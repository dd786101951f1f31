"""Mutual TLS: which clients are admitted, as which user, and how failures are reported."""

import asyncio
import ssl
from functools import partial

import pytest
import websockets
from amqtt.broker import Broker
from amqtt.errors import BrokerError
from cryptography import x509

from broker_ext.wire import Connack, Connect, encode
from tests.broker_ext.access.deployment import (
    DAY,
    MTLS,
    TLS,
    Authority,
    client_context,
    deployed,
    output_of,
    read,
    users,
    write,
)
from tests.broker_ext.access.tls import listening, refusal
from tests.broker_ext.access.tls_sessions import connect_over_tls

pytestmark = pytest.mark.thorough


def with_tls(listener=TLS, /, **options):
    return deployed({"default": listener}, {"listeners": {"default": MTLS | options}})


@pytest.mark.main_path
@pytest.mark.parametrize(
    ("field", "user"),
    [
        ("cn", "Zoë, 7"),
        ("san_dns", "d7.example"),
        ("san_email", "d7@example.org"),
        ("san_uri", "spiffe://fleet/7"),
        ("subject", None),
    ],
)
async def test_the_certificate_names_the_user_whatever_connect_says(ca, field, user):
    alternatives = [
        x509.RFC822Name("d7@example.org"),
        x509.DNSName("d7.example"),
        x509.UniformResourceIdentifier("spiffe://fleet/7"),
    ]
    subject = r"1.2.840.113549.1.9.1=d7@example.org,CN=Zoë\, 7,2.5.4.5=17,O=Fleet"
    tls = ca.issue("device", subject=subject, alternatives=alternatives)
    if user is None:
        line = output_of(
            "openssl", "x509", "-in", "device.crt", "-noout", "-subject", "-nameopt", "RFC2253"
        )
        user = line.strip().removeprefix("subject=")
    write("passwd", users("admin"))
    async with with_tls(user_from=field, password_file="passwd") as broker:  # noqa: S106 - a file
        for claimed in (b"admin", b"unknown", None):
            assert await broker.admits(claimed, tls=tls, client_id=b"device")
            assert (await broker.event("connected")).user == user


@pytest.mark.main_path
async def test_without_user_from_both_certificate_and_password_are_needed(ca):
    write("passwd", users("alice"))
    async with with_tls(user_from=False, password_file="passwd") as broker:  # noqa: S106 - a file
        tls = ca.issue("device")
        assert await broker.admits(b"alice", tls=tls)
        assert not await broker.admits(b"device", tls=tls)
        assert "did not return a certificate" in await refusal(broker, client_context())


async def test_a_websocket_client_gets_its_user_from_its_certificate(ca):
    async with with_tls(TLS | {"type": "ws"}) as broker:
        url = f"wss://localhost:{broker.port()}"
        async with websockets.connect(url, ssl=ca.issue("page"), subprotocols=["mqtt"]) as page:
            await page.send(encode(Connect(4, b"id")))
            assert await page.recv() == encode(Connack(False))
        assert (await broker.event("connected")).user == "page"


async def test_each_failed_handshake_is_an_event_with_its_reason(ca):
    old = ca.issue("old")
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    async with with_tls(min_tls_version=1.3) as broker:
        for tls, reason in (
            (None, "does not use TLS"),
            (old, "unsupported protocol"),
            (Authority("other").issue("foreign"), "unable to get local issuer"),
            (ca.issue("expired", valid_for=-DAY), "certificate has expired"),
            (ca.issue("nameless", subject="O=Fleet"), "no usable cn"),
        ):
            assert reason in await refusal(broker, tls)
        assert not broker.core.events.after(kind="connected")


@pytest.mark.usefixtures("ca")
async def test_a_client_that_starts_no_handshake_is_closed_and_reported():
    async with deployed({"default": TLS}, {"allow_anonymous": True}, connect_timeout=0.1) as broker:
        await (await broker.dial()).closed()
        assert "connect_timeout" in (await broker.event("handshake_failed")).about["reason"]
        current = broker.core.events.problems.current(broker.core.clock.now_ms(), ())
        assert list(current) == [("connect_timeout", 1, "")]


async def test_a_reloaded_crl_disconnects_and_refuses_only_the_revoked(ca):
    lost, good = ca.issue("lost"), ca.issue("good")
    async with with_tls(crl_file="ca.crl") as broker:
        gone, stays = await broker.login(b"1", tls=lost), await broker.login(b"2", tls=good)
        before_connect = await broker.dial(tls=lost)
        await stays.quiet()
        ca.revoke("lost")
        await broker.reload()
        await gone.closed()
        with pytest.raises((OSError, AssertionError)):
            assert (await before_connect.connect(b"3")).reason == 0
        await stays.quiet()
        write("ca.crl", "half written")
        assert "ca.crl" in (await broker.reload("reload_failed")).about["reason"]
        assert "certificate revoked" in await refusal(broker, lost)
        assert await broker.admits(b"2", tls=good)


async def test_a_revoked_client_cannot_resume_its_tls_session(ca):
    tls = ca.issue("lost")

    connect = partial(connect_over_tls, tls)

    async with with_tls(crl_file="ca.crl") as broker:
        session, _ = await asyncio.to_thread(connect, broker.port())
        session, is_resumed = await asyncio.to_thread(connect, broker.port(), session)
        assert is_resumed
        assert (await broker.event("connected", 2)).user == "lost"
        ca.revoke("lost")
        await broker.reload()
        assert await asyncio.to_thread(connect, broker.port(), session) is None


async def test_an_expired_crl_is_logged_and_refuses_clients(ca, caplog):
    ca.revoke(valid_for=-DAY)
    async with with_tls(crl_file="ca.crl") as broker:
        assert "the CRL of listener 'default' expired at" in caplog.text
        assert "CRL has expired" in await refusal(broker, ca.issue("device"))


async def test_an_encrypted_key_and_files_saved_on_windows(ca):
    key = output_of("openssl", "pkey", "-in", "server.key", "-aes256", "-passout", "pass:#a b c")
    write("server.key", key)
    write("phrase", "#a b c\n")
    write("wrong", "another")
    for name in ("phrase", "server.key", "server.crt", "ca.crt", "ca.crl"):
        write(name, "\ufeff" + read(name).replace("\n", " \r\n"))
    for file, told in ((False, "server.key is encrypted"), ("wrong", "wrong does not decrypt")):
        with pytest.raises(BrokerError, match=told):
            await with_tls(key_password_file=file).__aenter__()
    async with with_tls(key_password_file="phrase", crl_file="ca.crl") as broker:  # noqa: S106
        await broker.reload()
        assert await broker.admits(None, tls=ca.issue("device"))


@pytest.mark.usefixtures("ca")
async def test_an_empty_cafile_is_named():
    with pytest.raises(BrokerError, match="cafile is empty"):
        await with_tls(TLS | {"cafile": ""}).__aenter__()


def own_context(_broker, listener):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=listener.cafile)
    context.load_cert_chain(listener.certfile, listener.keyfile, password=read("phrase"))
    return context


@pytest.mark.parametrize("create", [Broker._create_ssl_context, own_context])
async def test_an_override_can_require_certificates_with_an_encrypted_key(ca, monkeypatch, create):
    def requiring(broker, listener):
        context = create(broker, listener)
        context.verify_mode = ssl.CERT_REQUIRED
        return context

    write("phrase", "sesame")
    key = output_of("openssl", "pkey", "-in", "server.key", "-aes256", "-passout", "file:phrase")
    write("server.key", key)
    monkeypatch.setattr(Broker, "_create_ssl_context", requiring)
    loader = ssl.SSLContext.load_cert_chain
    async with listening(key_password_file="phrase", allow_anonymous=True) as broker:  # noqa: S106
        assert "did not return a certificate" in await refusal(broker, client_context())
        await broker.reload()
        assert await broker.admits(None, tls=ca.issue("device"))
        assert ssl.SSLContext.load_cert_chain is loader
