"""A sink that is renamed on one node after another keeps its backlog through the failovers."""

from contextlib import closing
from signal import SIGKILL

import pytest

from tests.broker_ext.cluster.fleet import Wire
from tests.broker_ext.cluster.hosts import start
from tests.broker_ext.sinks.receiver import Receiver
from tests.broker_ext.sinks.webhooks import bodies

pytestmark = pytest.mark.campaign


async def test_later_owners_deliver_the_backlog_of_a_renamed_webhook(trio):
    endpoint = Receiver()
    hook = {"type": "webhook", "url": endpoint.url, "filters": ["t"], "body": "raw"}
    for host, name in zip(trio, ("erp", "crm", "crm"), strict=True):
        with host.config() as (_, ours):
            ours["sinks"] = {name: hook | {"outstanding": 1, "workers": 1}}
    a, b, c = trio
    await start(a)
    await start(b)
    with closing(await Wire.open(a, "")) as wire:
        await wire.publish("t", b"in the outbox")
        await wire.publish("t", b"in the history")
    await a.stop(SIGKILL)
    await b.owns()
    await start(c)
    await b.stop(SIGKILL)
    await endpoint.start()
    await c.owns()
    await endpoint.count(2)
    assert sorted(bodies(endpoint)) == [b"in the history", b"in the outbox"]
    assert [row["queue"] for row in await c.ask("outbox_backlog")] == ["crm"]
    assert (await c.ask("losses"))["parked"] == []
    await endpoint.stop()
