"""What a handler has lost to a limit outlasts a failover."""

import sys
from contextlib import closing
from signal import SIGKILL

import pytest

from tests.broker_ext.cluster.fleet import Wire

pytestmark = [
    pytest.mark.campaign,
    pytest.mark.nightly,
    pytest.mark.linux("each host has a loopback address of its own"),
]

PROGRAM = """
import os
from broker_ext import DurableBroker

broker = DurableBroker(config="broker.yaml")

def write(*words):
    if os.path.exists("down"):
        raise ConnectionError
    print(*words, flush=True)

@broker.handler("app", "t", wait_on=ConnectionError, on_loss=lambda e: write("told", e.reason))
def store(message):
    write("handled", int(message.payload))

broker.run()
"""


async def test_the_next_owner_has_the_rest_of_the_backlog_and_calls_on_loss(trio):
    a, b, _ = trio
    (a.folder / "down").touch()
    for host in (a, b):
        with host.config() as (_, options):
            options["max_held_messages"] = 20
            options.pop("admin", None)
        host.start(command=(sys.executable, "-c", PROGRAM))
        await host.ready()
    with closing(await Wire.open(a, "")) as sensor:
        for number in range(21):
            await sensor.publish("t", b"%d" % number)
        await a.logs("max_held_messages takes")
        await sensor.publish("t", b"21")
    await a.stop(SIGKILL)
    await b.logs("handled 21")
    assert "told max_held_messages" in b.log()
    assert all(f"handled {number}\n" in b.log() for number in range(5, 21))
    assert "max_held_messages" in str(await b.ask("problems"))
