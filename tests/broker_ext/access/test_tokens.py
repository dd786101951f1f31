"""JSON Web Tokens as passwords, with keys from a file or from a key server."""

import asyncio
import json
import logging
import ssl
import time
from base64 import b64encode
from pathlib import Path

import jwt
import pytest
from amqtt.errors import BrokerError
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from broker_ext.access import signing_keys
from broker_ext.access.signing_keys import parse_keys
from broker_ext.admin.client import readiness
from broker_ext.admin.problems import problems
from broker_ext.config.access import access_settings
from broker_ext.wire import Disconnect
from storage.system.clock import SystemClock
from tests.broker_ext.access.deployment import TCP, deployed, read, users, write
from tests.broker_ext.access.refused import Bans, DeclaredBans, own
from tests.broker_ext.access.tokens import (
    _GENERATORS,
    FROM_FILE,
    ISSUER,
    jwk,
    jwks,
    key,
    pem,
    public_pem,
    serving_keys,
    token,
)
from tests.support.bugs import FailingOnce
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def login(broker, password, client_id=b"meter", **options):
    options = {"version": 5} | options
    return await broker.login(b"ignored", password=password, client_id=client_id, **options)


async def answer(broker, password, client_id=b"probe", **options):
    return (await login(broker, password, client_id, **options)).connack.reason


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch):
    monkeypatch.setattr(signing_keys, "PAUSE_S", 0)


@pytest.mark.main_path
@pytest.mark.parametrize("form", [pem, jwks])
async def test_each_algorithm_is_verified_and_the_claim_is_the_user(form):
    write("keys", form(*_GENERATORS))
    async with deployed(access={"jwt": FROM_FILE | {"user_claim": "device"}}) as broker:
        for name in _GENERATORS:
            client_id = name.encode()
            password = token(name, device=f"{name}-7", aud=["other", "mqtt"]) + b"\n"
            assert await answer(broker, password, client_id, version=4) == 0
            assert broker.core.registry.owners[client_id].user == client_id + b"-7"
        assert await broker.admits(None, password=token(device="nameless"), version=5)
        assert not await broker.admits(None)
        assert not await broker.admits(b"meter")


@pytest.mark.main_path
@pytest.mark.filterwarnings("error::jwt.warnings.RemovedInPyjwt3Warning")
async def test_one_fleet_has_tokens_and_passwords_under_one_acl():
    write("keys", pem("ES256"))
    write("passwd", users("backend", "meter") + users("odd", password=b"eva.maria.1990"))
    write("acl", "pattern write meters/%u\nuser backend\ntopic read meters/#\n")
    access = {"jwt": FROM_FILE, "password_file": "passwd", "acl_file": "acl"}
    access["listeners"] = {"local": {"jwt": False}}
    async with deployed({"default": TCP, "local": TCP}, access) as broker:
        backend = await broker.login(b"backend")
        await backend.subscribe(b"meters/#")
        assert await broker.admits(b"odd", password=b"eva.maria.1990")
        await (await broker.login(b"meter")).disconnect()
        meter = await broker.login(b"backend", password=token(), client_id=b"meter")
        assert meter.connack.session_present, "the same user, so the same session"
        write("passwd", users("backend"))
        await broker.reload()
        await meter.deliver(b"meters/backend", b"forged")
        await meter.deliver(b"meters/meter", b"own")
        assert await backend.payloads(1) == [b"own"]
        assert not await broker.admits(b"meter", "local", password=token())


