"""Calls of a handler between SIGTERM and the stop, while ``main`` cleans up."""

import os
import signal
from contextlib import nullcontext

import pytest

from broker_ext.testing import BackgroundBroker
from tests.broker_ext.hosting.programs import program
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.campaign, pytest.mark.linux("fork")]

COMPUTES_IN_A_POOL = """
from concurrent.futures import ProcessPoolExecutor

workers = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
has_ended = asyncio.Event()

def compute():
    print("computing")
    time.sleep(600)

@broker.handler("work", "a", reject_on=RuntimeError)
async def work(message):
    try:
        await asyncio.wrap_future(workers.submit(compute))
    finally:
        has_ended.set()

async def main():
    try:
        for payload in "123":
            await broker.publish("a", payload)
        print("published")
        await asyncio.Event().wait()
    finally:
        await has_ended.wait()
        await broker.publish("status", "stopping")

broker.run(main())
"""

PRINTS_THE_BACKLOG = """
@broker.handler("work", "a")
async def work(message):
    print("got", message.payload.decode())

async def main():
    await broker.publish("a", "last")
    await asyncio.Event().wait()

broker.run(main())
"""

WAITS_FOR_ITS_HANDLER = """
@broker.handler("work", "a", reject_on=ValueError)
async def work(message):
    print("got", int(message.payload))

async def main():
    try:
        print("running")
        await asyncio.Event().wait()
    finally:
        for payload in ["1", *["bad"] * 50, "2"]:
            await broker.publish("a", payload)
        await broker.handlers_idle()

broker.run(main())
"""


def handled(output):
    return [line.split()[1] for line in output().splitlines() if line.startswith("got ")]


@pytest.mark.parametrize("is_attached", [False, True])
def test_a_signal_that_also_ends_a_process_pool_leaves_the_backlog_in_order(tmp_path, is_attached):
    header = 'broker = DurableBroker("data", attach=True)' if is_attached else ""
    with BackgroundBroker(data=tmp_path / "data") if is_attached else nullcontext():
        with program(tmp_path, run=header + COMPUTES_IN_A_POOL) as (process, output):
            wait_until(lambda: "computing" in output() and "published" in output())
            os.killpg(process.pid, signal.SIGTERM)
            assert process.wait(TIMEOUT_S) == 0
        with program(tmp_path, run=header + PRINTS_THE_BACKLOG) as (_, output):
            wait_until(lambda: "got last" in output())
    assert handled(output) == ["1", "2", "3", "last"]


def test_main_can_wait_for_its_handler_after_the_signal_despite_bad_messages(tmp_path):
    with program(tmp_path, run=WAITS_FOR_ITS_HANDLER) as (process, output):
        wait_until(lambda: "running" in output())
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0
    assert handled(output) == ["1", "2"]
