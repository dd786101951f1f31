"""The manual's SQLite programs keep every row when a reader extends them.

Threads that share a connection lose rows only now and then, and mostly on Python 3.12 or newer. So
these tests also look for the cause: two threads that use the connection at the same time.
"""

import asyncio
import re
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path

import pytest

from broker_ext.testing import BackgroundBroker, isolated
from interop.support.sqlite import rows
from interop.support.webhook import SECRET, post_alert
from tests.broker_ext.access.deployment import printed
from tests.support.device import Device
from tests.support.waiting import until

FILES = {"receiving": "backend.py", "embedding": "backend.py", "batches": "batches.py"}
READINGS = 40


class WatchedConnection(sqlite3.Connection):
    """A slow connection that notes a statement during another thread's statement or transaction."""

    has_overlap = False
    _is_busy = False
    _last_thread = None

    def execute(self, *arguments):
        return self._watched(super().execute, *arguments)

    def executemany(self, *arguments):
        return self._watched(super().executemany, *arguments)

    def _watched(self, method, *arguments):
        thread = threading.get_ident()
        if self._is_busy or (self.in_transaction and self._last_thread != thread):
            self.has_overlap = True
        self._is_busy, self._last_thread = True, thread
        try:
            time.sleep(0.005)
            return method(*arguments)
        finally:
            self._is_busy = False


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    def connect(file, real=sqlite3.connect, **options):
        if file in ("readings.db", "ordered.db", "alerts.db"):
            options["factory"] = WatchedConnection
        return real(file, **options)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sqlite3, "connect", connect)
    Path("broker.yaml").write_text(printed("embedding", "broker.yaml"))


def program_of(page):
    return printed(page, FILES[page])


def handler_for_meters(page):
    handler = re.search(r"@broker\.handler.*?\n\n\n", program_of(page), re.DOTALL)[0]
    return handler.replace('"readings"', '"meters"').replace("sensors/", "meters/")


def imported(text):
    names = {"__name__": "backend"}
    exec(text, names)  # noqa: S102 - the manual's own program
    return names


def stored_values(file):
    with closing(sqlite3.connect(file)) as db:
        return sorted(value for (value,) in db.execute("SELECT value FROM readings"))


def check_that_every_row_is_kept(text, *prefixes):
    """Publish readings under these prefixes, and call the program's ``route`` if there is one."""
    names = imported(text)
    with (
        BackgroundBroker.of(names["broker"]) as running,
        Device(running.port, "sensor") as sensor,
        ThreadPoolExecutor() as web_server,
    ):
        calls = []
        for n in range(READINGS):
            sensor.publish(f"{prefixes[n % len(prefixes)]}/{n}", str(n))
            if "route" in names:
                calls.append(web_server.submit(names["route"]))
        sensor.deliver("the end", b"")
        running.handlers_idle()
        assert [call.exception() for call in calls] == [None] * len(calls)
    names["db"].close()
    assert not names["db"].has_overlap
    assert stored_values("readings.db") == list(range(READINGS))


@pytest.mark.thorough
@pytest.mark.parametrize("source", FILES)
@pytest.mark.parametrize("page", FILES)
def test_a_handler_is_copied_for_a_second_topic(page, source):
    check_that_every_row_is_kept(program_of(page) + handler_for_meters(source), "sensors", "meters")


@pytest.mark.parametrize("page", ["receiving", "embedding"])
def test_the_handler_gets_concurrency(page):
    text = program_of(page).replace("reject_on=", "concurrency=10, reject_on=")
    check_that_every_row_is_kept(text, "sensors")


@pytest.mark.parametrize("page", FILES)
def test_a_web_route_rolls_back_only_its_own_transaction(page):
    route = """
from contextlib import suppress

def route():
    with suppress(KeyError), lock, db:
        db.execute("BEGIN")
        db.execute("INSERT INTO readings VALUES ('by hand', 'hall', -1, '')")
        raise KeyError("a field of the form is missing")
"""
    check_that_every_row_is_kept(program_of(page) + route, "sensors")


@pytest.mark.parametrize("page", FILES)
def test_a_row_that_violates_an_added_constraint_is_reported(page, caplog):
    text = program_of(page).replace("room, value, time", "room, value CHECK (value >= 0), time")
    names = imported(text)
    with BackgroundBroker.of(names["broker"]) as running:
        running.publish("sensors/1", -1)
        running.publish("sensors/1", "1")
        running.handlers_idle()
    names["db"].close()
    assert stored_values("readings.db") == [1]
    assert "IntegrityError for a message to 'sensors/1'" in caplog.text


