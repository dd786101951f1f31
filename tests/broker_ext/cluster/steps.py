"""Common steps of the failover tests."""

from contextlib import closing

from broker_ext.cluster.node_options import inherit, options_of
from broker_ext.config.settings import read_settings
from tests.broker_ext.cluster.fleet import Wire
from tests.support.waiting import until

PAYLOADS = [b"%d" % number for number in range(20)]


async def queue_messages(host):
    """Leave a backlog for an offline device."""
    with closing(await Wire.open(host, "offline")) as wire:
        await wire.subscribe("t")
    with closing(await Wire.open(host, "")) as wire:
        for payload in PAYLOADS:
            await wire.publish("t", payload)


async def resumes(host):
    with closing(await Wire.open(host, "offline")) as wire:
        return wire.session_present and await wire.payloads(len(PAYLOADS)) == PAYLOADS


async def fails_with(host, words):
    async def look():
        return words in await host.failing()

    await until(look, timeout_s=60)


def take_over(node, options, before, **others):
    nodes = {name: options_of(read_settings(o)) for name, o in (others | {node: options}).items()}
    return inherit(read_settings(options), node, before, nodes, 1000)
