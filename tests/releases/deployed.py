"""Stops a program, deploys a mistyped filter, and kills the program during a redelivery.

Release 0.9.0 runs `python -P deployed.py KIND DATA KEYS`. The id and payload of each message are
written to fixture/messages.json, beside DATA. The first level of a topic names its handler.

retried/failed: has failed once, and its retry is due.
retried/running, kept/running: the stop has interrupted their calls.
kept/qos0/N: were kept by the stop.
crashed/running: the kill has interrupted its redelivery, which is counted in crashes.json.
crashed/queued/N: are in flight, or only in the history.
replaced/unwanted: is a dead letter, because only the replaced filter matches.

A webhook has the messages under crashed/ in its outbox, and has tried to send the first of them.
"""

import asyncio
import json
import os
import runpy
import signal
import sys
from pathlib import Path
from unittest import mock

from aiohttp.test_utils import RawTestServer

QUEUED = 40


def webhook(url):
    return {"hook": {"type": "webhook", "filters": ["crashed/#"], "url": str(url)}}


def described(message):
    return {"id": message.id, "payload": message.payload.decode()}


async def hang(_):
    await asyncio.Event().wait()


async def fill(kind, data, keys):
    application = runpy.run_path(Path(__file__).with_name("handled.py"))["application"]
    endpoint, messages = RawTestServer(hang), {}
    await endpoint.start_server()

    async def note(message):
        """Also see the messages whose calls never begin. A stored message has one id."""
        messages[message.topic] = described(message)

    async def handle(message):
        if message.topic == "retried/failed":
            raise ValueError("no such sensor")
        await hang(message)

    def release(**filters):
        broker = application(kind, data, keys, sinks=webhook(endpoint.make_url("/")))
        broker.handler("observer", "#")(note)
        for name, topic_filter in filters.items():
            broker.handler(name, topic_filter, retry=[1, 1])(handle)
        return broker

    async def publish(*topics, qos=1):
        for topic in topics:
            await broker.publish(topic, f"payload of {topic}", qos=qos)
        await asyncio.sleep(0.2)

    names = ("retried", "kept", "crashed", "replaced")
    async with release(**{name: f"{name}/#" for name in names}) as broker:
        await publish("retried/failed", "retried/running", "kept/running", "crashed/running")
        await publish("kept/qos0/1", "kept/qos0/2", qos=0)
    async with release(crashed="crashed/#", replaced="mistyped/#") as broker:
        await publish("replaced/unwanted", *(f"crashed/queued/{n}" for n in range(QUEUED)))
        await asyncio.sleep(3)  # everything is committed
        fixture = Path(data).with_name("fixture")
        fixture.mkdir()
        (fixture / "messages.json").write_text(json.dumps(messages))
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    # Within one boot, a correction of the wall clock would also correct the recorded times.
    with mock.patch("storage.system.clock.SystemClock.boot_id", return_value="recorded"):
        asyncio.run(fill(*sys.argv[1:]))
