"""Runs the manual's examples of logins, ACLs, TLS and embedding, changing only addresses."""

import asyncio
import hashlib
import re
import shlex
import sqlite3
import subprocess
import sys
from contextlib import closing

import aiohttp
import pytest
import yaml
from paho.mqtt import client as mqtt

from broker_ext.admin.problems import problems
from broker_ext.client import AsyncCommander
from broker_ext.hosting.broker import checked_config
from tests.broker_ext.access.deployment import (
    client_context,
    dial,
    printed,
    program,
    server,
    started,
    users,
    write,
)
from tests.support.manual import blocks, made_by
from tests.support.mqtt import REFUSES, will
from tests.support.ports import free_port
from tests.support.processes import COMMAND, serving
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

PLUGIN = "broker_ext.DurableSessionPlugin"
ACL = blocks("standalone", "text")[0]


def at(text, plain=0, tls=0):
    return re.sub(r"[\d.]+:(1|8)883", lambda m: f"127.0.0.1:{plain if m[1] == '1' else tls}", text)


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True)


def with_passwords(**access):
    """The broker of the page on logins, with the ACL and the receipts of a separate backend."""
    config = yaml.safe_load(at(printed("logins", "broker.yaml")))
    access = {"password_file": "passwd", "acl_file": "acl"} | access
    config["plugins"][PLUGIN] = {
        "data": "data",
        "events": True,
        "receipts": ["cmd/#"],
        "access": access,
    }
    return config


@pytest.fixture
def _certificates():
    program("openssl")
    shell(printed("tls", "a CA and two certificates, for a first try (OpenSSL 3)"))
    write("acl", ACL)


async def assert_acl_confines_device(device, backend):
    await backend.subscribe(b"#")
    await device.deliver(b"sensors/sensor-2", b"forged")
    await device.deliver(b"sensors/sensor-1", b"own")
    assert await backend.payloads(1) == [b"own"]
    await device.disconnect()
    await backend.disconnect()


async def test_the_backend_gets_events_and_what_the_acl_drops_is_a_problem():
    write("passwd", users("backend", "sensor-1", "sensor-2", "sensor-3"))
    write("acl", ACL)
    async with started(with_passwords()) as broker:
        backend, curious = await broker.login(b"backend"), await broker.login(b"sensor-1")
        await backend.subscribe(b"$events/connected/#")
        await curious.subscribe(b"$events/connected/#")
        await (await broker.login(b"sensor-2")).deliver(b"elsewhere", b"1", b"2")
        (await broker.login(b"sensor-3", will=will(b"gone"))).abort()
        assert b"sensor-2" in (await backend.payloads(1))[0]
        await until(
            lambda: broker.core.metrics.forbidden + broker.core.metrics.dropped_publish_denied >= 5,
            timeout_s=20,
        )
        rows = (await problems(broker.core))["problems"]
    assert {row["kind"] for row in rows} == {"acl_drops"}
    assert {row["client_id"]: row["text"] for row in rows} == {
        "sensor-1": "2 messages denied by the ACL. The client may not receive "
        "'$events/connected/sensor-3'. A rule for # does not cover topics that begin with $.",
        "sensor-2": "2 messages denied by the ACL. The client may not publish to 'elsewhere'.",
        "sensor-3": "1 message denied by the ACL. The client may not publish its will to 'gone'.",
    }


async def test_the_acl_lets_a_commander_learn_the_outcome():
    write("passwd", users("backend", "sensor-1"))
    write("acl", ACL)
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "billing", protocol=mqtt.MQTTv5)
    client.username_pw_set("backend", "pw")
    async with (
        started(with_passwords()) as broker,
        AsyncCommander("billing.db", "127.0.0.1", broker.port(), client=client) as commander,
        asyncio.timeout(20),
    ):
        device = await broker.login(b"sensor-1")
        await device.subscribe(b"cmd/sensor-1")
        command_id = await commander.send("sensor-1", "close")
        assert await device.payloads(1) == [b"close"]
        assert (await commander.outcome(command_id)).state == "delivered"


async def test_denied_users_and_client_ids():
    write("passwd", users("backend", "sensor-1", "sensor-2"))
    write("acl", ACL)
    write("denied", printed("tokens", "denied"))
    config = yaml.safe_load(
        re.sub(r"/\S+/amqtt-durable/", "", printed("standalone", "broker.yaml"))
    )
    async with started(with_passwords(**config["plugins"][PLUGIN]["access"])) as broker:
        assert not await broker.admits(b"sensor-2")
        assert not await broker.admits(b"sensor-1", client_id=b"commander")
        backend = await broker.login(b"backend", client_id=b"commander")
        await assert_acl_confines_device(await broker.login(b"sensor-1"), backend)


