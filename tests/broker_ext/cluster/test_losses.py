"""The list of losses, and parked backlogs, survive a failover."""

from contextlib import closing
from signal import SIGKILL

import pytest

from tests.broker_ext.cluster.fleet import Wire
from tests.broker_ext.cluster.hosts import start
from tests.support.ports import free_port

pytestmark = pytest.mark.campaign


async def test_the_next_owners_list_a_removed_sink_and_its_deletion(trio):
    a, b, c = trio
    with a.config() as (_, ours):
        url = f"http://127.0.0.1:{free_port()}/"
        ours["sinks"] = {"erp": {"type": "webhook", "url": url, "filters": ["out/#"]}}
    await start(a)
    await start(b)
    with closing(await Wire.open(a, "")) as wire:
        for _ in range(3):
            await wire.publish("out/a", b"x")
    await a.stop(SIGKILL)
    await b.owns()
    (row,) = (await b.ask("losses"))["parked"]
    assert (row["name"], row["messages"]) == ("erp", 3)
    await start(c)
    assert await b.ask("outbox_discard", sink="erp") == {"messages": 3}
    await b.stop(SIGKILL)
    await c.owns()
    report = await c.ask("losses")
    assert report["parked"] == []
    assert [(one["client_id"], one["messages"]) for one in report["recent"]] == [("erp", 3)]
