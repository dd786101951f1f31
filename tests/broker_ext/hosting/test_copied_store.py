"""A program that copies its own data directory loses nothing when another process opens it."""

import sqlite3
from contextlib import closing

import pytest

from broker_ext.testing import BackgroundBroker
from tests.broker_ext.hosting.programs import listening_port, program
from tests.support.device import Device
from tests.support.processes import run
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.campaign, pytest.mark.linux("locks of an open file description")]

CHORES = """
import shutil

@broker.handler("copy", "copy")
def copy(message):
    shutil.copytree("data", "copy", ignore=shutil.ignore_patterns("*.sock"))
    print("copied")

def work():
    print("working")
    time.sleep(600)

@broker.handler("fork", "fork")
async def fork(message):
    multiprocessing.get_context("fork").Process(target=work, daemon=True).start()

broker.run()
"""


def query(data):
    with closing(sqlite3.connect(data / "history.sqlite")) as console:
        console.execute("SELECT count(*) FROM meta").fetchall()


def back_up(data):
    ended = run("backup", str(data.parent / "backup"), "--data", str(data))
    assert ended.code == 0, ended.err


@pytest.mark.parametrize("visit", [query, back_up])
def test_messages_after_a_copy_and_a_visit_survive_a_kill(tmp_path, visit):
    data = tmp_path / "data"
    with program(tmp_path, run=CHORES) as (process, output):
        with Device(listening_port(output), "valve") as valve:
            valve.subscribe("orders")
        with Device(valve.port, "office", clean=True) as office:
            office.deliver("orders", b"before")
            office.deliver("copy", b"")
            wait_until(lambda: "copied" in output())
            visit(data)
            assert (data / "history.sqlite-wal").exists()
            office.deliver("orders", b"after")
        process.kill()
        process.wait()
    with BackgroundBroker(data=data) as broker, Device(broker.port, "valve") as valve:
        assert valve.session_present
        assert valve.take(2) == [b"before", b"after"]


def test_a_child_keeps_no_lock_of_the_database_after_a_kill(tmp_path):
    with program(tmp_path, run=CHORES) as (process, output):
        with Device(listening_port(output), "office") as office:
            office.deliver("fork", b"")
        wait_until(lambda: "working\n" in output())
        process.kill()
        process.wait()
        assert (tmp_path / "data" / "history.sqlite-wal").exists()
        query(tmp_path / "data")  # only the last user of a database deletes the log
        assert not (tmp_path / "data" / "history.sqlite-wal").exists()