@pytest.mark.parametrize("is_logging_in", [False, True])
async def test_a_revoked_device_is_disconnected_and_stays_out(is_logging_in):
    check, revoke = made_by("users", "check"), made_by("users", "revoke")
    digest = hashlib.sha256(b"pw").hexdigest()
    with closing(sqlite3.connect("fleet.db")) as db, db:
        db.execute("INSERT INTO devices VALUES ('lamp', ?), ('pump', ?)", [digest, digest])
    has_read, may_answer = asyncio.Event(), asyncio.Event()

    async def slow_check(user, password, client_id):
        is_accepted = check(user, password, client_id)
        if user == "lamp" and is_accepted:
            has_read.set()
            await may_answer.wait()
        return is_accepted

    config = checked_config("data", "127.0.0.1:0", None, {"login": slow_check, **REFUSES})
    async with started(config) as broker, asyncio.timeout(20):
        await broker.login(b"pump")
        assert not await broker.admits(b"lamp", client_id=b"other")  # the recipe relies on this
        login = asyncio.create_task(broker.login(b"lamp"))
        await has_read.wait()
        if not is_logging_in:
            may_answer.set()
            await login
        revoke(broker.plugin, "lamp")
        may_answer.set()
        lamp = await login
        assert (lamp.connack.reason != 0) == is_logging_in
        await lamp.closed()
        assert not await broker.admits(b"lamp")
        assert list(broker.plugin.clients()) == ["pump"]


async def test_tokens_beside_passwords(tmp_path):
    program("openssl")
    write("passwd", users("backend"))
    write("acl", ACL)
    shell(printed("tokens", "a key and a token").replace("python", shlex.quote(sys.executable)))
    async with started(yaml.safe_load(at(printed("tokens", "tokens.yaml")))) as broker:
        device = await broker.login(b"any", password=(tmp_path / "token").read_bytes())
        await assert_acl_confines_device(device, await broker.login(b"backend"))


async def test_rate_limits():
    write("passwd", users("backend", "sensor-1"))
    async with started(yaml.safe_load(at(printed("access", "limited.yaml")))) as broker:
        await (await broker.login(b"backend")).deliver(b"a", *[b""] * 1000)
        device = await broker.login(b"sensor-1")
        for _ in range(1000):
            device.publish(b"a")
        async with asyncio.timeout(20):
            while not (rows := (await problems(broker.core))["problems"]):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert [(row["client_id"], row["kind"]) for row in rows] == [("sensor-1", "throttled")]


async def test_a_generated_fleet_password_logs_in(tmp_path):
    shell(printed("access", "a fleet's passwords").replace("amqtt-durable", shlex.join(COMMAND)))
    write("acl", ACL)
    user, password = (tmp_path / "credentials").read_bytes().split()[-1].split(b":")
    async with started(with_passwords()) as broker:
        device = await dial(broker.port())
        assert (await device.connect(b"id", user=user, password=password)).reason == 0
        assert user == b"sensor-5000"
        await device.disconnect()


@pytest.mark.usefixtures("_certificates")
async def test_mtls():
    write("passwd", users("backend"))
    async with started(yaml.safe_load(at(printed("tls", "mtls.yaml")))) as broker:
        device = await broker.login(None, "devices", tls=client_context("sensor-1"))
        await assert_acl_confines_device(device, await broker.login(b"backend"))


@pytest.mark.usefixtures("_certificates")
async def test_tls_offload():
    async with started(yaml.safe_load(at(printed("proxies", "offload.yaml")))) as broker:
        port = free_port()
        write("haproxy.cfg", at(printed("proxies", "haproxy.cfg"), broker.port(), port))
        async with server("haproxy", "-n", "20", "-f", "haproxy.cfg", port=port):
            device = await dial(port, client_context("sensor-1"))
            await device.connect(b"id")
            await device.subscribe(b"#")
            for name in ("sensor-2", "sensor-1"):
                topic = f"cmd/{name}"
                await broker.plugin.context.broadcast_message(topic, name.encode(), 1)
            assert await device.payloads(1) == [b"sensor-1"]
            device.abort()


async def test_statistics_are_published():
    write("broker.yaml", printed("mqtt", "statistics.yaml"))
    with serving("--config", "broker.yaml", "--bind", "127.0.0.1:0") as broker:
        client = await dial(broker.port)
        await client.connect(b"id")
        await client.subscribe(b"$SYS/broker/version")
        assert b"version" in (await client.payloads(1))[0]
        await client.disconnect()


@pytest.mark.campaign
async def test_fastapi_keeps_an_accepted_command_through_a_kill():
    port, http = free_port(), free_port()
    write("backend.py", "".join(blocks("embedding", "python")))
    write("broker.yaml", at(printed("embedding", "broker.yaml"), port).replace(": on", ": off"))
    uvicorn = (sys.executable, "-m", "uvicorn", "backend:app", "--port", str(http))
    async with server(*uvicorn, port=http):
        device = await dial(port)
        await device.connect(b"7")
        await device.subscribe(b"cmd/7")
        await device.disconnect()
        url = f"http://127.0.0.1:{http}/rooms/7/heating"
        async with aiohttp.request("POST", url, data=b"open") as answer:
            assert answer.status == 202
    async with server(*uvicorn, port=http) as process:
        device = await dial(port)
        assert (await device.connect(b"7")).session_present
        assert await device.payloads(1) == [b"open"]
        process.terminate()
        await device.closed()
        await asyncio.wait_for(process.wait(), 30)


@pytest.mark.campaign
def test_pytest_fixture():
    write("conftest.py", printed("testing", "conftest.py"))
    write("test_device.py", printed("testing", "test_device.py"))
    assert "2 passed" in subprocess.check_output([sys.executable, "-m", "pytest"], text=True)
