"""A program attaches through the admin listener, with real TLS and WebSockets."""

import asyncio
import datetime as dt
import json
import socket
import ssl
import urllib.request
from contextlib import ExitStack, suppress
from urllib.parse import urlsplit

import pytest
import trustme
import websockets
import yaml
from amqtt.errors import BrokerError
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from websockets.frames import Frame, Opcode

from broker_ext import BrokerUnavailable, DurableBroker, StoreUnavailable
from broker_ext.attach import frames
from tests.broker_ext.attach.network import QUERY, TOKEN, UPGRADE, started
from tests.broker_ext.attach.relay import answering
from tests.support.processes import run
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough, pytest.mark.promise("P26")]


@pytest.mark.main_path
def test_handlers_commands_and_subscriptions_work_over_tls(site):
    async def echo(program):
        async with program.subscribe(None, "echo") as messages:
            await program.publish("s/1", bytes(range(256)) * 2000)
            return (await anext(messages)).payload

    with site.serving(**site.certify()):
        program = site.program()
        program.handler("app", "s/#")(lambda message: message.publish("echo", message.payload))
        with started(program):
            assert asyncio.run(echo(program)) == bytes(range(256)) * 2000
            program.send_blocking("door", "open", id="a", expiry="1h")
            assert program.cancel_blocking(id="a")
            (turn,) = site.ask("outbox_backlog")[0]["handler"]["turns"]
    assert (turn["host"], turn["address"]) == (socket.gethostname(), "127.0.0.1")


@pytest.mark.promise("P26l")
@pytest.mark.parametrize(
    ("certificate", "cure"),
    [
        ({"authority": trustme.CA()}, "CA_FILE must have the CA .* intermediate"),
        ({"name": "other.example"}, "use a name that is in the certificate"),
        ({"not_after": dt.datetime(2020, 1, 1, tzinfo=dt.UTC)}, "renew"),
    ],
)
def test_the_certificate_is_verified(site, certificate, cure):
    with site.serving(**site.certify(**certificate)):
        with pytest.raises(BrokerError, match=cure):
            site.program().start_thread()
        with pytest.raises(RuntimeError, match=cure):
            site.program().publish_blocking("t", "")


@pytest.mark.main_path
@pytest.mark.promise("P26l")
def test_without_the_variable_a_private_ca_is_refused_and_named(site, monkeypatch):
    monkeypatch.delenv("AMQTT_DURABLE_CA_FILE")
    with site.serving(**site.certify()), pytest.raises(RuntimeError, match="set AMQTT_DURABLE_CA"):
        site.program().publish_blocking("t", "")


@pytest.mark.parametrize("kind", ["without key usage", "intermediate"])
def test_a_program_trusts_the_same_cas_as_a_bridge(site, kind):
    """`openssl req -x509` gives a CA no key usage."""
    issuer = site.authority.create_child_ca()
    certificate = x509.load_pem_x509_certificate(issuer.cert_pem.bytes())
    if kind == "without key usage":
        key = load_pem_private_key(issuer.private_key_pem.bytes(), None)
        name, times = certificate.subject, (dt.datetime(year, 1, 1) for year in (2020, 2999))  # noqa: DTZ001
        builder = x509.CertificateBuilder(name, name, key.public_key(), 1, *times)
        is_ca = x509.BasicConstraints(ca=True, path_length=None)
        certificate = builder.add_extension(is_ca, critical=True).sign(key, SHA256())
    (site.folder / "ca.pem").write_bytes(certificate.public_bytes(Encoding.PEM))
    with site.serving(**site.certify(authority=issuer)), started(site.program()) as program:
        program.publish_blocking("t", "")


def checks(site):
    ended = run("health", "--json", "--data", str(site.folder / "data"))
    return {one["name"]: one for one in json.loads(ended.out)["checks"]}


@pytest.mark.parametrize("has_option", [True, False])
def test_the_certificate_is_watched_if_programs_depend_on_it(site, has_option):
    options = site.certify(not_after=dt.datetime.now(dt.UTC) + dt.timedelta(days=3))
    with site.serving(**options, **{} if has_option else {"attach_token_file": ""}):
        if not has_option:
            assert "certificates" not in checks(site)
            return
        assert checks(site)["certificates"]["state"] == "warning"
        context = ssl.create_default_context(cafile=site.folder / "ca.pem")
        headers = {"Authorization": f"Bearer {site.admin_token.read_text()}"}
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        opener.addheaders = list(headers.items())
        with opener.open(f"{site.url}/metrics") as metrics:
            assert b'listener="admin API"' in metrics.read()
        site.certify()
        site.ask("reload")
        assert checks(site)["certificates"]["state"] == "ok"


@pytest.mark.parametrize("has_option", [True, False])
@pytest.mark.parametrize("fault", ["port", "certificate"])
def test_without_its_listener_a_broker_for_programs_is_not_ready(site, fault, has_option):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        options = {"bind": f"127.0.0.1:{taken.getsockname()[1]}"}
        if fault == "certificate":
            options = dict.fromkeys(("cert_file", "key_file"), str(site.tokens))
        with site.serving(**options, **{} if has_option else {"attach_token_file": ""}):
            failing = [name for name, one in checks(site).items() if one["state"] == "failing"]
            failures = site.ask("reload")["failures"]
    assert len(failures) == (has_option and fault == "certificate"), "a reload opens no listener"
    assert failing == (["attach"] if has_option else [])


