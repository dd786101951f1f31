"""The next owner of a cluster continues the events and receipts of the last one."""

import json
from contextlib import closing
from signal import SIGKILL

import pytest

from tests.broker_ext.cluster.fleet import Wire
from tests.broker_ext.cluster.hosts import start

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.linux("each host has a loopback address of its own"),
]


@pytest.mark.main_path
@pytest.mark.promise("P19")
async def test_a_failover_ends_each_connection_and_loses_no_receipt(trio):
    a, b, _ = trio
    for host in (a, b):
        with host.config() as (_, ours):
            ours |= {"events": True, "receipts": ["cmd/#"]}
    await start(a)
    await start(b)
    with closing(await Wire.open(a, "backend")) as backend:
        await backend.subscribe("$events/+/dev")
    with closing(await Wire.open(a, "dev")) as device, closing(await Wire.open(a, "")) as sender:
        await device.subscribe("cmd/dev")
        await sender.publish("cmd/dev", b"never acknowledged")
        await a.stop(SIGKILL)
    await b.owns()
    await b.ask("forget", client_id="dev")
    with closing(await Wire.open(b, "backend")) as backend:
        events = [json.loads(payload) for payload in await backend.payloads(4)]
    assert [(event["event"], event.get("reason")) for event in events] == [
        ("connected", None),
        ("disconnected", "crash"),
        ("reset", "deleted"),
        ("dropped", "session_reset"),
    ]
