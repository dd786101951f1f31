"""The processes of `serve --shards` behind one address."""

import asyncio

import pytest
import yaml

from tests.broker_ext.access.deployment import TLS, write
from tests.broker_ext.shards.client_routing import ca
from tests.broker_ext.shards.neighbours import at_home_on, dial
from tests.broker_ext.shards.served import served
from tests.support.amqtt_broker import DURABLE
from tests.support.mqtt import will
from tests.support.ports import HOST, free_port

__all__ = ["ca"]

pytestmark = pytest.mark.campaign

EACH = 24
"""With this many clients, each shard accepts some, except once in eight million runs."""


async def is_connected(client):
    try:
        await client.until_ping()
    except AssertionError, OSError:
        return False
    return True


async def test_a_killed_shard_disconnects_relayed_clients_but_not_handed_over_clients(tmp_path):
    ports = {"default": free_port(), "tls": free_port()}
    listeners = {
        "default": {"bind": f"{HOST}:{ports['default']}"},
        "tls": TLS | {"bind": f"{HOST}:{ports['tls']}"},
    }
    options = {"access": {"allow_anonymous": True}, "will_recovery_delay": 600}
    write("broker.yaml", yaml.dump({"listeners": listeners, "plugins": {DURABLE: options}}))

    async def connect(listener, shard, name):
        client = await dial(ports[listener], listener)
        assert (await client.connect(at_home_on(shard, name), will=will(b"will"))).reason == 0
        await client.subscribe(b"all")
        return client

    with served(tmp_path / "data", 2, "--config", "broker.yaml") as broker:
        plain = [await connect("default", 1, b"plain%d" % number) for number in range(EACH)]
        secured = [await connect("tls", 1, b"tls%d" % number) for number in range(EACH)]
        publisher = await dial(ports["tls"], "tls")
        await publisher.connect(at_home_on(0))
        await publisher.deliver(b"all", b"hello")
        for client in plain + secured:
            assert await client.payloads(1) == [b"hello"]
        watcher = plain[0]
        await watcher.subscribe(b"will")

        broker.kill(0)
        await asyncio.to_thread(broker.wait_until_back, 0)
        assert all([await is_connected(client) for client in plain])
        lost = [client for client in secured if not await is_connected(client)]
        assert 0 < len(lost) < EACH
        assert broker.log.count("node lost") >= 1
        await watcher.deliver(b"a-round-through-the-log", b"")
        await watcher.quiet()
        for client in (publisher, *plain, *secured):
            client.abort()
