"""Events, health checks and admin operations of a cluster, tested with fake nodes."""

from contextlib import aclosing
from pathlib import Path

import pytest

from broker_ext.admin.health import Health
from broker_ext.admin.operations import Operations
from broker_ext.admin.updates import Updates
from broker_ext.metrics.nodes import BEHIND_MAX, NodeState, changes
from tests.broker_ext.admin.fake_cluster import OWNER, STANDBY, FakeCluster
from tests.broker_ext.admin.http_api import admin_listener_of
from tests.support.mqtt import Broker


@pytest.mark.parametrize(
    ("now", "wanted"),
    [
        ([OWNER, STANDBY], []),
        ([OWNER], [("node_left", "site-2")]),
        ([OWNER, STANDBY._replace(role="away")], [("node_left", "site-2")]),
        ([OWNER, STANDBY, STANDBY._replace(node="site-3")], [("node_came", "site-3")]),
        ([OWNER._replace(role="standby"), STANDBY._replace(role="owner")], [("owner", "site-2")]),
        ([OWNER._replace(role="standby"), STANDBY], []),
        ([OWNER, STANDBY._replace(trouble="the disk is full")], [("node_unfit", "site-2")]),
        ([OWNER, STANDBY._replace(behind=BEHIND_MAX + 1)], [("node_unfit", "site-2")]),
    ],
)
def test_changes_of_node_states_produce_events(
    now: list[NodeState], wanted: list[tuple[str, str]]
) -> None:
    assert [(kind, about["node"]) for kind, about in changes([OWNER, STANDBY], now)] == wanted


async def test_a_standby_serves_cluster_status_and_health_but_refuses_sessions(
    broker: Broker, tmp_path: Path
) -> None:
    cluster = broker.core.cluster = FakeCluster()
    async with admin_listener_of(broker, tmp_path) as operator:
        cluster.name, broker.core.is_loaded = "site-2", False
        status, answer = await operator.call("sessions")
        assert (status, answer["error"]["message"]) == (
            421,
            "this node is a standby: ask node site-1, which owns the sessions",
        )
        status, answer = await operator.call("cluster")
        assert (status, answer["result"]["owner"]) == (200, "site-1")
        assert (await operator.ask("GET", "/health/ready"))[0] == 200
        cluster.known = [STANDBY]
        status, answer = await operator.ask("GET", "/health/ready")
        assert status == 503
        assert {"name": "cluster", "state": "failing", "reason": "no node owns the sessions"} in (
            answer["checks"]
        )


async def test_health_reports_differing_options_and_a_standby_in_trouble(broker, tmp_path):
    cluster = broker.core.cluster = FakeCluster(OWNER, STANDBY._replace(differences=("max_age",)))
    cluster.name, broker.core.is_loaded = "site-2", False
    async with admin_listener_of(broker, tmp_path) as operator:
        for trouble, status, state, reason in (
            ("", 200, "warning", "options differ on site-2"),
            ("no link to the owner", 503, "failing", "no link to the owner"),
        ):
            cluster.trouble = trouble
            found, answer = await operator.ask("GET", "/health/ready")
            assert found == status
            assert {"name": "cluster", "state": state, "reason": reason} in answer["checks"]


async def test_an_owner_that_cannot_write_is_not_ready(broker: Broker, tmp_path: Path) -> None:
    cluster = broker.core.cluster = FakeCluster()
    async with admin_listener_of(broker, tmp_path) as operator:
        assert (await operator.ask("GET", "/health/ready"))[0] == 200
        cluster.trouble = "the log does not accept writes"
        assert (await operator.ask("GET", "/health/ready"))[0] == 503
        assert (await operator.call("history"))[1]["result"]["writing"] is False


async def test_the_sessions_move_only_to_a_node_that_can_take_over(
    broker: Broker, tmp_path: Path
) -> None:
    async with admin_listener_of(broker, tmp_path) as operator:
        assert (await operator.call("cluster"))[0] == 409
        unfit = STANDBY._replace(node="site-3", trouble="the disk is full")
        cluster = broker.core.cluster = FakeCluster(OWNER, STANDBY, unfit)
        assert (await operator.call("cluster_move", token="", node="site-2"))[0] == 401
        for node, wanted in (("site-1", 200), ("site-3", 409), ("site-4", 404), ("site-2", 200)):
            assert not cluster.moved
            status, _ = await operator.call("cluster_move", node=node)
            assert status == wanted
        assert cluster.moved == "site-2"


async def test_a_standby_warns_while_the_previous_owner_is_offline(broker, tmp_path):
    gone = STANDBY._replace(node="site-3", role="away")
    cluster = broker.core.cluster = FakeCluster(OWNER, STANDBY, gone)
    cluster.name, broker.core.is_loaded = "site-2", False
    _, report = await Health(broker.core, tmp_path, bool).ready()
    (check,) = (one for one in report["checks"] if one["name"] == "cluster")
    assert (check["state"], check["reason"].endswith("offline: site-3")) == ("warning", True)


async def test_a_slow_nats_server_does_not_keep_a_dead_owner_on_the_dashboard(
    broker, tmp_path, monkeypatch
):
    async def servers():
        broker.clock.advance(ms=1000)
        return []

    monkeypatch.setattr("broker_ext.admin.updates.EVERY_S", 0)
    cluster = broker.core.cluster = FakeCluster()
    cluster.name, cluster.servers, broker.core.is_loaded = "site-2", servers, False
    updates = Updates(Operations(broker.core), Health(broker.core, tmp_path, bool))
    async with aclosing(updates.stream()) as stream:
        assert (await anext(stream))["cluster"]["owner"] == "site-1"
        cluster.known = [STANDBY]
        assert (await anext(stream))["cluster"]["owner"] == ""
    await updates.stop()
