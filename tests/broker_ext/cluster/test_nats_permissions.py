"""The NATS permissions that the manual lists are enough for a node, also with shards."""

import json
import re
from contextlib import closing

import pytest

from tests.broker_ext.cluster.nats_server import server
from tests.support.amqtt_broker import DURABLE
from tests.support.manual import PAGES
from tests.support.processes import serving
from tests.support.remote import Remote

pytestmark = pytest.mark.campaign


def listed_permissions(log_name, has_shards):
    section = (PAGES / "cluster.md").read_text().partition("## A NATS of your own")[2]
    permissions = {"publish": [], "subscribe": []}
    for row in re.findall(r"^\|.*", section, re.MULTILINE):
        permissions["subscribe" if "subscribe" in row else "publish"] += re.findall("`(.*?)`", row)
    if has_shards:
        logs = re.findall(r"`(NAME-\d)`", section)
        (stream,) = re.findall("`(SHARDS-.*?)`", section)
        for kind, subjects in permissions.items():
            permissions[kind] = [
                *(one.replace("NAME", log) for one in subjects for log in logs),
                *(one.replace("CELL-NAME", stream) for one in subjects if "$JS.API" in one),
                *re.findall(r"`(shards\..*?)`", section),
            ]
    return json.dumps(permissions).replace("NAME", log_name)


@pytest.mark.parametrize("shards", [None, pytest.param(2, marks=pytest.mark.linux("shards"))])
async def test_a_node_serves_with_the_listed_permissions(tmp_path, shards):
    user = f"user: node, password: pw, permissions: {listed_permissions('fleet', bool(shards))}"
    async with server(tmp_path, f"authorization {{ users: [{{ {user} }}] }}") as port:
        cluster = {
            "servers": [f"nats://node:pw@127.0.0.1:{port}"],
            "name": "a",
            "address": "127.0.0.1",
            "log_name": "fleet",
            "log_max_bytes": "256MiB",
        }
        options = {"data": str(tmp_path / "data"), "cluster": cluster, "shards": shards}
        file = tmp_path / "broker.yaml"
        file.write_text(json.dumps({"plugins": {DURABLE: options}}))
        arguments = "--config", str(file), "--bind", "127.0.0.1:0"
        with serving(*arguments) as broker, closing(Remote(broker.port)) as remote:
            await remote.offline_session(b"device", b"a")
            await (await remote.connect(b"backend")).deliver(b"a", b"kept")
            assert await (await remote.resume(b"device")).payloads(1) == [b"kept"]