@pytest.mark.main_path
@pytest.mark.promise("P13")
async def test_a_bad_token_is_refused_with_its_reason(caplog):
    caplog.set_level(logging.DEBUG)
    write("keys", pem("ES256", "RS256"))
    good = jwt.decode(token(), options={"verify_signature": False})
    head, _, signature = token().split(b".")
    cases = [
        (token(exp=time.time() - 1), "has expired"),
        (token(exp=time.time() - 3600), "has expired"),
        (token(exp=None), "no claim exp"),
        (token(exp="soon"), "malformed"),
        (token(nbf=time.time() + 3600), "not valid yet"),
        (token(iss="https://login.test.other"), "another issuer"),
        (token(iss=None), "no claim iss"),
        (token(aud="mqt"), "another audience"),
        (token(aud=None), "no claim aud"),
        *((token(sub=name), "no user name") for name in (None, True, 1.5, "", "a\0", "\ud800")),
        (token("ES256-other", kid="ES256", aud="other"), "not signed"),
        (token("EdDSA"), "not signed"),
        (b".".join([head, token(sub="backend").split(b".")[1], signature]), "not signed"),
        (jwt.encode(good, None, "none").encode(), "algorithm"),
        (jwt.encode(good, jwt.Key.load("s" * 32, "HS256")).encode(), "algorithm"),
    ]
    async with deployed(access={"jwt": FROM_FILE, "allow_anonymous": True}) as broker:
        for password, why in cases:
            assert await answer(broker, password) == 0x86, why
            (problem,) = (await problems(broker.core))["problems"]
            assert why in problem["text"]
            assert password.split(b".")[1].decode() not in caplog.text
        whole = token("RS256")
        for length in (20, whole.index(b".") + 9, whole.rindex(b".") + 1, len(whole) - 4):
            assert await answer(broker, whole[:length], b"cut") == 0x86
            rows = (await problems(broker.core))["problems"]
            assert "cut off" in next(one["text"] for one in rows if one["client_id"] == "cut")
        soon = time.time() + 30
        assert await answer(broker, token(nbf=soon, iat=soon, exp=10**400)) == 0


async def test_a_valid_token_is_accepted_from_an_address_at_its_failed_login_limit():
    write("keys", pem("ES256"))
    async with deployed(access={"jwt": FROM_FILE}, max_failed_logins=2) as broker:
        assert [await answer(broker, token(exp=n)) for n in (1, 2, 3)] == [0x86, 0x86, 0x9F]
        assert await answer(broker, token()) == 0


async def test_an_expired_token_ends_the_connection_with_0xa0_and_keeps_the_session(monkeypatch):
    write("keys", pem("ES256"))
    async with deployed(access={"jwt": FROM_FILE}) as broker:
        meter = await login(broker, token())
        await meter.subscribe(b"commands")
        backend = await login(broker, token(sub="backend", exp=time.time() + 7200), b"backend")

        def after(seconds):
            monkeypatch.setattr(SystemClock, "wall_ms", lambda _: int(time.time() + seconds) * 1000)
            broker.core.connection_set.check_deadlines(time.monotonic() + seconds)

        after(20)
        await meter.quiet()
        after(61)
        assert (await meter.next(Disconnect)).reason == 0xA0
        assert (await broker.event("disconnected")).about["reason"] == "token expired"
        await backend.deliver(b"commands", b"open")
        meter = await login(broker, token(exp=time.time() + 3600))
        assert meter.connack.session_present
        assert await meter.payloads(1) == [b"open"]


async def test_keys_in_a_file_rotate_and_a_broken_file_changes_nothing():
    write("keys", pem("ES256"))
    async with deployed(access={"jwt": FROM_FILE}) as broker:
        old = await login(broker, token(), b"old")
        write("keys", pem("ES256", "EdDSA"))
        new = await login(broker, token("EdDSA"), b"new")
        assert new.connack.reason == 0
        write("keys", pem("EdDSA")[:-30])
        assert "keys: a key in it is not" in (await broker.reload("reload_failed")).about["reason"]
        await old.quiet()
        write("keys", pem("EdDSA"))
        await broker.reload()
        assert (await old.next(Disconnect)).reason == 0x87
        await new.quiet()
        assert await answer(broker, token()) == 0x86


