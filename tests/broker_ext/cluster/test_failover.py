"""Failover between real nodes that run the files of `cluster-init`.

The hosts may differ in options, files and stores. The first host, ``a``, is normally the first
owner.

``answering`` runs the HTTP endpoint of a webhook.
"""

import asyncio
import os
import shutil
import socket
import subprocess
import sys
import time
from contextlib import closing
from signal import SIGCONT, SIGHUP, SIGKILL, SIGSTOP

import pytest
from amqtt.broker import Broker
from amqtt.errors import BrokerError

from broker_ext import DurableSessionPlugin
from tests.broker_ext.access import tokens
from tests.broker_ext.cluster import network
from tests.broker_ext.cluster.fleet import Wire
from tests.broker_ext.cluster.hosts import BIN, start
from tests.broker_ext.cluster.steps import PAYLOADS, fails_with, queue_messages, resumes
from tests.broker_ext.sinks.receiver import answering
from tests.support.waiting import until

pytestmark = [pytest.mark.nightly, pytest.mark.campaign]


@pytest.fixture
async def receiver():
    async with answering() as found:
        yield found


async def test_a_standby_takes_over_with_its_keys_while_the_key_server_is_down(trio):
    a, b, _ = trio
    login = {"password": tokens.token(exp=time.time() + 600).decode()}
    async with tokens.serving_keys("ES256") as server:
        for host in (a, b):
            with host.config() as (_, options):
                options["access"]["jwt"] = server.options
        await start(a)
        await start(b)
        await b.logs(": 1 key(s)")
        with closing(await Wire.open(b, "meter", **login)) as wire:
            await wire.subscribe("t")
    await a.stop(SIGKILL)
    await b.owns()
    with closing(await Wire.open(b, "meter", **login)) as wire:
        assert wire.session_present


async def test_a_standby_of_amqtt_reloads_and_takes_over_with_the_last_good_files(trio, receiver):
    a, b, _ = trio
    token = b.folder / "token"
    token.write_text("first")
    with b.config() as (_, options):
        hook = {"type": "webhook", "filters": ["t"], "url": receiver.url}
        options["sinks"] = {"hook": hook | {"header_files": {"Authorization": "token"}}}
    await start(a)
    b.start(command=(BIN / "amqtt", "-c", "broker.yaml"))
    await b.ready()
    b.set_users(other="new")
    token.write_text("second")

    async def reload(outcome):
        async def events():
            return (await b.ask("events", kind=outcome))["events"]

        b.send(SIGHUP)
        return (await until(events, timeout_s=60))[0]["about"]

    await reload("reloaded")
    token.unlink()
    assert "sink 'hook'" in (await reload("reload_failed"))["reason"]
    for name in ("passwd", "mqtt.pem"):
        (b.folder / name).write_text("broken")
    await a.stop(SIGKILL)
    await b.owns()
    with closing(await Wire.open(b, "", user="other", password="new")) as wire:  # noqa: S106
        await wire.publish("t", b"")
    assert (await receiver.count(1))[0].headers["authorization"] == "second"
    with pytest.raises(PermissionError):
        await Wire.open(b, "")
    a.start(command=(BIN / "amqtt", "-c", "broker.yaml"))
    await a.ready()
    assert await a.stop() == 0
    assert "Traceback" not in a.log()


@pytest.mark.parametrize("name", ["mqtt.pem", "node.key"])
async def test_a_bad_file_stops_a_node_before_it_joins(idle, name):
    (idle[1].folder / name).write_text("broken")
    idle[1].start()
    assert await idle[1].exit_code() != 0
    assert name in idle[1].log()


async def test_a_standby_that_nats_rejects_is_not_ready_and_recovers(trio):
    a, b, _ = trio
    await start(a, b)
    await queue_messages(b)

    def rename_user(old, new):
        for host in trio:
            host.edit_nats(old, new)
            host.send(SIGHUP, "nats")

    async def knows_no_owner():
        return not (await b.ask())["owner"]

    rename_user("CN=amqtt-durable", "CN=another")
    await fails_with(b, "authorization violation")
    await until(knows_no_owner, timeout_s=60)
    await a.stop(SIGKILL)
    rename_user("CN=another", "CN=amqtt-durable")
    await b.owns()
    assert await resumes(b)


