"""After a bug in a background task, a node recovers or fails its health check."""

import asyncio
import os
from unittest.mock import AsyncMock, Mock

import pytest
from amqtt.broker import Broker

from broker_ext import DurableSessionPlugin
from broker_ext.cluster import node as node_module
from broker_ext.plugin import lifecycle
from tests.broker_ext.cluster.hosts import start
from tests.broker_ext.cluster.steps import queue_messages, resumes
from tests.support.bugs import Bug, FailingOnce
from tests.support.waiting import until

pytestmark = pytest.mark.linux("each host has a loopback address of its own")


@pytest.mark.nightly
async def test_an_embedded_node_outlasts_a_bug_in_each_task(trio, monkeypatch, caplog):
    a, b, _ = trio
    await start(a)
    monkeypatch.chdir(b.folder)
    monkeypatch.delattr(os, "execv")
    monkeypatch.setattr(node_module, "TRIM_S", 0.2)
    with b.config() as (config, _):
        broker = Broker(config)

    def node():
        return DurableSessionPlugin.of(broker)._service._member

    async def is_owner():
        return (await b.ask())["owner"] == b.name and not await b.failing()

    async def take_over():
        await a.sees_started(b)
        await b.ask("cluster_move", node=b.name)
        await until(is_owner, timeout_s=60)
        await a.ready()

    await broker.start()
    try:
        await queue_messages(a)
        replica, log = node()._replica, node()._log
        await FailingOnce(monkeypatch, node(), "nodes", task="_watch").repeated()
        await FailingOnce(monkeypatch, replica.disk, "sync", task="_sync").repeated()
        await FailingOnce(monkeypatch, log, "heartbeat", task="_send_heartbeats").repeated()
        await FailingOnce(monkeypatch, log.links, "_discover").repeated()
        await until(lambda: "NatsLinks._keep has failed" in caplog.text)
        await until(lambda: all(link.client for link in log.links.all))
        await take_over()
        await FailingOnce(monkeypatch, log, "trim").repeated()
        assert await resumes(b)

        # An owner that cannot check its ownership steps down. If its shutdown fails too, the node
        # stays down, and says so.
        FailingOnce(monkeypatch, broker.plugins_manager, "close")
        FailingOnce(monkeypatch, log, "ends", task="_watch")
        await until(lambda: "failed to shut down" in caplog.text, timeout_s=60)
        await a.owns()
        assert await b.failing()
    finally:
        await broker.shutdown()


async def test_a_process_restarts_although_its_shutdown_fails(monkeypatch):
    has_restarted = asyncio.Event()
    monkeypatch.setattr(lifecycle, "owns_process", lambda: True)
    monkeypatch.setattr(lifecycle, "restart_process", has_restarted.set)
    broker = Mock(start=AsyncMock(), shutdown=AsyncMock(side_effect=Bug))
    node = lifecycle.Lifecycle(broker)
    await broker.start()
    node.restart(gracefully=True)
    await until(has_restarted.is_set)