async def test_keys_of_a_server_rotate_and_many_logins_share_a_request():
    async with serving_keys("ES256") as server, deployed(access={"jwt": server.options}) as broker:
        old = await login(broker, token(), b"old")
        before = server.requests
        server.body = jwks("ES256-next")
        server.may_answer.clear()
        logins = asyncio.gather(
            *(answer(broker, token("ES256-next"), b"%d" % n) for n in range(20))
        )
        connections = broker.core.connection_set.connections
        await until(lambda: sum(one.handshake is not None for one in connections) >= 20)
        server.may_answer.set()
        assert await logins == [0] * 20
        assert server.requests - before <= 2
        assert (await old.next(Disconnect)).reason == 0x87


@pytest.mark.parametrize(
    "outage",
    [
        {"status": 503},
        {"status": 302},
        {"body": "<html>maintenance</html>"},
        {"body": '{"keys": []}'},
        {"body": jwks("EdDSA") + " " * signing_keys.ANSWER_BYTES_MAX},
    ],
    ids=["error", "redirect", "page", "empty", "huge"],
)
async def test_an_outage_of_the_key_server_is_never_a_bad_password(outage):
    async with (
        serving_keys("ES256") as server,
        deployed(access={"jwt": server.options}, max_failed_logins=1) as broker,
    ):
        known = await login(broker, token())
        vars(server).update(outage)
        assert await answer(broker, token("EdDSA")) == 0x88
        assert await answer(broker, token("EdDSA"), version=4) == 3
        assert await answer(broker, token()) == 0
        await known.quiet()
        assert await health_of_tokens() == ("warning", "the keys cannot be reloaded")
        server.body, server.status = jwks("ES256", "EdDSA"), 200
        while (reason := await answer(broker, token("EdDSA"))) != 0:
            assert reason == 0x88
        assert await health_of_tokens() == ("ok", "the keys for tokens are loaded")


async def test_keys_are_reloaded_again_after_a_bug(monkeypatch):
    async with serving_keys("ES256") as server, deployed(access={"jwt": server.options}) as broker:
        assert await answer(broker, token()) == 0
        server.may_answer.clear()
        FailingOnce(monkeypatch, signing_keys.SigningKeys, "_fetch")
        assert await answer(broker, token("EdDSA")) == 0x88
        assert await health_of_tokens() == ("warning", "the keys cannot be reloaded")
        server.body = jwks("ES256", "EdDSA")
        server.may_answer.set()
        while (reason := await answer(broker, token("EdDSA"))) != 0:
            assert reason == 0x88
        assert await answer(broker, token("RS256")) not in (0, 0x88), "a final refusal"


async def health_of_tokens():
    (socket,) = await asyncio.to_thread(lambda: list(Path().rglob("control.*")))
    health = await asyncio.to_thread(readiness, socket.parent)
    assert health["ready"]
    (check,) = (one for one in health["checks"] if one["name"] == "tokens")
    return check["state"], check["reason"].partition(":")[0]


async def test_the_broker_starts_while_the_key_server_hangs(monkeypatch, caplog):
    monkeypatch.setattr(signing_keys, "TIMEOUT_S", 0.05)
    write("passwd", users("backend"))
    async with serving_keys("ES256") as server:
        server.may_answer.clear()
        async with deployed(access={"jwt": server.options, "password_file": "passwd"}) as broker:
            assert await answer(broker, token()) == 0x88
            assert await health_of_tokens() == ("warning", "no keys could be read yet")
            await broker.reload()
            assert await broker.admits(b"backend")
    assert caplog.text.count("does not answer in time; no token is accepted meanwhile") == 1


@pytest.mark.usefixtures("ca")
@pytest.mark.parametrize(("trust", "reason"), [({"ca_file": "ca.crt"}, 0), ({}, 0x88)])
async def test_the_certificate_of_the_key_server_is_verified(trust, reason):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("server.crt", "server.key")
    async with (
        serving_keys("ES256", tls=tls) as server,
        deployed(access={"jwt": server.options | trust}) as broker,
    ):
        assert await answer(broker, token()) == reason


