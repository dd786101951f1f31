"""An attached program in a real process."""

import os
import signal
import sys

import pytest

from broker_ext import DurableBroker
from tests.support.processes import background
from tests.support.waiting import wait_until

PROGRAM = """
import asyncio, os, time
from broker_ext import DurableBroker

broker = DurableBroker("data", attach=True)

@broker.handler("app", "s/#")
def hang(message):
    broker.publish_blocking("called", message.id, retain=True)
    time.sleep(600)

async def main():
    if not os.fork():
        broker.publish_blocking("s/1", "from a fork")
        time.sleep(600)
    await asyncio.Event().wait()

broker.run(main())
"""


@pytest.mark.campaign
@pytest.mark.unix_socket
def test_a_fork_publishes_and_does_not_hide_the_death_of_its_parent(tmp_path, monkeypatch):
    monkeypatch.setattr("broker_ext.attach.broker_side.attachments.SILENCE_S", 3600)
    server, got = DurableBroker(tmp_path / "data", bind="127.0.0.1:0"), []
    standby = DurableBroker(tmp_path / "data", attach=True)
    standby.handler("app", "s/#")(got.append)
    server.start_thread()
    with background([sys.executable, "-c", PROGRAM], cwd=tmp_path, process_group=0) as process:
        try:
            called = wait_until(lambda: server.retained("called"))
            standby.start_thread()
            process.kill()
            (message,) = wait_until(lambda: got)
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            standby.stop_thread()
            server.stop_thread()
    assert (message.id.encode(), message.payload) == (called["called"], b"from a fork")
