"""The manual's steps to replace a host of a cluster, with real processes."""

import asyncio
import shutil
from signal import SIGKILL

import pytest

from tests.broker_ext.cluster.hosts import generated, loopback_names, start
from tests.broker_ext.cluster.steps import queue_messages, resumes
from tests.broker_ext.shards.hosts import visit
from tests.broker_ext.shards.served import client_id_on
from tests.broker_ext.shards.stores import command
from tests.support.waiting import until

pytestmark = [pytest.mark.nightly, pytest.mark.thorough]


async def serves(host):
    return None not in [await visit(host, client_id_on(shard, 2)) for shard in (0, 1)]


async def cut_power(host):
    await asyncio.gather(host.stop(SIGKILL), host.stop(SIGKILL, "nats"))


def prepare(hosts, spread_after):
    for host in hosts:
        with host.config() as (_, options):
            options["cluster"]["spread_after"] = spread_after
        host.start("nats")


@pytest.mark.campaign
@pytest.mark.parametrize("flags", [(), ("--shards", "2")], ids=["alone", "shards"])
async def test_after_a_lost_host_is_replaced_another_host_may_fail(tmp_path, flags):
    with generated(tmp_path / "hosts", loopback_names(), *flags) as hosts:
        lost, second, _ = hosts
        prepare(hosts, spread_after=0)
        await start(lost, second)
        await queue_messages(lost)
        await cut_power(lost)
        await until(lambda: serves(second), timeout_s=60)
        shutil.rmtree(lost.data)
        shutil.rmtree(lost.folder / "jetstream")

        with lost.config() as (_, options):
            options["cluster"]["bootstrap"] = False
        lost.start("nats")
        await start(lost)

        async def has_all_servers():
            states = [server["state"] for server in (await lost.ask())["servers"]]
            return len(states) == 3 and set(states) <= {"leader", "current"}

        await until(has_all_servers, timeout_s=60)
        await command("backup", "--data", lost.data, tmp_path / "backup of a standby")
        await cut_power(second)
        await until(lambda: serves(lost), timeout_s=60)
        assert await resumes(lost)
