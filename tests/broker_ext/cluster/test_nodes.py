"""What an operator sees of a cluster and does to it: look, move the sessions, stop a node."""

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
from broker_ext.admin.errors import NoAnswer, NoBroker, OperationRefused
from storage.encryption.keys import add_key
from tests.broker_ext.cluster.nodes import NAMES, Nodes
from tests.crash.broker import Fate
from tests.support.mqtt import Broker, Client, open_connection
from tests.support.waiting import until

pytestmark = [pytest.mark.nightly, pytest.mark.campaign]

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
    """Call an admin operation on a node, and retry until the node answers."""
    while True:
        with suppress(NoBroker, NoAnswer):  # the node is still starting
            return await asyncio.to_thread(call, nodes.folder / of, operation, **arguments)
        await asyncio.sleep(0.1)


async def look(nodes: Nodes, node: str, is_it: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Wait until a node's cluster status satisfies the condition, and return the status."""
    while not is_it(found := await ask(nodes, node, "cluster")):  # noqa: ASYNC110 - another process
        await asyncio.sleep(0.1)
    return found  # type: ignore[no-any-return]


async def happened(nodes: Nodes, of: str, kind: str, node: str) -> None:
    """Wait until the node ``of`` has recorded an event about ``node``."""
    while not any(  # noqa: ASYNC110 - another process
        one["about"]["node"] == node
        for one in (await ask(nodes, of, "events", kind=kind))["events"]
    ):
        await asyncio.sleep(0.1)


async def shows(nodes: Nodes, node: str, path: str, *texts: str) -> None:
    """Wait until a node's admin API answers with status 200 and all the texts."""

    async def is_shown() -> bool:
        log = (nodes.folder / f"{node}.log").read_text()
        if not (urls := re.findall(r"the dashboard is at (\S+)", log)):
            return False
        async with aiohttp.ClientSession() as session, session.get(urls[-1] + path) as answer:
            body = await answer.text()
        return answer.status == 200 and all(text in body for text in texts)

    await until(is_shown, timeout_s=60)


def is_settled(found: dict[str, Any]) -> bool:
    """Whether there are an owner and a standby, and every server has the whole log."""
    roles = sorted(one["role"] for one in found["nodes"])
    states = {server["state"] for server in found["servers"]}
    return roles == ["owner", "standby"] and states == {"leader", "current"}


async def connects(nodes: Nodes, node: str) -> bool:
    """Connect with a session expiry of ten minutes, and return Session Present."""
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
        found = await look(nodes, NAMES[0], is_settled)
        owner = found["owner"]
        (standby,) = set(NAMES) - {owner}
        assert {one["node"]: one["role"] for one in found["nodes"]} == {
            owner: "owner",
            standby: "standby",
        }

        # A standby reports its own status, and refers other requests to the owner.
        assert (await look(nodes, standby, lambda it: it["owner"] == owner))["node"] == standby
        code, told = await run(nodes, standby, "sessions")
        assert (code, f"ask node {owner}, which owns the sessions" in told) == (1, True), told
        await shows(nodes, standby, "/health/ready", f"node {owner} owns the sessions")
        await shows(nodes, owner, "/health/ready", f"owner; {standby} could take over")
        for node, owns in ((owner, 1), (standby, 0)):
            metrics = (
                f"amqtt_durable_node_owns {owns}.0",
                f'amqtt_durable_node_behind{{node="{standby}"}}',
                'amqtt_durable_log_server_current{server="nats-0"} 1.0',
            )
            await shows(nodes, node, "/metrics", *metrics)

        # Each node re-encrypts its own replica. The standby is first, so that it knows the new key.
        add_key(keys, "second")
        for node in (standby, owner):
            found = await ask(nodes, node, "rekey")
            while found["state"] == "running":
                found = await ask(nodes, node, "rekey_progress")
            assert found["key_ids"] == ["second"]

        # A session with an expiry of ten minutes survives, although the clocks differ by an hour.
        assert not await connects(nodes, standby)
        with pytest.raises(OperationRefused, match=f"there are {', '.join(NAMES)}"):
            await ask(nodes, owner, "cluster_move", node="nobody")
        code, told = await run(nodes, owner, "cluster", "--move", standby, "--json")
        assert (code, json.loads(told)["owner"]) == (0, standby)
        await look(nodes, owner, lambda it: it["owner"] == standby)
        await happened(nodes, owner, "owner", standby)
        await look(nodes, owner, lambda it: not any(n["forwarding_trouble"] for n in it["nodes"]))
        assert await connects(nodes, owner)

        await shows(nodes, standby, "/health/ready", f"owner; {owner} could take over")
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
async def test_on_a_stuck_log_qos0_flows_health_fails_and_a_node_stops(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path, Random(0), options=("--admin", "127.0.0.1:0"))  # noqa: S311 - no secret
    try:
        nodes.start(Fate())
        await nodes.listens()
        await look(nodes, nodes._owner, lambda it: len(it["nodes"]) == len(NAMES))
        log = tmp_path / f"{nodes._owner}.log"
        await until(lambda: "owns the sessions" in log.read_text(), timeout_s=60)
        for number in range(2):
            nodes.engine.kill(number)
        await until(lambda: "the log does not accept writes" in log.read_text(), timeout_s=120)
        for name, expected in ((b"first", [b"first"]), (b"second", [b"first", b"second"])):
            streams = await open_connection(nodes.ports[nodes._owner])
            client = Client(cast("Broker", None), *streams)
            await client.connect(name, clean=True)
            assert await client.subscribe(b"state") == bytes([1])
            client.publish(b"state", name, 0, retain=True)
            assert await client.payloads(len(expected)) == expected
            client._writer.close()
        dashboard = re.findall(r"the dashboard is at (\S+)", log.read_text())[-1]
        async with (
            aiohttp.ClientSession() as session,
            session.get(dashboard + "/health/ready") as ready,
        ):
            assert (ready.status, "does not accept writes" in await ready.text()) == (503, True)
        nodes.engine.kill(2)
        nodes.send(signal.SIGTERM)
        assert await nodes.died(20)
        assert nodes.exit_code == 0
    finally:
        await nodes.end()
