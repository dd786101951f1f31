"""Leaves a handler with retries, dead letters, a running call and a queued message, and is killed.

Release 0.7.0 runs `python -P handled.py KIND DATA KEYS`. What that release has told the handlers
about each message is written to fixture/messages.json, beside DATA.
"""

import asyncio
import json
import os
import signal
import sys
from pathlib import Path
from unittest import mock

from broker_ext import DurableBroker

CENTURY_S = 100 * 365 * 86_400


def application(kind, data, keys, **options):
    if keys:
        options["seal_key_file"] = keys
    return DurableBroker(
        data,
        bind="127.0.0.1:0",
        store=kind,
        keep_dead=CENTURY_S,
        on_generation_change="reset",
        **options,
    )


def described(message):
    return {
        "id": message.id,
        "time": message.time.isoformat(),
        "payload": message.payload.decode(),
        "qos": message.qos,
        "content_type": message.content_type,
        "user_properties": dict(message.user_properties),
    }


async def fill(kind, data, keys):
    broker, calls, messages = application(kind, data, keys), asyncio.Queue(), {}

    @broker.handler("readings", "#", retry=[1, 1])
    async def handle(message):
        messages.setdefault(message.topic, described(message))
        calls.put_nowait(message.topic)
        if message.topic == "running":
            await asyncio.Event().wait()  # keeps the retries and the next message waiting
        elif message.topic == "rejected":
            message.reject()
        elif message.topic != "handled":
            raise ValueError("no such sensor")

    async def publish(topic, *, attempts, **options):
        await broker.publish(topic, f"payload of {topic}", **options)
        for _ in range(attempts):
            assert await calls.get() == topic

    async with broker:
        await publish("handled", attempts=1)
        await publish("rejected", attempts=1, content_type="text/plain")
        await publish("exhausted", attempts=3)
        await publish("failed/twice", attempts=2)
        await publish("failed/once", attempts=1, user_properties=[("unit", "°C")])
        await publish("failed/qos0", attempts=1, qos=0)
        await publish("running", attempts=1)
        await publish("queued", attempts=0)
        await asyncio.sleep(3)  # the retries become due
        assert calls.empty()
        fixture = Path(data).with_name("fixture")
        fixture.mkdir()
        (fixture / "messages.json").write_text(json.dumps(messages))
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    # Within one boot, a correction of the wall clock would also correct the recorded times.
    with mock.patch("storage.system.clock.SystemClock.boot_id", return_value="recorded"):
        asyncio.run(fill(*sys.argv[1:]))