async def test_a_standby_that_cannot_forward_is_not_ready(trio):
    a, b, _ = trio
    with b.config() as (config, _):
        config["listeners"]["extra"] = config["listeners"]["default"] | {"bind": f"{b.name}:8884"}
    await start(a)
    b.start()
    await fails_with(b, "has no listener extra")


@pytest.mark.parametrize("is_owner_heard", [True, False])
async def test_a_stricter_limit_deletes_only_when_the_operator_asks(trio, is_owner_heard):
    a, b, c = trio
    for host in (b, c):
        with host.config() as (_, options):
            options["max_messages"] = 5
    await start(a)
    await queue_messages(a)
    if is_owner_heard:
        await start(b)
    await a.stop(SIGKILL)
    if not is_owner_heard:
        b.start()
    await b.owns()
    await start(c)
    await asyncio.sleep(2)  # retention looks every second
    assert not (await b.ask("events", kind="reset"))["events"]
    assert (await b.ask("history"))["messages"] == len(PAYLOADS)
    shown = {node["node"]: node["differences"] for node in (await b.ask())["nodes"]}
    assert shown[b.name] == shown[c.name] == ["max_messages: 5, in force: not set"]

    await c.ask("cluster_move", node=c.name, apply_limits=True)
    await c.owns()

    async def is_pruned():
        return (await c.ask("history"))["messages"] <= 5

    await until(is_pruned, timeout_s=60)


async def test_forwarded_clients_of_a_frozen_owner_are_disconnected(trio):
    a, b, c = trio
    await start(a, b, c)
    wires = [await Wire.open(host, host.name) for host in (b, c)]
    await queue_messages(c)
    a.send(SIGSTOP)
    for wire in wires:
        await asyncio.wait_for(wire.ended(), 20)
        wire.close()
    a.send(SIGCONT)
    await a.logs("clients are forwarded")
    assert await resumes(a)


async def test_a_rolling_restart_fires_only_the_will_of_a_device_that_stays_offline(trio):
    a, b, _ = trio
    for host in trio:
        with host.config() as (_, options):
            options["will_recovery_delay"] = 6
    await start(a, b)
    watcher = await Wire.open(a, "watcher")
    await watcher.subscribe("wills")
    returns, stays, dies = [await Wire.open(b, n, will=True) for n in ("returns", "stays", "dies")]
    dies.close()
    assert await watcher.payloads(1) == [b"dies"]
    b.processes["node"].terminate()
    await returns.ended()
    returns = await Wire.open(a, "returns", will=True)
    assert await b.exit_code() == 0
    await start(b)
    assert await watcher.payloads(2) == [b"dies", b"stays"]
    await watcher.publish("sync", b"")
    assert await a.stop() == 0
    await b.owns()
    with (
        closing(await Wire.open(b, "returns", will=True)),
        closing(await Wire.open(b, "watcher")) as again,
    ):
        await asyncio.sleep(7)
        await again.publish("wills", b"end")
        assert await again.payloads(1) == [b"end"]
    for wire in (returns, stays, watcher):
        wire.close()


async def test_the_owner_sees_certificate_and_real_address_of_a_forwarded_client(trio):
    a, b, _ = trio
    for host in (a, b):
        with host.config() as (config, options):
            config["listeners"]["default"]["cafile"] = "nats-ca.pem"
            rules = {"require_certificate": True, "user_from": "cn", "proxy_from": ["127.0.0.9"]}
            options["access"] = {"listeners": {"default": rules}}
    await start(a, b)
    b.tls.load_cert_chain(b.folder / "node.pem", b.folder / "node.key")

    async def through(proxy):
        via = socket.create_connection((b.name, 8883), source_address=(proxy, 0))
        via.sendall(b"PROXY TCP4 127.9.9.9 127.0.0.1 4711 8883\r\n")
        return await Wire.open(b, "device", via=via)

    with closing(await through("127.0.0.9")):
        (event,) = (await a.ask("events", kind="connected"))["events"]
        (session,) = (await a.ask("sessions"))["sessions"]
    assert (session["user"], event["address"]) == ("amqtt-durable", "127.9.9.9:4711")
    with pytest.raises(ConnectionError):
        await through("127.0.0.8")


async def bring_store(host):
    """Give a host the store of a broker that ran alone."""
    with host.config() as (_, options):
        cluster = options.pop("cluster")
    await start(host)
    await queue_messages(host)
    await host.stop()
    with host.config() as (_, options):
        options["cluster"] = cluster