def test_a_list_with_one_violation_keeps_its_good_rows_and_answers_each_once():
    text = program_of("batches").replace(
        "room, value, time", "room, value CHECK (value >= 0), time"
    )
    names = imported(text)
    good = [n for n in range(READINGS) if n != 25]
    with BackgroundBroker.of(names["broker"]) as running, Device(running.port, "heater") as heater:
        heater.subscribe("cmd/#")
        with names["lock"]:  # so that the readings arrive in a list
            for n in range(READINGS):
                running.publish(f"sensors/{n}", n if n in good else -1)
        running.handlers_idle()
        heater.texts(len(good))
    names["db"].close()
    assert stored_values("readings.db") == good
    assert [answer.topic for answer in heater.received] == [f"cmd/{n}" for n in good]


def test_the_threads_of_the_webhook_receiver_take_turns(monkeypatch):
    Path("secret").write_text(SECRET)
    monkeypatch.setattr("sys.argv", ["webhook_receiver.py", "secret"])
    names = imported((Path(__file__).with_name("examples") / "webhook_receiver.py").read_text())
    with (
        names["ThreadingHTTPServer"](("127.0.0.1", 0), names["Receiver"]) as server,
        ThreadPoolExecutor(5) as threads,
    ):
        threads.submit(server.serve_forever, 0.01)
        try:
            statuses = list(threads.map(partial(post_alert, server.server_port), range(READINGS)))
        finally:
            server.shutdown()
    names["db"].close()
    assert not names["db"].has_overlap
    assert statuses == [204] * READINGS
    assert rows("alerts.db", "SELECT count(*) FROM alerts") == [(READINGS,)]


def test_the_resource_waits_for_a_running_call_before_it_closes_the_connection():
    """Closing a connection that another thread is using can crash Python."""

    def slow_call():
        time.sleep(0.5)
        try:
            return names["db"].execute("SELECT 1").fetchall()
        finally:
            names["lock"].release()

    names = imported(program_of("embedding"))
    with ThreadPoolExecutor() as threads, BackgroundBroker.of(names["broker"]):
        names["lock"].acquire()
        call = threads.submit(slow_call)
    assert call.result() == [(1,)]


def test_the_set_up_of_the_login_function_leaves_the_handlers_database_alone():
    login = printed("users", "login.py").partition("broker = ")[0]
    check_that_every_row_is_kept(program_of("receiving") + login, "sensors")


@asynccontextmanager
async def loops(schema_change, **payloads):
    """Queue payloads under these prefixes, and yield a copy of the page's loop for each prefix."""
    text = printed("subscribe", "ordered.py")
    loop = re.search(r" +while batch := .*?message\.ack\(\)\n", text, re.DOTALL)[0]
    names = imported(f"{text}\nasync def loop(messages):\n{loop}")
    broker, coroutines = names["broker"], []
    with isolated(broker), closing(names["db"]) as db:
        db.executescript(schema_change)
        async with broker, AsyncExitStack() as stack:
            for prefix, values in payloads.items():
                messages = await stack.enter_async_context(
                    broker.subscribe(prefix, f"{prefix}/#", payload=float)
                )
                for value in values:
                    await broker.publish(f"{prefix}/1", value)
                coroutines.append(names["loop"](messages))
            tasks = [asyncio.create_task(one) for one in coroutines]
            yield tasks
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
    assert not db.has_overlap


async def test_a_failed_write_of_one_loop_acknowledges_nothing_and_leaves_another_loop_alone():
    """The trigger rolls the transaction back, as SQLite does when the database is full."""
    trigger = """
        CREATE TRIGGER full BEFORE INSERT ON readings WHEN new.value = 4
        BEGIN SELECT raise(ROLLBACK, 'full'); END
    """
    async with loops(trigger, sensors=["1", "2"], meters=["3", "4"]) as (_, meters):
        await until(meters.done)
        assert isinstance(meters.exception(), sqlite3.IntegrityError)
        await until(lambda: stored_values("ordered.db") == [1, 2])


async def test_a_loop_continues_after_a_row_that_violates_an_added_constraint():
    columns = "id PRIMARY KEY, topic, value CHECK (value >= 0)"
    table = f"DROP TABLE readings; CREATE TABLE readings ({columns})"
    async with loops(table, sensors=["1", "nan", "-1", "2"]) as (sensors,):
        await until(lambda: stored_values("ordered.db") == [1, 2])
        assert not sensors.done()
