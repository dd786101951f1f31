"""The owner of a cluster runs the bridges, and its successor resumes them."""

from contextlib import closing
from signal import SIGKILL

import pytest

from broker_ext.wire import Publish
from tests.broker_ext.bridges.conftest import remote
from tests.broker_ext.bridges.steps import options
from tests.broker_ext.cluster.fleet import Wire
from tests.broker_ext.cluster.hosts import start

__all__ = ["remote"]

pytestmark = pytest.mark.campaign


@pytest.mark.promise("P6", "P19")
@pytest.mark.parametrize("next_name", ["up", pytest.param("renamed", marks=pytest.mark.nightly)])
async def test_the_next_owner_resumes_the_remote_session(trio, remote, next_name):
    a, b, _ = trio
    for host, name in ((a, "up"), (b, next_name)):
        with host.config() as (_, ours):
            ours["bridges"] = {name: options(remote.port, connect_timeout=120, client_id="edge")}
    await start(a)
    await start(b)
    first = await remote.accept()
    with closing(await Wire.open(a, "")) as wire:
        await wire.publish("out/a", b"x")
    sent = await first.next(Publish)
    await a.stop(SIGKILL)
    await b.owns()
    second = await remote.accept(present=True)
    assert second.hello.client_id == first.hello.client_id
    assert await second.next(Publish) == sent._replace(flags=sent.flags | 8)
    assert (await b.ask("losses"))["recent"] == []


async def test_what_one_owner_has_parked_returns_at_the_next(trio, remote):
    for host, pattern in zip(trio, ("out/#", "typo/#", "out/#"), strict=True):
        with host.config() as (_, ours):
            ours["bridges"] = {
                "up": options(remote.port, {"pattern": pattern}, connect_timeout=120)
            }
    a, b, c = trio
    await start(a)
    await start(b)
    await remote.dialled()
    with closing(await Wire.open(a, "")) as wire:
        await wire.publish("out/a", b"parked")
    await a.stop(SIGKILL)
    await b.owns()
    await remote.accept()
    await start(c)
    await b.stop(SIGKILL)
    await c.owns()
    assert (await (await remote.accept(present=True)).next(Publish)).payload == b"parked"
    assert (await c.ask("losses"))["recent"] == []