@pytest.mark.usefixtures("ca")
def test_keys_are_parsed_from_certificates_pem_jwk_and_jwks():
    assert [one.algorithms[0] for one in parse_keys(read("server.crt"))] == ["ES256"]
    pasted = "the key of May\r\n" + pem("RS256").decode().replace("\n", " \r\n  ")
    assert [one.algorithms[0] for one in parse_keys(pasted)] == ["RS256"]
    assert [one.key_id for one in parse_keys(json.dumps(jwk("EdDSA")))] == ["EdDSA"]
    others = [jwk("RS256") | change for change in ({"use": "enc"}, {"alg": "RSA-OAEP"}, {"n": 1})]
    others += [{"kty": "oct", "k": "c2VjcmV0"}, {"kty": "oct"}, {"alg": []}, {}, "text"]
    listed = json.dumps({"keys": [*others, jwk("ES256")]})
    assert [one.key_id for one in parse_keys(listed, is_served=True)] == ["ES256"]
    with pytest.raises(ValueError, match="key 2 in it is not"):
        parse_keys(listed)


@pytest.mark.parametrize("nothing", [None, ""])
def test_a_key_may_have_empty_members(nothing):
    members = dict.fromkeys(["alg", "crv", "d", "p", "q", "use", "x", "x5c"], nothing)
    (parsed,) = parse_keys(json.dumps({"keys": [members | jwk("RS256")]}))
    assert parsed.key_id == "RS256"


async def test_the_url_of_the_key_server_is_requested_as_written():
    query = "?credential=site%2F7&expires=12%3A00"
    async with serving_keys("ES256") as server:
        url = server.options["jwks_url"].replace("//", "//site:p%40ss@") + query
        async with deployed(access={"jwt": server.options | {"jwks_url": url}}) as broker:
            assert await answer(broker, token()) == 0
    assert server.request.raw_path == "/keys" + query
    assert server.request.headers["Authorization"] == "Basic " + b64encode(b"site:p@ss").decode()


def test_a_key_file_that_cannot_be_used_says_why():
    form = Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    for text, why in [
        (b"", "no public key"),
        (b'{"keys": 1}', "no public key"),
        (b'{"keys": [', "not valid JSON"),
        (key("ES256").private_bytes(*form), "private key"),
        (jwt.algorithms.ECAlgorithm.to_jwk(key("ES256")).encode(), "private key"),
        (pem("ES256") + public_pem(ec.generate_private_key(ec.SECP224R1())), "key 2 in it is not"),
        (public_pem(rsa.generate_private_key(65_537, 1024)), "2048 bits"),  # noqa: S505
        (json.dumps(jwk("EdDSA") | {"alg": "Ed25519"}).encode(), '"alg": "EdDSA"'),
        (pem("ES256").replace(b"MF", b"", 1), "cannot be read"),
        (pem("ES256") * (signing_keys.KEYS_MAX + 1), "more than"),
    ]:
        with pytest.raises(ValueError, match=why):
            parse_keys(text.decode())


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"key_file": "keys", "audience": "a"}, "issuer is missing"),
        ({"key_file": "keys", "issuer": "i"}, "audience is missing"),
        (ISSUER, "either key_file or jwks_url"),
        (FROM_FILE | {"jwks_url": "https://login.test"}, "either key_file or jwks_url"),
        (ISSUER | {"jwks_url": "http://login.test/keys"}, "must be https"),
        (ISSUER | {"jwks_url": "login.test/keys"}, "must be https"),
        (ISSUER | {"jwks_url": "https://login.test:port/"}, "must be https"),
        (FROM_FILE | {"ca_file": "ca.crt"}, "ca_file needs jwks_url"),
        (ISSUER | {"jwks_url": "http://localhost", "proxy": "http://localhost"}, "with https"),
        (FROM_FILE | {"proxy": "http://a:b@localhost"}, "proxy_auth_file"),
        (FROM_FILE | {"refresh": 0}, "at least 1"),
        (ISSUER | {"jwks_uri": "https://login.test"}, "did you mean 'jwks_url'"),
    ],
)
def test_invalid_jwt_options_are_refused_with_a_reason(options, why):
    with pytest.raises(ValueError, match=f"access: jwt: .*{why}"):
        access_settings({"jwt": options})


