"""Kills a program four times during its handlers' calls, and so leaves every kind of crash mark.

Release 0.8.0 runs `python -P crashed.py KIND DATA KEYS`. The id and payload of each message are
written to fixture/messages.json, beside DATA. The first level of a topic names its handler.

redelivered-N/call: the last N kills have interrupted its first attempt, so it has N - 1 marks.
retried-N/call: has failed once, and the last N kills have interrupted its retry.
fatal/call: is a dead letter, because the first three kills have interrupted its call.
ahead/running: was interrupted by the last kill, in its redelivery. It has one mark.
ahead/marked/N: have one mark each, which was made ahead of a call that never began.
ahead/unmarked: is in flight behind those messages.
plain/...: two dead letters, a due retry, a running call and a queued message, without marks.
"""

import asyncio
import json
import os
import runpy
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path
from unittest import mock

RUNS = 4
FIRST_RUN = {"fatal": 1} | {
    f"{kind}-{crashes}": RUNS + 1 - crashes
    for kind in ("redelivered", "retried")
    for crashes in (1, 2, 3)
}
"""The run in which each of these handlers gets its only message."""
HANDLERS = [*FIRST_RUN, "ahead", "plain"]
AHEAD = ["first", "running", "marked/1", "marked/2", "marked/3", "unmarked"]
PLAIN = {"rejected": 1, "exhausted": 3, "failed": 1, "running": 1, "queued": 0}
"""How often each message is attempted."""


def protected_application(kind, data, keys):
    application = runpy.run_path(Path(__file__).with_name("handled.py"))["application"]
    acl, users = Path(data).with_name("acl"), Path(data).with_name("users")
    acl.write_text("pattern deny #\n")
    users.touch(0o600)
    return application(kind, data, keys, access={"acl_file": str(acl), "password_file": str(users)})


class Run:
    """One run of the program. Most calls hang until the kill."""

    def __init__(self, broker, number, file):
        self.broker, self.number, self.file = broker, number, file
        self.messages = json.loads(file.read_text()) if number > 1 else {}
        self.calls = Counter()
        broker.handler("witness", "#")(self.note)
        for name in HANDLERS:
            broker.handler(name, f"{name}/#", retry=[1, 1])(self.handle)

    async def note(self, message):
        """Also see the messages whose calls never begin. All handlers get the same id."""
        self.messages[message.topic] = described(message)

    async def handle(self, message):
        topic = message.topic
        self.calls[topic] += 1
        fails_once = topic.startswith("retried") and not message.dup
        if topic == "plain/rejected":
            message.reject()
        elif fails_once or topic in ("plain/exhausted", "plain/failed"):
            raise ValueError("no such sensor")
        elif not (topic == "ahead/first" and self.number == RUNS):
            await asyncio.Event().wait()

    async def called(self, topic, times):
        while self.calls[topic] < times:  # noqa: ASYNC110 - a suspect may wait 30 s for its turn
            await asyncio.sleep(0.01)

    async def publish(self, topic, *, attempts):
        await self.broker.publish(topic, f"payload of {topic}")
        await self.called(topic, attempts)

    async def crash(self):
        async with self.broker:
            for name, first_run in FIRST_RUN.items():
                if self.number == first_run:
                    attempts = 2 if name.startswith("retried") else 1
                    await self.publish(f"{name}/call", attempts=attempts)
                elif first_run < self.number < first_run + 3:
                    await self.called(f"{name}/call", 1)
            if self.number == RUNS - 1:
                for level in AHEAD:
                    await self.publish(f"ahead/{level}", attempts=0)
            elif self.number == RUNS:
                await self.called("ahead/running", 1)
                del self.messages["ahead/first"]  # its quick call has enlarged the group of marks
                for level, attempts in PLAIN.items():
                    await self.publish(f"plain/{level}", attempts=attempts)
            await asyncio.sleep(3)  # everything is committed, and the retries become due
            self.file.write_text(json.dumps(self.messages))
            os.kill(os.getpid(), signal.SIGKILL)


def described(message):
    return {"id": message.id, "payload": message.payload.decode()}


def main(kind, data, keys, run=RUNS):
    if (run := int(run)) > 1:
        earlier = [sys.executable, "-P", __file__, kind, data, keys, str(run - 1)]
        assert subprocess.run(earlier, check=False).returncode == -signal.SIGKILL
    file = Path(data).with_name("fixture") / "messages.json"
    file.parent.mkdir(exist_ok=True)
    # Within one boot, a correction of the wall clock would also correct the recorded times.
    with mock.patch("storage.system.clock.SystemClock.boot_id", return_value="recorded"):
        asyncio.run(Run(protected_application(kind, data, keys), run, file).crash())


if __name__ == "__main__":
    main(*sys.argv[1:])