def test_the_connection_is_taken_from_aiohttp_and_given_back(site, monkeypatch, caplog):
    """A proxy may upgrade a used connection. No limit of HTTP applies to it afterwards."""
    monkeypatch.setattr("broker_ext.admin.routes.IDLE_S", 1.0)
    monkeypatch.setattr("broker_ext.admin.routes.ANSWER_S", 1.0)
    monkeypatch.setattr("broker_ext.admin.routes.CONNECTIONS_MAX", 1)
    with site.serving():
        with site.http() as connection:
            connection.request("GET", "/health/live")
            assert connection.getresponse().read()
            headers = UPGRADE | {"Authorization": f"Bearer {TOKEN}"}
            connection.request("GET", f"/attach?{QUERY}", headers=headers)
            assert connection.getresponse().status == 101
        with site.websocket() as program:
            assert program.recv(20).isdigit()
            assert site.status("", "/health/live", {}) == 200
            with pytest.raises(TimeoutError):
                program.recv(2.5)
            program.send(frames.encode_frame(1, frames.ClientsRequest()))
            assert b"ClientsReply" in next(one for one in program if isinstance(one, bytes))
        loop = site.server._running().loop
        wait_until(lambda: "_handle_request" not in repr(asyncio.all_tasks(loop)))
        assert site.server.plugin._service._programs._programs == []
    assert "Traceback" not in caplog.text


@pytest.mark.parametrize(
    "data", [b"\xff" * 12, b"\0\0\0\1" + bytes(8) + b"\xc1", bytes(1 << 17)], ids=len
)
def test_a_bad_frame_ends_only_its_connection(site, data, caplog):
    with site.serving(), started(site.program()) as program, site.websocket() as broken:
        with suppress(websockets.ConnectionClosedError):
            broken.send(data)
        with pytest.raises(websockets.ConnectionClosedError):
            [broken.recv(20) for _ in range(3)]
        program.publish_blocking("t", "")
        assert "attaches again" not in caplog.text


def test_a_program_that_reads_no_pongs_is_disconnected(site):
    pings = Frame(Opcode.PING, bytes(125)).serialize(mask=True) * 1000
    with site.serving(), site.http() as connection:
        headers = UPGRADE | {"Authorization": f"Bearer {TOKEN}"}
        connection.request("GET", f"/attach?{QUERY}", headers=headers)
        assert connection.sock.recv(12) == b"HTTP/1.1 101"
        with pytest.raises(ConnectionError):
            [connection.sock.sendall(pings) for _ in range(500)]


def test_a_forwarded_address_is_shown_before_the_address_of_the_proxy(site, caplog):
    caplog.set_level("INFO")
    offer = frames.HandlerOffer("app", ["s/#"], (), 1, None, False, None, False, False)
    forwarded = {"X-Forwarded-For": "<b>, ::ffff:192.0.2.7"}
    with site.serving(), site.websocket(**forwarded) as program:
        program.send(frames.encode_frame(1, frames.AttachRequest(7, 0, False, [offer], 0)))
        expected = "process 7 on web runs the handler 'app' from 192.0.2.7 via 127.0.0.1, "
        wait_until(lambda: expected in caplog.text)


def test_stalled_handshakes_displace_only_each_other(site, monkeypatch):
    monkeypatch.setattr("broker_ext.admin.routes.CONNECTIONS_MAX", 3)
    monkeypatch.setattr("broker_ext.admin.routes.HANDSHAKE_S", 600)
    with site.serving(**site.certify()), ExitStack() as stack:
        address = "127.0.0.1", urlsplit(site.url).port
        stalled = [stack.enter_context(socket.create_connection(address, 20)) for _ in range(10)]
        assert [one.recv(1) for one in stalled[:7]] == [b""] * 7
        site.program().publish_blocking("t", "")


async def test_a_query_says_once_that_it_blocks_an_event_loop(site, caplog):
    with site.serving():
        program = site.program()
        await asyncio.to_thread(program.clients)
        assert "blocks the event loop" not in caplog.text
        for _ in range(2):
            assert (program.clients(), program.kick("a"), program.retained("#")) == ({}, False, {})
    assert caplog.text.count("blocks the event loop") == 3


@pytest.mark.usefixtures("site")
async def test_a_partition_blocks_an_event_loop_only_briefly(monkeypatch):
    monkeypatch.setattr("broker_ext.attach.program_side.remote.IN_LOOP_S", 0.2)
    monkeypatch.setattr("broker_ext.attach.program_side.remote.ANSWER_S", 3600)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(BrokerUnavailable):
        DurableBroker(attach=f"http://127.0.0.1:{silent.getsockname()[1]}").clients()


@pytest.mark.usefixtures("site")
@pytest.mark.main_path
@pytest.mark.promise("P26l")
@pytest.mark.parametrize(("status", "is_outage"), [(302, True), (503, True), (403, False)])
def test_a_proxy_refuses_or_is_an_outage_and_no_redirect_is_followed(status, is_outage):
    with (
        answering(status) as proxy,
        pytest.raises((RuntimeError, StoreUnavailable), match=f"HTTP {status}") as raised,
    ):
        DurableBroker(attach=proxy.url).publish_blocking("t", "")
    assert (len(proxy.requests), isinstance(raised.value, StoreUnavailable)) == (1, is_outage)


@pytest.mark.linux("shards")
@pytest.mark.parametrize("check", [(), ("--check-config",)])
def test_shards_refuse_the_option(site, check):
    admin = {"bind": "127.0.0.1:0", "attach_token_file": str(site.tokens)}
    options = {"data": str(site.folder / "data"), "shards": 2, "admin": admin}
    config = {
        "listeners": {"default": {"type": "tcp", "bind": "127.0.0.1:0"}},
        "plugins": {"broker_ext.DurableSessionPlugin": options},
    }
    (file := site.folder / "broker.yaml").write_text(yaml.safe_dump(config))
    ended = run("serve", "--config", str(file), *check)
    assert ended.code
    assert "attach_token_file cannot be used with shards" in " ".join(ended.err.split())