@pytest.mark.parametrize("algorithm", ["HS256", "RS256"])
async def test_the_start_warns_that_amqtts_plugin_ignores_its_algorithm(algorithm, caplog):
    options = {"secret_key": "s" * 32, "user_claim": "sub", "algorithm": algorithm}
    async with deployed(plugins={"amqtt.contrib.jwt.UserAuthJwtPlugin": options}) as broker:
        signed = jwt.encode({"sub": "a"}, jwt.Key.load("s" * 32, "HS256"))
        assert await broker.admits(b"a", password=signed.encode())
    assert ("ignores `algorithm: RS256`" in caplog.text) == (algorithm == "RS256")


async def test_a_key_that_names_its_algorithm_verifies_no_other():
    write("keys", json.dumps(jwk("PS256") | {"alg": "PS256"}))
    async with deployed(access={"jwt": FROM_FILE}) as broker:
        assert await answer(broker, token("PS256")) == 0
        assert await answer(broker, token("RS256", kid="PS256")) == 0x86


async def test_another_claim_may_name_the_audience_and_the_user_may_be_a_number():
    write("keys", pem("ES256"))
    async with deployed(access={"jwt": FROM_FILE | {"audience_claim": "client_id"}}) as broker:
        assert await answer(broker, token(aud=None, client_id="mqtt", sub=42, jti=7)) == 0
        assert broker.core.registry.owners[b"probe"].user == b"42"
        for other in (None, "mqtt-2", ["other"], {"mqtt": 1}):
            assert await answer(broker, token(client_id=other)) == 0x86


async def test_a_withdrawn_key_is_requested_once_and_does_not_delay_a_rotation():
    async with serving_keys("ES256") as server, deployed(access={"jwt": server.options}) as broker:
        assert await answer(broker, token("ES256-old")) == 0x86
        before = server.requests
        assert [await answer(broker, token("ES256-old")) for _ in range(3)] == [0x86] * 3
        assert server.requests == before
        server.body = jwks("ES256-next")
        assert await answer(broker, token("ES256-next")) == 0


async def test_a_slow_request_outlasts_the_login_that_waits_for_it(monkeypatch):
    async with serving_keys("ES256") as server:
        server.may_answer.clear()
        async with deployed(access={"jwt": server.options}) as broker:
            with monkeypatch.context() as patch:
                patch.setattr(signing_keys, "LOGIN_WAIT_S", 0.01)
                assert await answer(broker, token()) == 0x88
            server.may_answer.set()
            assert await answer(broker, token()) == 0


@pytest.mark.usefixtures("ca")
async def test_the_keys_are_fetched_through_a_proxy():
    tls, requests = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    tls.load_cert_chain("server.crt", "server.key")

    async def tunnel(reader, writer):
        """Play the proxy, and then the key server at the end of its tunnel."""
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await writer.start_tls(tls)
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n" + jwks("ES256").encode())
        writer.close()

    write("login", "ann:pw\n")
    async with await asyncio.start_server(tunnel, "127.0.0.1", 0) as proxy:
        port = proxy.sockets[0].getsockname()[1]
        options = ISSUER | {"jwks_url": f"https://localhost:{port}/keys", "ca_file": "ca.crt"}
        options |= {"proxy": f"http://127.0.0.1:{port}", "proxy_auth_file": "login"}
        async with deployed(access={"jwt": options}) as broker:
            assert await answer(broker, token()) == 0
    assert requests[0].startswith(b"CONNECT localhost:")
    assert b"Basic YW5uOnB3" in requests[0]


async def test_a_ban_list_beside_tokens_admits_no_password():
    write("keys", pem("ES256"))
    access = {"jwt": FROM_FILE}
    with pytest.raises(BrokerError, match="Bans may be a login or a ban list"):
        async with deployed(access=access, **own(Bans)):
            pass
    async with deployed(access=access, **own(DeclaredBans)) as broker:
        assert not await broker.admits(b"alice", password=b"a guess")
        assert await broker.admits(b"alice", password=token())
        assert not await broker.admits(b"alice", password=token(sub="mallory"))
