"""Real gunicorn servers, from a wheel, go through rolling deploys and rollbacks of their filters.

Both servers recycle their workers during each overlap, while a device publishes without a pause.
``ROLLING_DEPLOYS`` sets the number of overlaps with ``--preload``, and the number without.
"""

import os
import random
import re
import signal
import sqlite3
import sys
import threading
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from urllib.request import urlopen

import pytest

from broker_ext.admin.client import call
from interop.support.web_readings import TIMEOUT_S, install_wheel
from tests.support.device import Device
from tests.support.ports import free_port, is_listening
from tests.support.processes import background
from tests.support.waiting import wait_until

DEPLOYS = int(os.environ.get("ROLLING_DEPLOYS", "10"))
WORKERS = 2
VERSIONS = [("sensors",), ("sensors", "meters"), ("sensors", "valves")]
"""The first topic levels of each version's filters."""
PROGRAM = """
import os, sqlite3
from contextlib import closing
from fastapi import FastAPI
from broker_ext import DurableBroker

broker = DurableBroker("data", attach=True)
app = FastAPI(lifespan=broker.lifespan)

@broker.handler("readings", *os.environ["FILTERS"].split())
def store(message):
    with closing(sqlite3.connect("readings.db", timeout=60)) as db, db:
        row = message.id, int(message.payload), os.getppid()
        db.execute("INSERT OR IGNORE INTO readings VALUES (?, ?, ?)", row)

@app.get("/")
async def index():
    return "ok"
"""

pytestmark = [pytest.mark.campaign, pytest.mark.nightly, pytest.mark.unix_socket]


class Server:
    """A gunicorn master with its workers."""

    def __init__(self, site, levels):
        self.levels, self._port = levels, free_port()
        self._log = site.folder / f"gunicorn-{self._port}.log"
        options = f"-b 127.0.0.1:{self._port} -w {WORKERS} -t {TIMEOUT_S} --max-requests 1"
        options += f" -k uvicorn_worker.UvicornWorker {site.preload}"
        command = ["-m", "gunicorn", "web:app", *options.split()]
        filters = " ".join(f"{level}/#" for level in levels)
        self.process = site.spawn(command, self._log, FILTERS=filters)
        self._starts = 0
        self._wait_for_workers(WORKERS)

    def _wait_for_workers(self, more):
        self._starts += more
        wait_until(
            lambda: self._log.read_text().count("startup complete") >= self._starts,
            f"a worker does not start: see {self._log}",
            timeout_s=TIMEOUT_S,
        )

    def recycle_a_worker(self):
        urlopen(f"http://127.0.0.1:{self._port}", timeout=TIMEOUT_S).close()
        self._wait_for_workers(1)

    def reload(self):
        self.process.send_signal(signal.SIGHUP)
        self._wait_for_workers(WORKERS)


class Site:
    """The broker, the database and a device.

    sent: the numbers of the readings that must have a row.
    """

    def __init__(self, folder, preload, stack):
        self.folder, self.preload, self._stack = folder, preload, stack
        self._packages, self._port = install_wheel(folder / "packages"), free_port()
        self._numbers, self.sent = count(), []
        (folder / "web.py").write_text(PROGRAM)
        self.query("CREATE TABLE readings (id PRIMARY KEY, number, server)")
        self._serve()
        self._device = stack.enter_context(Device(self._port, "sensor", reconnects=True))

    def spawn(self, arguments, log, **variables):
        variables |= {"PYTHONPATH": str(self._packages), "HOME": str(self.folder)}
        with log.open("w") as file:
            options = {"cwd": self.folder, "env": os.environ | variables, "stderr": file}
            running = background([sys.executable, *arguments], process_group=0, **options)
            process = self._stack.enter_context(running)
        self._stack.callback(kill_workers, process)
        return process

    def _serve(self):
        command = [self._packages / "bin" / "amqtt-durable", "serve", "--data", "data"]
        command += ["--admin", "off", "--bind", f"127.0.0.1:{self._port}"]
        self._broker = self.spawn(command, self.folder / "broker.log")
        wait_until(lambda: is_listening(self._port), timeout_s=TIMEOUT_S)

    def restart_broker(self):
        stop(self._broker)
        self._serve()
        wait_until(lambda: self._device.is_online)

    def install_patch_release(self):
        """Later processes have the same code under the next patch version, which is returned."""
        (metadata,) = self._packages.glob("*.dist-info/METADATA")
        text = metadata.read_text()
        line = re.search(r"(?m)^Version: (\d+\.\d+)\.(\d+).*", text)
        version = f"{line[1]}.{int(line[2]) + 1}"
        metadata.write_text(text.replace(line[0], f"Version: {version}"))
        return version

    def query(self, statement, *values):
        with closing(sqlite3.connect(self.folder / "readings.db", timeout=TIMEOUT_S)) as db:
            return [row[0] for row in db.execute(statement, values)]

    def publish(self, level):
        self.sent.append(number := next(self._numbers))
        self._device.deliver(f"{level}/1", number)
        return number

    def handled_by(self, level):
        """Publish a reading, and return the pid of the server that has stored the reading."""
        number, statement = self.publish(level), "SELECT server FROM readings WHERE number = ?"
        return wait_until(lambda: self.query(statement, number), f"{level} has no row")[0]

    @contextmanager
    def streaming(self):
        """Publish readings that each version wants."""

        def run():
            while not has_ended.wait(0.05):
                self.publish("sensors")

        has_ended, thread = threading.Event(), threading.Thread(target=run)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()

    def check(self, *servers):
        """One of these servers runs the handler, with all its filters. Returns that server."""
        running = {one.process.pid: one for one in servers}[self.handled_by("sensors")]
        for level in running.levels:
            assert self.handled_by(level) == running.process.pid
        return running


def stop(process):
    process.terminate()
    assert process.wait(TIMEOUT_S) == 0


def kill_workers(process):
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def overlap(site, old, step, chance):
    """Run a new version beside the old server, and return the server that remains."""
    new = Server(site, chance.choice([one for one in VERSIONS if one != old.levels]))
    remaining, leaving = (old, new) if step % 2 else (new, old)
    has_run = {old}

    def check():
        """Once the remaining version's filters have begun, they collect whoever has the handler."""
        has_run.add(site.check(old, new))
        for level in remaining.levels if remaining in has_run else ():
            site.publish(level)

    with site.streaming():
        for server in (old, chance.choice([old, new]), chance.choice([old, new])):
            server.recycle_a_worker()
            check()
    if step % 3 == 0:
        site.restart_broker()  # without the stream, because a device's resend is a new message
        check()
    with site.streaming():
        if step % 4 == 1:
            old.reload()  # as in gunicorn's own rollback
        stop(leaving.process)
        return site.check(remaining)


@pytest.mark.timeout(120 + 120 * DEPLOYS)
@pytest.mark.parametrize("preload", ["--preload", ""], ids=["preload", "plain"])
def test_the_handler_always_runs_again_and_each_reading_has_one_row(tmp_path, preload):
    chance = random.Random(preload)  # noqa: S311
    with ExitStack() as stack:
        site = Site(tmp_path, preload, stack)
        server = Server(site, VERSIONS[0])
        for step in range(DEPLOYS):
            if step == 2:
                assert site.install_patch_release() != call(tmp_path / "data", "about")["version"]
            server = overlap(site, server, step, chance)
        site.check(server)
        assert site.query("SELECT number FROM readings ORDER BY number") == sorted(site.sent)
        assert call(tmp_path / "data", "problems")["problems"] == []
        print(f"{DEPLOYS} overlaps, {len(site.sent):,} readings")
