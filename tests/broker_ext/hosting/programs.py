"""A program with a ``DurableBroker``, in a real process."""

import os
import re
import signal
import sys
from contextlib import contextmanager, suppress

from tests.support.processes import background
from tests.support.waiting import wait_until

PROGRAM = """
import asyncio, logging, multiprocessing, os, signal, threading, time
from broker_ext import DurableBroker

broker = DurableBroker("data", bind="127.0.0.1:{port}")

@broker.resource
async def pool():
    print("opening", flush=True)
    {opening}
    yield
    print("closed", flush=True)

{run}
"""


@contextmanager
def program(folder, *, port=0, opening="pass", run="broker.run()"):
    """Provide the process, and a function that returns its output. Its children end with it."""
    log = folder / "log"
    (folder / "main.py").write_text(PROGRAM.format(port=port, opening=opening, run=run))
    command = [sys.executable, "-u", "main.py"]
    with (
        log.open("w") as out,
        background(command, cwd=folder, stdout=out, stderr=out, process_group=0) as process,
    ):
        try:
            yield process, log.read_text
        finally:
            with suppress(ProcessLookupError, PermissionError):  # macOS refuses to signal zombies
                os.killpg(process.pid, signal.SIGKILL)


def listening_port(output):
    return int(wait_until(lambda: re.search(r"listening on 127\.0\.0\.1:(\d+)", output()))[1])
