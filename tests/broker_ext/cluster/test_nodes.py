"""What an operator sees of a cluster and does to it: look, move the sessions, stop a node."""

from __future__ import annotations

import asyncio
import json
import re
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, cast

import aiohttp
import pytest

from broker_ext.admin.client import call
from broker_ext.admin.errors import NoAnswer, NoBroker, Refused
from storage.sealing.keys import add_key
from tests.broker_ext.cluster.nodes import NAMES, Nodes
from tests.broker_ext.mqtt import Broker, Client, open_connection
from tests.crash.broker import Fate

pytestmark = pytest.mark.campaign

COMMAND = "from broker_ext.cli import main; main()"


async def run(nodes: Nodes, node: str, *command: str) -> tuple[int | None, str]:
    """Exit code and output of a command that asks a node."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", COMMAND, *command, "--data", str(nodes.folder / node)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    out, _ = await process.communicate()
    return process.returncode, out.decode()


async def ask(nodes: Nodes, of: str, operation: str, **arguments: Any) -> Any:
    """What a node answers, when it does."""
    while True:
        with suppress(NoBroker, NoAnswer):  # it starts
            return await asyncio.to_thread(call, nodes.folder / of, operation, **arguments)
        await asyncio.sleep(0.1)


async def look(nodes: Nodes, node: str, until: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """What a node knows of its cluster, as soon as it is what is waited for."""
    while not until(found := await ask(nodes, node, "cluster")):  # noqa: ASYNC110 - another process
        await asyncio.sleep(0.1)
    return found  # type: ignore[no-any-return]


async def happened(nodes: Nodes, of: str, kind: str, node: str) -> None:
    """Wait until a node has recorded an event of another one."""
    while not any(  # noqa: ASYNC110 - another process
        one["about"]["node"] == node
        for one in (await ask(nodes, of, "events", kind=kind))["events"]
    ):
        await asyncio.sleep(0.1)


async def get(nodes: Nodes, node: str, path: str) -> tuple[int, str]:
    """What the site of a node answers."""
    log = (nodes.folder / f"{node}.log").read_text()
    site = re.findall(r"the dashboard is at (\S+)", log)[-1]
    async with aiohttp.ClientSession() as session, session.get(site + path) as answer:
        return answer.status, await answer.text()


async def connects(nodes: Nodes, node: str) -> bool:
    """Whether a device finds its session. It is kept for ten minutes."""
    client = Client(cast("Broker", None), *await open_connection(nodes.ports[node]))
    try:
        return (await client.connect(b"device", version=5, expiry=600)).session_present
    finally:
        client._writer.close()


@pytest.mark.timeout(120)
async def test_an_operator_looks_at_every_node_and_moves_the_sessions(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    add_key(keys, "first")
    options = ("--admin", "127.0.0.1:0", "--key-file", str(keys))
    nodes = Nodes(tmp_path, Random(0), options=options, ahead_s=3600)  # noqa: S311 - no secret
    try:
        nodes.start(Fate())
        await nodes.listens()
        found = await look(nodes, NAMES[0], lambda it: len(it["nodes"]) == len(NAMES))
        owner = found["owner"]
        (standby,) = set(NAMES) - {owner}
        assert {one["node"]: one["role"] for one in found["nodes"]} == {
            owner: "owner",
            standby: "standby",
        }
        assert {server["state"] for server in found["servers"]} == {"leader", "current"}

        # a standby answers for itself, and says who knows the rest
        assert (await look(nodes, standby, lambda it: it["owner"] == owner))["node"] == standby
        code, told = await run(nodes, standby, "sessions")
        assert (code, f"ask node {owner}, which owns the sessions" in told) == (1, True), told
        status, health = await get(nodes, standby, "/health/ready")
        assert (status, f"node {owner} owns the sessions" in health) == (200, True), health
        status, health = await get(nodes, owner, "/health/ready")
        assert (status, f"owner; {standby} could take over" in health) == (200, True), health
        for node, owns in ((owner, 1), (standby, 0)):
            _, metrics = await get(nodes, node, "/metrics")
            assert f"amqtt_durable_node_owns {owns}.0" in metrics
            assert f'amqtt_durable_node_behind{{node="{standby}"}}' in metrics
            assert 'amqtt_durable_log_server_current{server="nats-0"} 1.0' in metrics

        # each node seals its own copy anew: the standby first, so that it knows the new key
        add_key(keys, "second")
        for node in (standby, owner):
            found = await ask(nodes, node, "rekey")
            while found["state"] == "running":
                found = await ask(nodes, node, "rekey_progress")
            assert found["key_ids"] == ["second"]

        # two clocks that differ by an hour end no session of ten minutes
        assert not await connects(nodes, standby)
        with pytest.raises(Refused, match=f"there are {', '.join(NAMES)}"):
            await ask(nodes, owner, "cluster_move", node="nobody")
        code, told = await run(nodes, owner, "cluster", "--move", standby, "--json")
        assert (code, json.loads(told)["owner"]) == (0, standby)
        await look(nodes, owner, lambda it: it["owner"] == standby)
        await happened(nodes, owner, "owner", standby)
        assert await connects(nodes, owner)

        process = nodes._processes[owner]  # a standby now
        process.send_signal(signal.SIGTERM)
        assert await asyncio.to_thread(process.wait, 20) == 0
        assert not (tmp_path / owner / "control.sock").exists()
        with suppress(ConnectionError):
            _, writer = await open_connection(nodes.ports[owner])
            writer.close()
            raise AssertionError("a node that has stopped takes clients")
        await look(nodes, standby, lambda it: len(it["nodes"]) == 1)
        await happened(nodes, standby, "node_left", owner)
    finally:
        await nodes.end()


@pytest.mark.timeout(60)
async def test_a_node_stops_when_it_is_told_to_though_no_server_answers(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path, Random(0))  # noqa: S311 - no secret
    try:
        nodes.start(Fate())
        await nodes.listens()
        await look(nodes, nodes._owner, lambda it: len(it["nodes"]) == len(NAMES))
        for number in range(3):
            nodes.engine.kill(number)
        log = tmp_path / f"{nodes._owner}.log"
        while "the log takes no records" not in log.read_text():  # noqa: ASYNC110 - another process
            await asyncio.sleep(0.1)
        nodes.send(signal.SIGTERM)
        assert await nodes.died(20)
        assert nodes.exit_code == 0
    finally:
        await nodes.end()
