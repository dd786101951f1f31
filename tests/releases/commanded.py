"""Leaves open and finished commands, and is killed.

Release 3.2.0 runs `python -P commanded.py KIND DATA KEYS`. Each command's id tells its state.
"""

import asyncio
import os
import runpy
import signal
import sys
from pathlib import Path
from unittest import mock

from paho.mqtt import client as mqtt

LASTING_S = 86_400
"""The fixture is opened with ``max_downtime=0``, so its age does not count."""


async def device(port, name, *, acknowledges=True):
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, False, manual_ack=not acknowledges)
    client.connect("127.0.0.1", port)
    client.subscribe(f"cmd/{name}", 1)
    client.loop_start()
    await asyncio.sleep(1)
    return client


async def fill(kind, data, keys):
    application = runpy.run_path(Path(__file__).with_name("handled.py"))["application"]

    async def send(name, to, **options):
        await broker.send(to, name, id=name, expiry=LASTING_S, **options)

    async with application(kind, data, keys, max_downtime=0) as broker:
        door = await device(broker.port, "door")
        stalled = await device(broker.port, "stalled", acknowledges=False)
        (await device(broker.port, "away")).disconnect()
        await asyncio.sleep(1)
        await send("delivered", "door")
        await send("replied", "door", response_topic="replies/replied")
        await send("unanswered", "door", response_topic="replies/unanswered")
        await send("in flight", "stalled")
        await send("in backlog", "away")
        await broker.publish("cmd/away", "plain")
        await send("cancelled", "away")
        await broker.cancel(id="cancelled")
        await send("queued", "away")
        await send("queued later", "away")
        await send("scheduled", "away", delay=LASTING_S)
        await broker.publish("cmd/away", "delayed", delay=LASTING_S, key="delayed")
        await send("mistyped", "dor")
        door.publish("replies/replied", "opened", 1)
        await asyncio.sleep(3)  # everything is committed
        assert stalled.is_connected()
        Path(data).with_name("fixture").mkdir()
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    # Within one boot, a correction of the wall clock would also correct the recorded times.
    with mock.patch("storage.system.clock.SystemClock.boot_id", return_value="recorded"):
        asyncio.run(fill(*sys.argv[1:]))
