"""A follower of the manual skips no message when a reader copies it for a second topic."""

import json
import shutil
import sqlite3
import sys
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import psycopg
import pytest

from broker_ext.client import Follower
from interop.mqtt5.mqttjs_device import MQTTJS
from interop.support.checked_resume import publish, running
from interop.support.postgresql import postgresql
from interop.support.sqlite import rows
from tests.broker_ext.access.deployment import printed
from tests.support.npm import install
from tests.support.processes import background
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.campaign

EXAMPLES = Path(__file__).with_name("examples")
FILTERS = ["sensors/#", "meters/#"]


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Program:
    """A follower in its own process.

    own_position: the text that a reader replaces in a copy, and the replacement.
    """

    def __init__(self, broker, _stack):
        self.port = broker.port

    def command(self, text):
        return [sys.executable, "-c", text]

    @contextmanager
    def start(self, topic_filter, *, has_own_position=False):
        text = self.text.replace("1883", str(self.port)).replace("sensors/#", topic_filter)
        if has_own_position:
            text = text.replace(*self.own_position)
        with (
            Path("output").open("a") as output,
            background(self.command(text), stdout=output, stderr=output) as process,
        ):
            yield process

    def count_positions(self):
        return len(self.rows("SELECT * FROM progress"))

    def payloads(self):
        return sorted(payload for (payload,) in self.rows("SELECT payload FROM readings"))


class Sqlite(Program):
    """The program of the page `followers`."""

    text = printed("followers", "backend.py")
    own_position = "follow(1,", "follow(2,"

    def rows(self, query):
        return rows("readings.db", query)

    def save_as_in_1_0_9(self, position):
        with closing(sqlite3.connect("readings.db")) as db, db:
            db.execute("CREATE TABLE progress (id PRIMARY KEY, generation, position)")
            db.execute("INSERT INTO progress VALUES (1, ?, ?)", position)


class PostgreSql(Program):
    """The example that fills a table in PostgreSQL."""

    text = (EXAMPLES / "readings.py").read_text()
    own_position = '= "readings"', '= "meters"'

    def __init__(self, broker, stack):
        super().__init__(broker, stack)
        self.database = stack.enter_context(postgresql())
        self.rows = self.database.rows

    def command(self, text):
        return [*super().command(text), str(self.port), self.database.address]

    def save_as_in_1_0_9(self, position):
        with psycopg.connect(self.database.address) as db:
            db.execute(
                "CREATE TABLE progress (name text PRIMARY KEY, generation text, position bigint)"
            )
            db.execute("INSERT INTO progress VALUES ('readings', %s, %s)", position)


class Asyncio(Program):
    """The example that prints its messages, and saves its position in a file."""

    text = (EXAMPLES / "backend_asyncio.py").read_text()
    own_position = "position.json", "meters.json"

    def count_positions(self):
        return sum(Path(name).exists() for name in self.own_position)

    def payloads(self):
        """These programs may repeat a message after a kill."""
        lines = Path("output").read_bytes().splitlines()
        return sorted({line.split()[1] for line in lines if line.startswith((b"sens", b"mete"))})

    def save_as_in_1_0_9(self, position):
        Path("position.json").write_text(json.dumps(position))


class Node(Asyncio):
    """The same example in JavaScript."""

    text = (EXAMPLES / "backend.mjs").read_text()

    def __init__(self, broker, stack):
        super().__init__(broker, stack)
        install(Path.cwd(), MQTTJS)

    def command(self, text):
        return ["node", "--input-type=module", "--eval", text]

    def save_as_in_1_0_9(self, position):
        generation, offset = position
        super().save_as_in_1_0_9({"resume-generation": generation, "resume-position": str(offset)})


@pytest.fixture
def broker(tmp_path):
    with running(tmp_path, history_filters=FILTERS) as started:
        yield started


@pytest.fixture(params=[Sqlite, PostgreSql, Asyncio, Node])
def program(request, broker):
    with ExitStack() as stack:
        yield request.param(broker, stack)


def test_a_copy_is_refused_until_it_has_its_own_position(broker, program):
    with program.start("sensors/#"):
        wait_until(lambda: program.count_positions() == 1)
        with program.start("meters/#") as copy:
            assert copy.wait(TIMEOUT_S) == 1
        assert "belongs to" in Path("output").read_text()
        with program.start("meters/#", has_own_position=True):
            wait_until(lambda: program.count_positions() == 2)
        publish(broker, b"1", topic="meters/1")
        publish(broker, b"2")
        wait_until(lambda: program.payloads() == [b"2"])
    publish(broker, b"3")
    publish(broker, b"4", topic="meters/1")
    with program.start("meters/#", has_own_position=True):
        wait_until(lambda: program.payloads() == [b"1", b"2", b"4"])
    with program.start("sensors/#"):
        wait_until(lambda: program.payloads() == [b"1", b"2", b"3", b"4"])


@pytest.mark.nightly
def test_a_follower_resumes_from_the_position_that_its_old_version_has_saved(broker, program):
    publish(broker, b"1")
    with Follower("sensors/#", port=broker.port) as follower:
        program.save_as_in_1_0_9(follower.position)
    publish(broker, b"2")
    with program.start("sensors/#"):
        wait_until(lambda: program.payloads() == [b"2"])


def test_a_copy_of_the_warehouse_is_refused_until_it_has_its_own_position(tmp_path):
    def write_copy(number):
        text = Path("warehouse.py").read_text()
        Path("meters.py").write_text(text.replace('1, "sensors/#"', f'{number}, "meters/#"'))

    def serving(*modules):
        plugins = {f"{module}.Warehouse": {"database": "warehouse.db"} for module in modules}
        return running(tmp_path, plugins, history_filters=FILTERS)

    def wait_for(table, column, *values):
        query = f"SELECT {column} FROM {table} ORDER BY 1"  # noqa: S608
        wait_until(lambda: rows("warehouse.db", query) == [(value,) for value in values])

    shutil.copy(EXAMPLES / "warehouse.py", tmp_path)
    with serving("warehouse"):
        wait_for("position", "id", 1)
    write_copy(1)
    with serving("warehouse", "meters") as broker:
        wait_until(
            lambda: "NUMBER 1 belongs to the follower of sensors/#" in broker.log.read_text()
        )
    shutil.rmtree("__pycache__", ignore_errors=True)  # the next copy has the same size
    write_copy(2)
    with serving("warehouse", "meters"):
        wait_for("position", "id", 1, 2)
    with serving("meters") as broker:
        publish(broker, b"1")
        publish(broker, b"2", topic="meters/1")
        wait_for("readings", "payload", b"2")
    with serving("warehouse", "meters"):
        wait_for("readings", "payload", b"1", b"2")
