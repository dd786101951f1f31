"""Leaves three epochs, a gap, a replayed range, a witness and running.json, and is killed.

Release 0.10.0 runs `python -P replayed.py KIND DATA KEYS`. The id and payload of each message are
written to fixture/messages.json, beside DATA and the witness. A topic begins with its handler.

repaired/N: were rejected in the first run, and replayed in the third.
rejected/N: were rejected in the first run, and not replayed.
absent/N: arrived in the second run, without their handler. A limit has skipped the oldest.
"""

import asyncio
import json
import os
import runpy
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

NAMES = ("repaired", "rejected", "absent")
HELD_MAX = 50


def keeping_application(kind, data, keys, witness, **options):
    handled = runpy.run_path(Path(__file__).with_name("handled.py"))
    return handled["application"](
        kind,
        data,
        keys,
        retain_for=handled["CENTURY_S"],
        history_filters=["#"],
        max_held_messages=HELD_MAX,
        witness_file=str(witness),
        **options,
    )


def described(message):
    return {"id": message.id, "payload": message.payload.decode()}


async def fill(kind, data, keys):
    fixture, messages = Path(data).with_name("fixture"), {}
    fixture.mkdir()

    async def note(message):
        messages[message.topic] = described(message)

    async def reject(_):
        raise ValueError("no such sensor")

    def release(function, names):
        broker = keeping_application(kind, data, keys, fixture / "witness.json")
        broker.handler("observer", "#")(note)
        for name in names:
            broker.handler(name, f"{name}/#", reject_on=ValueError)(function)
        return broker

    async def publish(name, count):
        for number in range(count):
            await broker.publish(f"{name}/{number}", f"payload {number}")
        await broker.handlers_idle()

    async with release(reject, NAMES) as broker:
        await publish("repaired", 30)
        await publish("rejected", 30)
    async with release(note, NAMES[:2]) as broker:
        await publish("absent", 2 * HELD_MAX)
        await asyncio.sleep(10)  # the limit is enforced
    async with release(note, NAMES[:2]) as broker:
        await publish("other", 1)
        command = Path(sys.executable).with_name("amqtt-durable")
        replay = [command, "replay", "repaired", "--since", "1h", "--partial", "--data", data]
        await asyncio.to_thread(subprocess.check_call, replay)
        await asyncio.sleep(6)  # everything is committed, and the witness is current
        (fixture / "messages.json").write_text(json.dumps(messages))
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    # Within one boot, a correction of the wall clock would also correct the recorded times.
    with mock.patch("storage.system.clock.SystemClock.boot_id", return_value="recorded"):
        asyncio.run(fill(*sys.argv[1:]))
