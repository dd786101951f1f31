"""``DurableBroker.run`` in a real process: its log, its signals and its exit code."""

import re
import signal
import socket

import pytest

from tests.broker_ext.hosting.programs import listening_port, program
from tests.support.ports import is_listening
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.campaign


@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_is_a_normal_stop_and_warnings_need_no_set_up(tmp_path, stop):
    opening = "logging.getLogger('amqtt_durable').warning('look here')"
    with program(tmp_path, opening=opening) as (process, output):
        assert is_listening(listening_port(output))
        process.send_signal(signal.SIGHUP)
        process.send_signal(stop)
        assert process.wait(TIMEOUT_S) == 0
    assert re.search(r"\d\d:\d\d.* WARNING amqtt_durable: look here", output())
    assert output().endswith("closed\n")


def test_sigterm_ends_a_start_that_waits_for_a_resource(tmp_path):
    with program(tmp_path, opening="await asyncio.Event().wait()") as (process, output):
        wait_until(lambda: "opening" in output())
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0


def test_a_port_in_use_is_one_line_and_exit_code_1(tmp_path):
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        program(tmp_path, port=taken.getsockname()[1]) as (process, output),
    ):
        assert process.wait(TIMEOUT_S) == 1
    *prints, line = output().splitlines()
    assert prints == ["opening", "closed"]
    assert re.search("CRITICAL .* the broker cannot start: .*in use", line)


def test_a_resource_that_fails_ends_the_program_with_its_traceback(tmp_path):
    with program(tmp_path, opening="raise OSError('no database')") as (process, output):
        assert process.wait(TIMEOUT_S) == 1
    assert output().endswith("OSError: no database\n")


def test_the_broker_runs_in_a_thread(tmp_path):
    run = "thread = threading.Thread(target=broker.run); thread.start(); thread.join()"
    with program(tmp_path, run=run) as (_, output):
        assert is_listening(listening_port(output))


MAIN = """
async def main():
    try:
        await broker.publish("a")
        {work}
    finally:
        await broker.publish("a")
        print("ended", flush=True)

broker.run(main())
"""


def test_sigterm_cancels_main_while_the_broker_still_runs(tmp_path):
    run = MAIN.format(work="print('working', flush=True); await asyncio.Event().wait()")
    with program(tmp_path, run=run) as (process, output):
        wait_until(lambda: "working\n" in output())
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0
    assert output().endswith("ended\nclosed\n")


def test_a_second_signal_ends_a_program_that_blocks_the_event_loop(tmp_path):
    run = MAIN.format(work="print('working', flush=True); time.sleep(600)")
    with program(tmp_path, run=run) as (process, output):
        wait_until(lambda: "working\n" in output())
        process.send_signal(signal.SIGINT)
        # Repeated, because a signal that another thread receives does not interrupt the sleep.
        wait_until(lambda: process.terminate() or process.poll() is not None)
        assert process.returncode == 1


def test_an_exception_in_main_stops_the_broker_and_ends_the_program(tmp_path):
    with program(tmp_path, run=MAIN.format(work="1 / 0")) as (process, output):
        assert process.wait(TIMEOUT_S) == 1
    assert "ended\nclosed\nTraceback" in output()


@pytest.mark.unix_socket
@pytest.mark.linux("systemd")
def test_systemd_is_notified_and_a_reload_during_the_start_is_harmless(tmp_path, monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    monkeypatch.setenv("WATCHDOG_USEC", "600000000")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.settimeout(TIMEOUT_S)
        systemd.bind(str(tmp_path / "notify"))
        opening = "signal.raise_signal(signal.SIGHUP); await asyncio.sleep(0.01)"
        with program(tmp_path, opening=opening) as (process, _):
            # A ping before READY=1 would start the watchdog, which then aborts a slow start.
            assert systemd.recv(4096).startswith(b"READY=1\nSTATUS=listening on 127.0.0.1:")
            assert systemd.recv(4096) == b"WATCHDOG=1"
            process.terminate()
            assert systemd.recv(4096) == b"STOPPING=1"
            assert process.wait(TIMEOUT_S) == 0


BLOCKED_SERVE = """
from broker_ext import DurableSessionPlugin
from broker_ext.cli import configuration, running

async def block(plugin):
    print("working")
    time.sleep(600)

DurableSessionPlugin.on_broker_post_start = block
listeners = {"default": {"bind": "127.0.0.1:0"}}
running.run(configuration.serving_config({"listeners": listeners}, admin="off"))
"""


def test_a_second_signal_also_ends_serve_if_a_plugin_blocks_the_event_loop(tmp_path):
    with program(tmp_path, run=BLOCKED_SERVE) as (process, output):
        wait_until(lambda: "working\n" in output())
        wait_until(lambda: process.terminate() or process.poll() is not None)
        assert process.returncode == 1


IMPORTED_TWICE = """
broker.handler("own", "a")(print)

async def main():
    import late

if __name__ == "__main__":
    import early
    broker.run(main())
"""


def test_handlers_on_a_second_import_of_the_script_are_reported(tmp_path):
    for name in ("early", "late"):
        source = f"from main import broker\nbroker.handler('{name}', 'a')(print)"
        (tmp_path / f"{name}.py").write_text(source)
    with program(tmp_path, run=IMPORTED_TWICE) as (process, output):
        assert process.wait(TIMEOUT_S) == 0
    assert re.findall(r"handler '(\w+)' is never called", output()) == ["early", "late"]
