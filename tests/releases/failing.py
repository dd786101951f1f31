"""Leaves waiting commands, a failing attached handler and an expired timer, and is killed.

Release 3.3.0 runs `python -P failing.py KIND DATA KEYS`. What that release has said about each
command is written to fixture/commands.json, beside DATA.
"""

import asyncio
import json
import os
import runpy
import signal
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest import mock

from broker_ext import DurableBroker

LASTING_S = 86_400
"""The fixture is opened with ``max_downtime=0``, so its age does not count."""


def durations(status):
    """Return the seconds from a command's acceptance to its later steps."""
    times = (status.sent_at, status.ended_at)
    return [time and (time - status.accepted_at).total_seconds() for time in times]


async def fill(kind, data, keys):
    application = runpy.run_path(Path(__file__).with_name("handled.py"))["application"]
    device = runpy.run_path(Path(__file__).with_name("commanded.py"))["device"]
    program = DurableBroker(data, attach=True)
    commands = {"delivered": "door", "in flight": "stalled", "offline": "new", "mistyped": "door"}

    @program.handler("orders", "orders/#", reject_on=ValueError)
    async def count(message):
        int(message.payload)

    async with application(kind, data, keys, max_downtime=0) as broker, program:
        devices = [
            await device(broker.port, "door"),
            await device(broker.port, "stalled", acknowledges=False),
        ]
        for name, to in commands.items():
            topic = {"topic": "cmd/dor"} if name == "mistyped" else {}
            await broker.send(to, name, id=name, expiry=LASTING_S, **topic)
        for number in range(4):
            await broker.publish(f"orders/{number}", "refused")
        await broker.publish("cmd/lamp", "off", delay=datetime.now(UTC) - timedelta(1), expiry=60)
        await asyncio.sleep(3)  # everything is committed
        assert all(one.is_connected() for one in devices)
        fixture = Path(data).with_name("fixture")
        fixture.mkdir()
        said = {name: durations(await broker.status(name)) for name in commands}
        (fixture / "commands.json").write_text(json.dumps(said))
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    # Within one boot, a correction of the wall clock would also correct the recorded times.
    with mock.patch("storage.system.clock.SystemClock.boot_id", return_value="recorded"):
        asyncio.run(fill(*sys.argv[1:]))
