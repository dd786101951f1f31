"""With the recipe of the page `delayed`, a valve waters once, despite stalls and kills."""

import re
import signal
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from broker_ext.testing import BackgroundBroker
from tests.broker_ext.access.deployment import printed
from tests.support.device import Device
from tests.support.manual import PAGES, made_by
from tests.support.ports import free_port, is_listening
from tests.support.processes import START_S, background
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.thorough, pytest.mark.linux("SIGSTOP")]

REQUEST = re.search(r"`(message\.publish\(f\"water/.*?)`", (PAGES / "delayed.md").read_text())[1]
OPEN = 'message.publish(f"cmd/{valve}", "open", expiry="10s")\n'
CLOSE = 'key=valve, expiry="1d")\n'
DRY_SOIL = f"""
import os, pathlib, signal

def once(fault):
    if not (marker := pathlib.Path("fault")).exists():
        marker.touch()
        os.kill(os.getpid(), fault)

@broker.handler("soil", "dry/{{valve}}")
def soil(message):
    valve = message.params["valve"]
    {REQUEST}  # the request

broker.run()
"""


@pytest.fixture
def port(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return free_port()


def garden(port, after, fault):
    """Start garden.py with a delay of one second. After a line, it sends itself a signal once."""
    text = printed("delayed", "garden.py").partition("if __name__")[0] + DRY_SOIL
    for old, new in {
        "DurableBroker()": f"DurableBroker(bind='127.0.0.1:{port}')",
        'delay="2m"': "delay=1",
        after: f"{after}    once(signal.{fault})\n",
    }.items():
        assert text.count(old) == 1
        text = text.replace(old, new)
    Path("garden.py").write_text(text)
    return background([sys.executable, "garden.py"])


def report_dry_soil(port):
    wait_until(lambda: is_listening(port), timeout_s=START_S)
    with Device(port, "valve-7") as valve:
        valve.subscribe("cmd/valve-7")
    with Device(port, "soil", clean=True) as soil:
        soil.publish("dry/valve-7", "")
        wait_until(Path("fault").exists)
    return valve


def assert_watered_once(valve):
    with valve:
        assert valve.take(2) == [b"open", b"close"]
        valve.settle()
        assert valve.payloads == [b"open", b"close"]


def test_a_stall_that_is_longer_than_the_delay_leaves_the_valve_closed(port):
    with garden(port, OPEN, "SIGSTOP") as program:
        valve = report_dry_soil(port)
        with pytest.raises(subprocess.TimeoutExpired):
            program.wait(2)
        program.send_signal(signal.SIGCONT)
        assert_watered_once(valve)


@pytest.mark.parametrize(
    "after", ["# the request\n", OPEN, CLOSE], ids=["request", "open", "close"]
)
def test_a_kill_in_a_handler_waters_once(port, after):
    with garden(port, after, "SIGKILL") as program:
        valve = report_dry_soil(port)
        assert program.wait(TIMEOUT_S) == -signal.SIGKILL
    with garden(port, after, "SIGKILL"):
        wait_until(lambda: is_listening(port), timeout_s=START_S)
        assert_watered_once(valve)


def test_the_lamp_is_switched_off_ten_minutes_after_the_last_motion():
    commands = []
    with BackgroundBroker.of(made_by("delayed", "broker")) as running:
        running.handler("lamp", "cmd/lamp-hall")(commands.append)
        for minutes in 6, 9:
            running.publish("motion/hall", "")
            running.advance(timedelta(minutes=minutes))
        assert [one.payload for one in commands] == [b"on", b"on"]
        running.advance("1m")
        assert [one.payload for one in commands] == [b"on", b"on", b"off"]
