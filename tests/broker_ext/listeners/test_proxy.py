"""The PROXY protocol: its parser, and listeners behind a real HAProxy."""

import sys
from ipaddress import ip_address

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from broker_ext.listeners.proxy import SIGNATURE, Header, missing_bytes, parse
from tests.broker_ext.access.deployment import (
    MTLS,
    TCP,
    TLS,
    Authority,
    client_context,
    deployed,
    dial,
    read,
    server,
    users,
    write,
)
from tests.support.ports import free_port

pytestmark = pytest.mark.thorough

PROXIED = {"proxy_from": ["127.0.0.1"]}
needs_loopback_network = pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2")


def v1(host):
    return f"PROXY TCP{ip_address(host).version} {host} {host} 4711 1883\r\n".encode()


def field(kind, value):
    return bytes([kind]) + len(value).to_bytes(2) + value


def v2(host, fields=b""):
    packed = ip_address(host).packed
    body = packed + bytes(len(packed)) + (4711).to_bytes(2) + (1883).to_bytes(2) + fields
    return SIGNATURE + b"\x21" + field(0x11 if len(packed) == 4 else 0x21, body)


def tls_field(flags, result):
    return field(0x20, bytes([flags]) + result.to_bytes(4) + field(0x22, b"device"))


def read_header(stream, step):
    """Parse a header in reads of up to ``step`` bytes. Return the header and the unread bytes."""
    at = 0
    while missing := missing_bytes(stream[:at]):
        if at >= len(stream):
            raise EOFError
        at += min(missing, step)
    return parse(stream[:at]), stream[at:]


SOURCE = ("192.0.2.1", 4711)
HEADERS = {
    v1("192.0.2.1"): Header(SOURCE),
    v1("2001:db8::1"): Header(("2001:db8::1", 4711)),
    b"PROXY UNKNOWN\r\n": Header(),
    SIGNATURE + b"\x20\0\0\0": Header(),
    v2("2001:db8::1"): Header(("2001:db8::1", 4711)),
    v2("::ffff:192.0.2.1", field(0xEA, b"of a vendor")): Header(SOURCE),
    v2("192.0.2.1", tls_field(0x07, 0)): Header(SOURCE, True, "device"),
    v2("192.0.2.1", tls_field(0x05, 0)): Header(SOURCE, True, "device"),
    v2("192.0.2.1", tls_field(0x07, 20)): Header(SOURCE),
    v2("192.0.2.1", tls_field(0x01, 0)): Header(SOURCE),
}


@pytest.mark.parametrize("step", [1, 3, 1000])
def test_a_header_is_read_and_no_byte_behind_it(step):
    for data, header in HEADERS.items():
        assert read_header(data + b"\x10next", step) == (header, b"\x10next")


@pytest.mark.parametrize(
    "data",
    [
        b"\x10\x0c",
        b"PROXY " + b"1" * 200,
        v1("::1").replace(b"TCP6", b"TCP4"),
        v1("::1").replace(b"4711", b"65536"),
        SIGNATURE + b"\x21\x11\xff\xff",
        SIGNATURE + b"\x21\x11\0\0",
        SIGNATURE + b"\x31\0\0\0",
        v2("::1", b"\x20\0\5x"),
    ],
)
def test_a_malformed_header_is_refused(data):
    with pytest.raises(ValueError, match="PROXY header"):
        read_header(data, 1000)


@seed(1)
@settings(max_examples=500, database=None)
@given(st.sampled_from(list(HEADERS)), st.integers(0, 60), st.binary(max_size=3))
def test_a_damaged_header_is_refused_or_has_a_valid_address(data, at, damage):
    try:
        header, _ = read_header(data[:at] + damage + data[at + 1 :], 1000)
    except ValueError, EOFError:
        return
    host, port = header.source or SOURCE
    assert str(ip_address(host)) == host
    assert 0 <= port <= 0xFFFF


@pytest.mark.parametrize(
    ("network", "sent", "reason"),
    [
        ("192.0.2.0/24", v1("192.0.2.1"), "not in proxy_from"),
        ("127.0.0.1", b"\x10\x0c", "does not begin with"),
        ("127.0.0.1", b"PROXY", "connect_timeout"),
    ],
    ids=["another address", "no header", "half a header"],
)
async def test_an_unlisted_proxy_or_a_missing_header_is_refused(network, sent, reason):
    access = {"allow_anonymous": True, "listeners": {"default": {"proxy_from": [network]}}}
    timeout = 0.1 if reason == "connect_timeout" else 20
    async with deployed(access=access, connect_timeout=timeout) as broker:
        client = await broker.dial()
        client.send_bytes(sent)
        await client.closed()
        assert reason in (await broker.event("handshake_failed")).about["reason"]


async def test_failed_logins_count_for_the_client_and_not_for_the_proxy():
    write("passwd", users("alice"))
    access = {"password_file": "passwd", "listeners": {"default": PROXIED}}
    async with deployed(access=access, max_failed_logins=1) as broker:
        assert not await broker.admits(b"unknown", header=v1("192.0.2.1"))
        assert not await broker.admits(b"alice", header=v2("192.0.2.1"))
        assert await broker.admits(b"alice", header=v2("192.0.2.2"))
        assert (await broker.event("refused")).address == "192.0.2.1:4711"


def haproxy(port, frontend, backend):
    write(
        "haproxy.cfg",
        "global\n maxconn 20\ndefaults\n timeout connect 20s\n timeout client 20s\n"
        f" timeout server 20s\nlisten mqtt\n bind 127.0.0.1:{port} {frontend}\n"
        f" server broker 127.0.0.1:{backend}\n",
    )
    return server("haproxy", "-f", "haproxy.cfg", port=port)


@needs_loopback_network
@pytest.mark.parametrize("version", ["send-proxy", "send-proxy-v2"])
async def test_haproxy_passes_tls_through(ca, version):
    async with (
        deployed({"default": TLS}, {"listeners": {"default": PROXIED | MTLS}}) as broker,
        haproxy(port := free_port(), "", f"{broker.port()} {version}"),
    ):
        client = await dial(port, ca.issue("device"), "127.0.0.2")
        assert (await client.connect(b"id")).reason == 0
        event = await broker.event("connected")
        assert (event.user, event.address) == ("device", client._name)
        client.abort()


@needs_loopback_network
async def test_only_a_certificate_that_haproxy_verified_counts(ca):
    write("server.pem", read("server.crt") + read("server.key"))
    lax = "ssl crt server.pem ca-file ca.crt verify optional ca-ignore-err all crt-ignore-err all"
    async with (
        deployed({"default": TCP}, {"listeners": {"default": PROXIED | MTLS}}) as broker,
        haproxy(port := free_port(), lax, f"{broker.port()} send-proxy-v2-ssl-cn check"),
    ):
        for tls in (client_context(), Authority("other").issue("device")):
            client = await dial(port, tls, "127.0.0.2")
            await client.closed()
            assert (await broker.event("handshake_failed")).address == client._name
        client = await dial(port, ca.issue("device"))
        assert (await client.connect(b"id", user=b"admin")).reason == 0
        assert (await broker.event("connected")).user == "device"
        assert len(broker.core.events.after(kind="handshake_failed")) == 2, "no health check"
        client.abort()
