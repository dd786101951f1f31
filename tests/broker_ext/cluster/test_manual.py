"""The commands of the page `cluster`, with folders and loopback addresses for hosts."""

import asyncio
import shlex

import pytest

from tests.broker_ext.cluster.hosts import BIN
from tests.support.manual import blocks, sh

pytestmark = pytest.mark.campaign


def block(word):
    (text,) = [text for text in blocks("cluster", "sh") if word in text]
    return text


def test_the_files_for_three_hosts_are_written(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sh(block("cluster-init"))
    for host in ("a.example", "b.example", "c.example"):
        assert {"nats.conf", "broker.yaml", "passwd"} <= {
            path.name for path in (tmp_path / "cluster" / host).iterdir()
        }


async def test_the_hosts_start_and_the_sessions_move(idle, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    lines = block("nats-server").replace("/etc/amqtt-durable/", "").splitlines()
    nats, node = ([BIN / words[0], *words[1:]] for words in map(shlex.split, lines))
    for host in idle:
        host.start("nats", nats)
        host.start("node", [*node, "--admin", "off"])
    for host in idle:
        await host.ready()
    await idle[0].sees_started(idle[1])
    operating = block("--move").replace("/var/lib/amqtt-durable", str(idle[0].data))
    await asyncio.to_thread(sh, operating.replace("b.example", idle[1].name))
    await idle[1].owns()
    backup = block("backup").replace("/var/lib/amqtt-durable", str(idle[2].data))
    await asyncio.to_thread(sh, backup)
