"""``multiprocessing`` in a program that runs the broker."""

import multiprocessing
import os
import signal
from pathlib import Path

import pytest

from broker_ext import DurableBroker
from broker_ext.testing import BackgroundBroker
from storage.api.errors import StoreLocked
from storage.disk.lock import DirectoryLock
from tests.broker_ext.hosting.programs import listening_port, program
from tests.support.device import Device
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.campaign, pytest.mark.linux("fork")]

TERMINATES_WORKERS = """
fork = multiprocessing.get_context("fork")

def publish():
    broker.publish_blocking("b")

def port():
    return broker.port

def kick():
    plugin.kick("camera")

@broker.handler("work", "a")
def work(message):
    global plugin
    plugin = broker.plugin
    for _ in range(10):
        child = fork.Process(target=time.sleep, args=[600])
        child.start()
        child.terminate()
        child.join()
    with fork.Pool(1) as pool:
        pool.apply_async(publish, error_callback=print).wait()
        pool.apply_async(kick, error_callback=print).wait()
        print("the child has port", pool.apply(port))

async def main():
    await broker.publish("a")
    await broker.handlers_idle()
    print("finished")

broker.run(main())
"""

KEEPS_A_WORKER = """
def work():
    print("working")
    time.sleep(600)

@broker.handler("work", "a")
async def start_worker(message):
    multiprocessing.get_context("fork").Process(target=work, daemon=True).start()

broker.run()
"""


def test_a_child_ends_at_sigterm_and_can_read_the_port_but_neither_publish_nor_kick(tmp_path):
    with program(tmp_path, run=TERMINATES_WORKERS) as (process, output):
        assert process.wait(TIMEOUT_S) == 0
    assert output().count("the broker runs in the parent process") == 2
    assert f"the child has port {listening_port(output)}\n" in output()
    assert output().endswith("finished\nclosed\n")


def test_a_child_keeps_neither_the_lock_nor_the_port_nor_a_connection(tmp_path):
    with (
        program(tmp_path, port=free_port(), run=KEEPS_A_WORKER) as (process, output),
        Device(listening_port(output), "camera") as camera,
    ):
        camera.deliver("a", b"")
        wait_until(lambda: "working\n" in output())
        camera.deliver("the/parent/still/serves", b"")
        with pytest.raises(StoreLocked):
            DirectoryLock(tmp_path / "data").acquire()
        process.kill()
        process.wait()
        camera.wait_until_closed()
        with BackgroundBroker(data=tmp_path / "data", port=camera.port):
            assert camera.connect().session_present


def test_ctrl_c_ends_the_program_and_its_daemon_without_a_traceback(tmp_path):
    with program(tmp_path, run=KEEPS_A_WORKER) as (process, output):
        with Device(listening_port(output), "camera") as camera:
            camera.deliver("a", b"")
        wait_until(lambda: "working\n" in output())
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 0
    assert "Traceback" not in output()


def touch(message):
    Path(message.payload.decode()).touch()


async def publish_once(broker, path):
    await broker.publish("a", str(path))
    await broker.handlers_idle()


def run_once(broker, path):
    broker.run(publish_once(broker, path))


def test_a_spawned_process_runs_a_pickled_broker_with_its_handlers(tmp_path):
    broker = DurableBroker(tmp_path / "data", bind="127.0.0.1:0")
    broker.handler("touch", "a")(touch)
    spawn = multiprocessing.get_context("spawn")
    child = spawn.Process(target=run_once, args=[broker, tmp_path / "handled"], daemon=True)
    child.start()
    child.join(TIMEOUT_S)
    assert (child.exitcode, (tmp_path / "handled").exists()) == (0, True)
