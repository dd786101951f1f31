"""Fills the fixture of ``test_bridge_state.py``: retained messages change while the hub is down."""

import asyncio

from broker_ext.wire import Puback
from tests.gateway.retained_values import retained
from tests.support.waiting import until

BEFORE = {b"%d/%s" % (qos, name): b"old" for qos in (0, 1) for name in (b"set", b"deleted")}
PENDING = {topic: b"new" if topic.endswith(b"set") else b"" for topic in BEFORE}
"""The changes of the outage. The first level of a topic is the QoS of its pattern."""
CROSSED = b"1/crossed"
"""This topic was deleted before the outage, which release 0.4.0 has noted, too."""


def bridges_to(hub):
    topics = [{"pattern": f"{qos}/#", "direction": "both", "qos": qos} for qos in (0, 1)]
    address = f"mqtt://127.0.0.1:{hub.port}"
    return {"hub": {"addresses": [address], "client_id": "site", "topics": topics}}


async def retain(deployment, values):
    client = await deployment.connect(b"writer", clean=True)
    for topic, payload in values.items():
        client.publish(topic, payload, retain=True)
        await client.next(Puback)


async def until_retained(deployment, values):
    async def has_them():
        return await retained(deployment.port, b"", [b"#"]) == values

    await until(has_them)


async def fill(gateway, hub):
    async with gateway.serving(bridges=bridges_to(hub)):
        async with hub.serving():
            await retain(gateway, {CROSSED: b""} | BEFORE)
            await until_retained(hub, BEFORE)
            await asyncio.sleep(10)  # the bridge confirms the values, and ends its downloads
        await retain(gateway, PENDING)