@pytest.mark.parametrize(("source", "target"), [("sqlite", "sqlite"), ("lmdb", "sqlite")])
async def test_an_empty_node_waits_for_the_bootstrap_node_and_fetches_its_store(
    trio, source, target
):
    a, b, _ = trio
    await asyncio.to_thread(
        subprocess.check_call, [BIN / "amqtt-durable", "keygen", a.folder / "k"]
    )
    for host, kind in ((a, source), (b, target)):
        with host.config() as (_, options):
            options |= {"store": kind, "seal_topics": True, "seal_key_file": str(a.folder / "k")}
    b.start()
    await bring_store(a)
    await fails_with(b, "bootstrap")
    await start(a)
    await b.ready()
    await a.stop(SIGKILL)
    await b.owns()
    assert await resumes(b)


async def test_a_store_that_joins_an_empty_cluster_is_kept_and_can_start_a_new_log(trio):
    a, b, _ = trio
    await bring_store(b)
    await start(a)
    b.start()
    assert await b.exit_code() != 0
    assert "Keep this directory" in b.log()
    # Follow the manual's recovery steps.
    await a.stop()
    shutil.move(a.data, a.folder / "aside")
    for host in trio:
        await host.stop(what="nats")
        shutil.move(host.folder / "jetstream", host.folder / "old-log")
    for host in trio:
        host.start("nats")
    await start(b)
    await start(a)
    assert await resumes(a)


async def test_a_node_that_the_log_has_left_behind_fetches_a_snapshot(trio):
    a, b, _ = trio
    for host, kind in ((a, "sqlite"), (b, "lmdb")):
        with host.config() as (_, options):
            options["store"] = kind
            options["cluster"]["log_max_age"] = 1
    await start(a, b)
    await b.stop()
    await queue_messages(a)
    log = await a.connect_to_log()
    last = (await log.ends()).last

    async def is_trimmed():
        return (await log.ends()).first >= last

    await until(is_trimmed, timeout_s=60)
    await log.close()
    await start(b)
    assert (b.data / "replaced-replica" / "history.mdb").exists()
    await a.stop(SIGKILL)
    await b.owns()
    assert await resumes(b)


async def test_an_embedded_node_changes_roles_without_touching_its_host(trio, monkeypatch):
    a, b, _ = trio
    await start(a)
    monkeypatch.chdir(b.folder)
    monkeypatch.delattr(os, "execv")
    tasks = asyncio.all_tasks()
    with b.config() as (config, _):
        broker = Broker(config)
    (b.folder / "passwd").write_text("broken")
    with pytest.raises(BrokerError, match="passwd:1"):
        await broker.start()
    await broker.shutdown()
    b.set_users(device="secret")
    await broker.start()

    async def until_owner_is(host):
        async def look():
            return (await b.ask())["owner"] == host.name and not await b.failing()

        await until(look, timeout_s=60)
        await a.ready()

    try:
        with pytest.raises(RuntimeError, match="standby"):
            DurableSessionPlugin.of(broker).subscribe("app", "#")
        with pytest.raises(RuntimeError, match="standby"):
            DurableSessionPlugin.of(broker).clients()
        with pytest.raises(RuntimeError, match="standby"):
            DurableSessionPlugin.of(broker).retained("#")
        await queue_messages(b)
        for host in (b, a, b):
            await host.ask("cluster_move", node=host.name)
            await until_owner_is(host)
        taken = a.log().count("owns the sessions")
        # the embedding program blocks its event loop
        while a.log().count("owns the sessions") == taken:
            time.sleep(0.1)  # noqa: ASYNC251
        await until(broker.transitions.is_starting, timeout_s=60)
        await until_owner_is(a)
        assert await resumes(b)
    finally:
        await broker.shutdown()
    with pytest.raises(ConnectionRefusedError):
        await Wire.open(b, "")
    await until(lambda: asyncio.all_tasks() == tasks, timeout_s=5)


@pytest.mark.promise("P19")
def test_the_fault_campaign_loses_nothing_when_the_owner_is_killed_or_unplugged():
    if not network.is_possible():
        pytest.skip(f"it needs root, and {', '.join(network.PROGRAMS)}")
    options = ["--faults=2", "--devices=30", "--mbit=20", "--large-mb=3", "--within=inf"]
    subprocess.run([sys.executable, "-m", "tests.broker_ext.cluster.faults", *options], check=True)
