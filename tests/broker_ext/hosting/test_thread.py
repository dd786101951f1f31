"""``start_thread`` and ``stop_thread``: the broker beside synchronous code."""

import queue
import signal
import socket

import pytest
from amqtt.errors import BrokerError

from broker_ext import DurableBroker
from tests.broker_ext.hosting.programs import program
from tests.support.ports import free_port, is_listening
from tests.support.waiting import TIMEOUT_S, wait_until


def test_a_failed_start_raises_in_the_caller_and_can_be_repeated(tmp_path):
    port = free_port()
    broker = DurableBroker(tmp_path, bind=f"127.0.0.1:{port}")
    with socket.create_server(("127.0.0.1", port)), pytest.raises(BrokerError, match="in use"):
        broker.start_thread()
    broker.stop_thread()
    broker.start_thread()
    try:
        with pytest.raises(RuntimeError, match="already running"):
            broker.start_thread()
        assert is_listening(port)
    finally:
        broker.stop_thread()
    assert not is_listening(port)
    broker.stop_thread()


@pytest.mark.parametrize("error", [OSError, SystemExit])
def test_the_exception_of_a_resource_reaches_the_caller(tmp_path, error):
    broker = DurableBroker(tmp_path, bind="127.0.0.1:0")

    @broker.resource
    async def database():
        raise error("no database")
        yield

    with pytest.raises(error, match="no database"):
        broker.start_thread()


def test_the_event_loop_cannot_wait_for_its_own_stop(tmp_path):
    broker, errors = DurableBroker(tmp_path, bind="127.0.0.1:0"), queue.Queue()

    @broker.handler("stop", "a")
    async def stop(_):
        try:
            broker.stop_thread()
        except RuntimeError as error:
            errors.put(str(error))

    broker.start_thread()
    try:
        broker.publish_blocking("a")
        assert "in another thread" in errors.get(timeout=TIMEOUT_S)
    finally:
        broker.stop_thread()


OUTLIVES_MAIN = """
has_begun = threading.Event()

@broker.handler("slow", "a")
def slow(message):
    has_begun.set()
    time.sleep(0.2)
    broker.publish_blocking("b", "stored", retain=True)
    print("handled")

def web_server():
    threading.main_thread().join()
    time.sleep(0.2)
    broker.publish_blocking("a")
    has_begun.wait()

broker.start_thread()
threading.Thread(target=web_server).start()
"""


@pytest.mark.campaign
def test_the_exit_stops_the_broker_normally_after_the_programs_last_thread(tmp_path):
    with program(tmp_path, run=OUTLIVES_MAIN) as (process, output):
        assert process.wait(TIMEOUT_S) == 0
    opening, created, *rest = output().splitlines()
    assert [opening, *rest] == ["opening", "handled", "closed"]
    assert created.startswith("created a new store")


@pytest.mark.campaign
def test_ctrl_c_cancels_a_start_that_waits_for_a_resource(tmp_path):
    opening = "await asyncio.sleep(0.1); print('waiting'); await asyncio.Event().wait()"
    run = "signal.signal(signal.SIGINT, signal.default_int_handler); broker.start_thread()"
    with program(tmp_path, opening=opening, run=run) as (process, output):
        wait_until(lambda: "waiting" in output())
        process.send_signal(signal.SIGINT)
        process.wait(TIMEOUT_S)
    assert output().endswith("KeyboardInterrupt\n")
