"""A node against the NATS configuration of `cluster-init`: refusals, TLS, trimming and outages."""

import asyncio
import re
import signal
import time

import pytest

from storage.api.errors import StoreUnusable
from storage.log import servers
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


def alone(host):
    """Start one server without routes."""
    file = host.folder / "nats.conf"
    file.write_text(re.sub(r"(?ms)^cluster \{.*?^\}", "", file.read_text()))
    host.start("nats")


async def append(log, *records):
    for record in records:
        assert await asyncio.to_thread(log.append, (await log.ends()).last, record)


@pytest.mark.timeout(40)
@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ('"nats-ca.pem"', '"route-ca.pem"', "needs a client certificate"),
        ("CN=amqtt-durable", "CN=another", "authorization violation"),
        ('"cell.0.log", ', "", 'publish to "cell.0.log"'),
        ("DIRECT.GET", "OTHER", r"publish to .*direct\.get"),
        ("STREAM.CREATE", "OTHER", r"publish to .*stream\.create"),
        ('subscribe: ["cell.0.beat", ', "subscribe: [", 'subscription to "cell.0.beat"'),
        (', "_INBOX.>"', "", "subscription to ._inbox"),
        ("jetstream: enabled", "", "JetStream is not enabled"),
        ("sync_interval: always", "enabled: false", "JetStream is not enabled"),
        ("sync_interval: always", "max_file_store: 1MB", "lower `cluster.log_max_bytes`"),
    ],
)
async def test_the_error_names_the_nats_setting_that_refuses_the_node(idle, old, new, told):
    idle[0].edit_nats(old, new)
    alone(idle[0])
    with pytest.raises(StoreUnusable, match=told):
        await idle[0].connect_to_log()


async def test_a_client_without_a_certificate_is_refused(idle):
    alone(idle[0])
    with pytest.raises(StoreUnusable, match="needs a client certificate"):
        await idle[0].connect_to_log(cert_file=None, key_file=None)


async def test_a_server_without_routes_is_checked_as_soon_as_it_is_reached(idle, monkeypatch):
    monkeypatch.setattr(servers, "LOOKS_MAX", 1500)
    first, second, _ = idle
    alone(first)
    log = await first.connect_to_log()
    try:
        second.edit_nats("sync_interval: always", 'sync_interval: "2m"')
        alone(second)
        with pytest.raises(StoreUnusable, match=f"{second.name}.*`sync_interval: always`"):
            await servers.check(log.links, {first.name, second.name}, must_sync=True)
    finally:
        await log.close()


async def test_a_connection_dropped_with_unsent_bytes_leaves_no_task(idle):
    alone(idle[0])
    tasks = asyncio.all_tasks()
    log = await idle[0].connect_to_log()
    (client,) = log.links.clients()
    await client.publish("cell.0.beat", b"unsent")
    await client.abort()
    await log.close()
    await until(lambda: asyncio.all_tasks() == tasks, timeout_s=5)


async def test_with_a_ca_file_no_byte_goes_to_a_server_without_tls(idle):
    received = asyncio.Queue()

    async def greet(reader, writer):
        writer.write(b'INFO {"server_name": "plain", "auth_required": true}\r\n')
        received.put_nowait(await reader.read(100))
        writer.close()

    async with await asyncio.start_server(greet, idle[0].name, 4222):
        with pytest.raises(StoreUnusable, match="offers no TLS"):
            await idle[0].connect_to_log(servers=[f"nats://user:word@{idle[0].name}"])
        assert await received.get() == b""


@pytest.mark.campaign
async def test_handshake_first_works_and_is_suggested_when_missing(idle, caplog):
    host = idle[0]
    host.edit_nats("verify_and_map: true", "verify_and_map: true\nhandshake_first: true")
    alone(host)
    await (await host.connect_to_log(handshake_first=True)).close()
    connecting = asyncio.ensure_future(host.connect_to_log())
    await until(lambda: "set `cluster.handshake_first`" in caplog.text, timeout_s=60)
    connecting.cancel()
    await asyncio.wait([connecting])


async def test_the_certificate_of_a_node_does_not_open_a_route(idle):
    host, other, _ = idle
    other.edit_nats("route.pem", "node.pem")
    other.edit_nats("route.key", "node.key")
    host.start("nats")
    other.start("nats")
    await until(lambda: host.log("nats").count("TLS route handshake error") >= 4, timeout_s=60)
    assert "Route connection created" not in host.log("nats")


async def test_the_log_never_expires_and_is_trimmed_only_below_what_is_safe(idle):
    alone(idle[0])
    log = await idle[0].connect_to_log()
    try:
        config = (await log._info())["config"]
        assert config["max_age"] == 0
        as_released = config | {"max_age": 86_400 * 10**9, "max_bytes": 1 << 30}
        await log._ask(log._subjects.update, as_released)
        await log.configure("a note")
        config = (await log._info())["config"]
        assert (config["max_age"], config["max_bytes"], log.note) == (0, 1 << 27, "a note")

        await append(log, b"1", b"2", b"3")
        between_ms = int(time.time() * 1000) + 1
        await asyncio.sleep(0.01)
        await append(log, b"4", b"5")
        for below, before_ms, first in (
            (5, 0, 1),
            (0, between_ms, 1),
            (2, between_ms, 2),
            (5, between_ms, 4),
            (5, between_ms + 3_600_000, 5),
        ):
            await log.trim(below, before_ms)
            assert await log.ends() == (first, 5)
    finally:
        await log.close()


async def test_two_logs_share_a_small_server(idle):
    host = idle[0]
    host.edit_nats("sync_interval: always", "sync_interval: always\nmax_file_store: 300MB")
    host.edit_nats("publish: [", 'publish: [">", ')
    host.edit_nats("subscribe: [", 'subscribe: [">", ')
    alone(host)
    for name in ("east", "west"):
        log = await host.connect_to_log(cell=name)
        await append(log, name.encode())
        assert await log.read_on(0) == [name.encode()]
        await log.close()


@pytest.mark.campaign
async def test_one_address_finds_all_servers_and_a_frozen_nats_follower_is_tolerated(trio):
    log = await trio[0].connect_to_log(servers=[f"tls://{trio[0].name}"])
    try:
        await until(lambda: len(log.links.clients()) == 3, timeout_s=60)
        await append(log, b"1")
        elected = "Self is new JetStream cluster metadata leader"
        followers = [one.name for one in await log.members() if one.state != "leader"]
        silent = next(h for h in trio if h.name in followers and elected not in h.log("nats"))
        silent.send(signal.SIGSTOP, "nats")
        heard = []
        await log.listen(heard.append)
        await log.heartbeat(b"beat")
        for _ in range(30):  # a follower may not have the record yet
            assert await until(lambda: log.read_on(0), timeout_s=60) == [b"1"]
        await append(log, b"2")
        await until(lambda: b"beat" in heard, timeout_s=60)
    finally:
        await log.close()
