"""A program follows the owner of a real cluster."""

import asyncio
from contextlib import closing
from signal import SIGKILL

import pytest
from amqtt.errors import BrokerError

from broker_ext import DurableBroker
from tests.broker_ext.cluster.conftest import idle, trio  # noqa: F401 - fixtures
from tests.broker_ext.cluster.fleet import Wire
from tests.broker_ext.cluster.hosts import SERVE
from tests.support.waiting import until

pytestmark = [
    pytest.mark.campaign,
    pytest.mark.unix_socket,
    pytest.mark.linux("several loopback addresses"),
    pytest.mark.promise("P26m"),
]


async def test_a_program_follows_the_owner_and_is_told_what_a_cluster_refuses(trio, site):  # noqa: F811
    a, b, _ = trio
    for host in a, b:
        with host.config() as (_, options):
            options["admin"] = {"bind": f"{host.name}:8443", "attach_token_file": str(site.tokens)}
        host.start(command=SERVE[:-2])
        await host.ready()
    await a.sees_started(b)
    urls, got = f"http://{b.name}:8443,http://{a.name}:8443", []
    with pytest.raises(BrokerError, match="a cluster cannot ask a program's login function"):
        await DurableBroker(attach=urls, login=lambda _user, _word, _id: True).__aenter__()
    with pytest.raises(BrokerError, match="for a cluster, pass the URLs"):
        await DurableBroker(a.data, attach=True).__aenter__()
    program = DurableBroker(attach=urls)
    program.handler("app", "s/#")(lambda message: got.append(message.payload))
    canary = DurableBroker(attach=urls)
    canary.handler("app", "s/2")(print)
    async with program, canary:
        await program.publish("s/1", "before")
        await program.send("door", "open", id="a", expiry="1h")
        await a.stop(SIGKILL)
        await b.owns()
        await asyncio.to_thread(program.publish_blocking, "s/1", "after")
        await until(lambda: b"after" in got)
        assert b"before" in got
        with closing(await Wire.open(b, "door")):
            assert await program.cancel(id="a")
