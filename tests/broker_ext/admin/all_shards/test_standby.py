"""The admin API of clustered shards: a standby forwards requests to its shard's owner."""

import os
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.operations import OPERATIONS, Operations
from broker_ext.cluster import owner_requests
from broker_ext.cluster.peers import PeerListener, Purpose
from broker_ext.config.shards import ShardSettings
from broker_ext.shards.directory import shard_directory
from storage.log.heartbeats import VERSION
from tests.broker_ext.admin.all_shards.fleet import COUNT, control_of, id_on
from tests.broker_ext.admin.control_socket import command
from tests.broker_ext.admin.fake_cluster import OWNER, STANDBY, FakeCluster
from tests.support.mqtt import running

pytestmark = pytest.mark.thorough


@asynccontextmanager
async def owned_elsewhere(fleet, shard):
    """Put a standby in the place of a shard, with a real peer listener for its owner."""
    owner, key = fleet.brokers[shard].core, os.urandom(16)
    owner.cluster = FakeCluster()
    Operations(owner, OPERATIONS)
    listener = PeerListener("127.0.0.1", 0, fleet.data)
    listener.open(
        key,
        {
            Purpose.QUESTION: partial(
                owner_requests.answer,
                lambda asked: owner.cluster.answerer(asked),  # noqa: PLW0108 - a test replaces it
            )
        },
    )
    heartbeat = SimpleNamespace(
        version=VERSION,
        address=("127.0.0.1", listener.port),
        key=key,
        profile=SimpleNamespace(certificate=listener.certificate),
    )
    await fleet.controls[shard].stop()
    async with running(shards=ShardSettings(COUNT, index=shard)) as standby:
        nodes = standby.core.cluster = FakeCluster()
        nodes.name, nodes.ask_owner = "site-2", partial(owner_requests.ask, heartbeat)
        standby.core.is_loaded = False
        control = control_of(standby, shard_directory(fleet.data, shard))
        try:
            yield nodes, listener
        finally:
            standby.core.is_loaded = True
            await control.stop()
            await listener.close()


async def test_a_standby_forwards_admin_requests_to_the_owner_of_its_shard(fleet):
    name = id_on(1).decode()
    await fleet.brokers[1].subscriber(id_on(1), b"a")
    async with owned_elsewhere(fleet, 1):
        page = await fleet.ask("sessions")
        assert ([row["client_id"] for row in page["sessions"]], list(page)) == (
            [name],
            ["sessions", "next"],
        )
        assert [event["client_id"] for event in (await fleet.ask("events"))["events"]] == [name]
        assert (await fleet.ask("shards"))["shards"][1]["node"] == "site-1"
        assert await fleet.ask("kick", client_id=name) == {"kicked": True}


async def test_an_owner_that_does_not_answer_is_named(fleet):
    async def hang_up(_):
        raise ConnectionError

    kick = partial(fleet.ask, "kick", client_id=id_on(1).decode())
    async with owned_elsewhere(fleet, 1) as (nodes, listener):
        fleet.brokers[1].core.cluster.answerer = hang_up
        with pytest.raises(OperationRefused, match=r"shard 1: node site-1 .* may have executed"):
            await kick()
        await listener.close()
        with pytest.raises(OperationRefused, match="shard 1: node site-1 owns the sessions, and"):
            await kick()
        assert (await fleet.ask("figures"))["missing_shards"] == [1]
        nodes.known = [STANDBY]
        with pytest.raises(OperationRefused, match="shard 1: no node owns the sessions"):
            await kick()


async def test_each_shard_has_its_own_owner_and_moves_alone(fleet):
    clusters = [FakeCluster() for _ in fleet.brokers]
    for broker, cluster in zip(fleet.brokers, clusters, strict=True):
        broker.core.cluster = cluster

    async def move(node, *, apply_limits):
        assert (node, apply_limits) == ("site-2", False)
        clusters[2].known = [OWNER._replace(role="standby"), STANDBY._replace(role="owner")]

    clusters[2].move = move
    assert "name the shard" in (await command(fleet.data, "cluster", "--move", "site-2")).stderr
    assert (await command(fleet.data, "cluster", "--move", "site-2", "--shard", "2")).exit_code == 0
    assert [cluster.moved for cluster in clusters] == ["", "", ""]
    shown = await command(fleet.data, "cluster")
    owners = [line.split()[:2] for line in shown.stdout.splitlines() if " owner " in line]
    assert (shown.exit_code, owners) == (0, [["site-1", "0"], ["site-1", "1"], ["site-2", "2"]])
    clusters[1].known = [STANDBY]
    assert (await command(fleet.data, "cluster")).exit_code == 1
