"""A typo in the ACL of real nodes, with a failover before the correction."""

from contextlib import closing
from signal import SIGKILL

import pytest

from tests.broker_ext.cluster.fleet import Wire
from tests.broker_ext.cluster.hosts import start
from tests.broker_ext.cluster.steps import PAYLOADS, queue_messages

pytestmark = [pytest.mark.nightly, pytest.mark.campaign]

GOOD = "pattern write #\npattern read t\npattern read news\n"
TYPO = GOOD.replace("read t", "read tt")


@pytest.mark.parametrize("typo_on", ["both", "the standby"])
async def test_a_backlog_is_kept_through_a_typo_and_a_failover(trio, typo_on):
    a, b, _ = trio

    async def edit(host, rules):
        (host.folder / "acl").write_text(rules)
        return (await host.ask("reload"))["lost_topics"]

    async def visit(host):
        with closing(await Wire.open(host, "")) as wire:
            await wire.publish("t", b"denied")
            await wire.publish("news", b"news")
        with closing(await Wire.open(host, "offline")) as wire:
            assert await wire.payloads(1) == [b"news"]
            await wire.publish("done", b"")  # its acknowledgement is stored, too

    for host in (a, b):
        (host.folder / "acl").write_text(GOOD)
        with host.config() as (_, options):
            options["access"]["acl_file"] = "acl"
        await start(host)
    with closing(await Wire.open(a, "offline")) as wire:
        await wire.subscribe("news")
    await queue_messages(a)
    assert await edit(b, TYPO) == []
    if typo_on == "both":
        assert "'offline' may no longer read 't'" in await edit(a, TYPO)
        await visit(a)
    await a.stop(SIGKILL)
    await b.owns()
    assert "'offline' may no longer read 't'" in await edit(b, TYPO)
    if typo_on != "both":
        await visit(b)
    assert await edit(b, GOOD) == []
    with closing(await Wire.open(b, "offline")) as wire:
        await wire.publish("t", b"allowed")
        assert await wire.payloads(len(PAYLOADS) + 1) == [*PAYLOADS, b"allowed"]
