"""The page `commander` works with the manual's logins and ACL, and its device loses no command."""

import asyncio
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import paho.mqtt.client as mqtt
import pytest
import yaml

from broker_ext import DurableBroker
from broker_ext.client import Commander
from broker_ext.wire import Publish
from interop.support.commander import broker, wait_until_accepted
from tests.broker_ext.access.deployment import FILES, deployed, may_publish, printed, users
from tests.support.manual import blocks, made_by, sh
from tests.support.ports import free_port
from tests.support.processes import ProcessGroup
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.campaign

DEVICE = Path(__file__).parent / "examples" / "replying_device.py"
DYING_BEFORE_ITS_REPLY = f"""
import os, runpy
import paho.mqtt.client as mqtt

mqtt.Client.publish = lambda *_, **__: os._exit(9)
runpy.run_path({str(DEVICE)!r}, run_name="__main__")
"""


@pytest.fixture(autouse=True)
def port(tmp_path, monkeypatch):
    port = free_port()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MQTT_PORT", str(port))
    return port


def test_commands_and_replies_work_with_the_logins_and_the_acl_of_the_manual(port):
    plugins = yaml.safe_load(printed("logins", "broker.yaml"))["plugins"]
    access = plugins["broker_ext.DurableSessionPlugin"]["access"]
    for page in ("acl", "commander"):
        access |= yaml.safe_load(printed(page, "broker.yaml, under access"))
    Path("acl").write_text(printed("acl", "acl") + printed("commander", "acl"))
    for user in ("backend", "dev-2"):
        sh(f"amqtt-durable passwd passwd {user}", typed="secret\n")
    program = printed("commander", "commander_asyncio.py").replace("1883", str(port))
    with (
        broker(port, access=access),
        closing(ProcessGroup(sys.executable, DEVICE, "dev-2", MQTT_PASSWORD="secret")) as device,  # noqa: S106
    ):
        assert device.process.stdout.readline() == b"subscribed\n"
        outcome = subprocess.check_output([sys.executable, "-c", program], timeout=TIMEOUT_S)
        assert outcome == b"delivered\n"

        client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "billing", protocol=mqtt.MQTTv5)
        client.username_pw_set("backend", "secret")
        with Commander("billing.db", port=port, client=client, replies="replies/+") as commander:
            sent = commander.send("dev-2", "open", response_topic="replies/dev-2")
            assert commander.reply(sent, timeout=TIMEOUT_S) == b"done: open"


def test_the_device_gets_every_command_after_a_crash_during_its_backlog(port):
    with broker(port), Commander("commands.db", port=port, replies="replies/+") as commander:
        with closing(ProcessGroup(sys.executable, DEVICE, "dev-1")) as device:
            assert device.process.stdout.readline() == b"subscribed\n"
        sent = [commander.send("dev-1", str(n), response_topic="replies/dev-1") for n in range(10)]
        wait_until_accepted(commander)
        dying = [sys.executable, "-c", DYING_BEFORE_ITS_REPLY, "dev-1"]
        assert subprocess.call(dying, timeout=TIMEOUT_S) == 9
        with closing(ProcessGroup(sys.executable, DEVICE, "dev-1")):
            replies = [commander.reply(command, timeout=TIMEOUT_S) for command in sent]
    assert replies == [b"done: %d" % n for n in range(10)]


@pytest.fixture(params=["commander", "standalone"])
def access(request):
    """The option ``access`` with the ACL of one page, and users whose password is ``pw``."""
    rules = {
        "commander": printed("acl", "acl") + printed("commander", "acl"),
        "standalone": blocks("standalone", "text")[0],
    }
    Path("acl").write_text(rules[request.param])
    Path("passwd").write_text(users("dev-1", "dev-10"))
    return FILES


async def test_ask_gets_its_reply_under_the_acl_of_the_manual(port, access):
    ask = made_by("subscribe", "ask")
    async with DurableBroker("data", bind=f"127.0.0.1:{port}", access=access) as embedded:
        with closing(ProcessGroup(sys.executable, DEVICE, "dev-1", MQTT_PASSWORD="pw")) as device:  # noqa: S106
            assert await asyncio.to_thread(device.process.stdout.readline) == b"subscribed\n"
            assert await ask(embedded, "dev-1", "open") == b"done: open"


async def test_a_device_cannot_forge_or_read_the_replies_of_another_device(access):
    async with deployed(access=access) as deployment:
        owner = await deployment.login(b"dev-10", version=5)
        other = await deployment.login(b"dev-1", version=5)
        await other.subscribe(b"#")
        for topic in (b"replies/dev-10", b"replies/dev-10/request"):
            assert await may_publish(owner, topic)
            assert not await may_publish(other, topic)
        await deployment.plugin.publish("cmd/dev-1", "after the replies")
        assert (await other.next(Publish)).topic == b"cmd/dev-1"
