"""Fills the fixture of ``test_parked.py``: a gateway starts with both of its patterns mistyped."""

import subprocess

from tests.releases.deployment import CENTURY_S, Deployment
from tests.support.waiting import until

CORRECT, MISTYPED = ("meter/#", "cmd/#"), ("metre/#", "cdm/#")
PAYLOADS = [b"first", b"second", b"third"]


class LastingDeployment(Deployment):
    """A release whose parked messages stay for a century instead of a week."""

    def _start(self, *arguments, out, err):
        main = (
            f"from broker_ext.history import parked; parked.UNUSED_S = {CENTURY_S}; "
            "from broker_ext.cli import main; main()"
        )
        return subprocess.Popen([self.python, "-P", "-c", main, *arguments], stdout=out, stderr=err)


def bridges_to(hub, outbound, inbound):
    topics = [
        {"pattern": outbound, "direction": "out", "qos": 1},
        {"pattern": inbound, "direction": "in", "qos": 1},
    ]
    address = f"mqtt://127.0.0.1:{hub.port}"
    return {"hub": {"addresses": [address], "client_id": "site", "topics": topics}}


async def publish(deployment, topic):
    client = await deployment.connect(b"writer", clean=True)
    await client.deliver(topic, *PAYLOADS)


async def parked_messages(gateway):
    return [one["messages"] for one in await gateway.ask("outbox_parked")]


async def fill(gateway, hub):
    async def is_subscribed():
        return "cmd/#" in hub.run("session", "site", "--data", hub.data).out

    async def is_parked():
        return await parked_messages(gateway) == [len(PAYLOADS)] * 2

    async with gateway.serving(bridges=bridges_to(hub, *CORRECT)):
        await gateway.offline_session(b"device", b"cmd/#", version=5, expiry=CENTURY_S)
        async with hub.serving():
            await until(is_subscribed)
        await publish(gateway, b"meter/1")
    async with hub.serving():
        await publish(hub, b"cmd/1")
        async with gateway.serving(bridges=bridges_to(hub, *MISTYPED)):
            await until(is_parked)
