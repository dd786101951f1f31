"""The manual's steps to replace and to upgrade the hosts of a cluster, with real processes."""

import asyncio
import shutil
from signal import SIGKILL

import pytest

from broker_ext.admin.errors import OperationRefused
from broker_ext.shards.log import records
from storage.rows import meta
from tests.broker_ext.cluster.hosts import generated, loopback_names, start
from tests.broker_ext.cluster.releases import released  # noqa: F401 - a fixture
from tests.broker_ext.cluster.steps import queue_messages, resumes
from tests.broker_ext.shards.hosts import owners, visit
from tests.broker_ext.shards.served import client_id_on
from tests.broker_ext.shards.stores import command
from tests.support.waiting import until

pytestmark = [pytest.mark.nightly, pytest.mark.thorough]

FIRST_STORE_FORMAT = {1: 14, 2: 15}
"""Format of the shared log's records -> the store format of the release that introduced it."""


def test_each_record_format_came_with_a_new_store_format():
    """Nodes recognise a host that cannot read their records by its store format."""
    assert (
        FIRST_STORE_FORMAT[records.FORMAT - 1] < FIRST_STORE_FORMAT[records.FORMAT] <= meta.FORMAT
    )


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


@pytest.mark.campaign
@pytest.mark.parametrize("version", ["0.3.0"])
async def test_an_upgraded_host_takes_shards_when_the_last_older_host_stops(tmp_path, released):  # noqa: F811
    with generated(tmp_path / "hosts", loopback_names(), "--shards", "2") as hosts:
        first, second, upgraded = hosts
        prepare(hosts, spread_after=0)
        for host in (first, second):
            host.start(command=released)
            await host.ready()
        await queue_messages(first)
        await start(upgraded)
        for host in (first, upgraded):
            await host.sees_started(upgraded)
            with pytest.raises(OperationRefused, match="older nodes"):
                await host.ask("cluster_move", node=upgraded.name, shard=1)

        await first.stop()
        await until(lambda: serves(upgraded), timeout_s=60)
        assert await owners(upgraded, 2) == [second.name] * 2
        await second.stop()
        await until(lambda: serves(upgraded), timeout_s=60)
        await start(first)
        assert await resumes(first)
