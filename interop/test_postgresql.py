"""`examples/readings.py` stores each reading once, although a program or the database is killed."""

import json
import re
import sys
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest

from interop.support.checked_resume import command, publish, running
from interop.support.postgresql import postgresql
from tests.support.processes import background
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.campaign

EXAMPLE = Path(__file__).parent / "examples" / "readings.py"


@contextmanager
def example(port, database, *flags):
    with background([sys.executable, EXAMPLE, str(port), database.address, *flags]) as process:
        yield process


@pytest.mark.nightly
def test_each_reading_is_stored_once_across_kills_of_backend_broker_and_database(tmp_path):
    sent = []

    def send(count):
        readings = [b"\xff\0%d" % n for n in range(len(sent), len(sent) + count)]
        publish(broker, *readings)
        sent.extend(readings)

    def stored():
        return [payload for (payload,) in database.rows("SELECT payload FROM readings")]

    with postgresql() as database, running(tmp_path) as broker:
        with example(broker.port, database):  # killed before its first row
            wait_until(lambda: database.rows("SELECT * FROM progress"))
        send(2500)
        with example(broker.port, database):  # killed in its backlog
            wait_until(stored)
        with example(broker.port, database) as backend:
            send(200)
            broker.kill()
            broker.start()
            send(200)
            database.crash()
            send(200)
            assert backend.wait(TIMEOUT_S) != 0
        database.start()
        with example(broker.port, database), example(broker.port, database):  # twice, by mistake
            send(200)
            wait_until(lambda: sent[-1] in stored())
        assert sorted(stored()) == sorted(sent)
        assert len(database.rows("SELECT DISTINCT xmin::text FROM readings")) < len(sent) / 10


def overflow(broker, folder):
    """Publish 600 readings, of which `max_messages: 200` deletes the oldest."""

    def history():
        return json.loads(command("history", "--json", "--data", f"{folder}/amqtt-durable-data"))

    for first in range(0, 600, 20):
        publish(broker, *(b"%d" % n for n in range(first, first + 20)))
    wait_until(lambda: history()["messages"] <= 200)  # limits are enforced periodically
    broker.kill()
    broker.start()


@pytest.mark.nightly
def test_after_a_gap_the_example_exits_or_continues_with_the_oldest_stored_reading(tmp_path):
    def stored():
        return sorted(int(payload) for (payload,) in database.rows("SELECT payload FROM readings"))

    with postgresql() as database, running(tmp_path, max_messages=200) as broker:
        with example(broker.port, database):
            wait_until(lambda: database.rows("SELECT * FROM progress"))
        overflow(broker, tmp_path)
        with example(broker.port, database) as backend:
            assert backend.wait(TIMEOUT_S) != 0
        with example(broker.port, database, "--skip-gaps"):
            wait_until(lambda: 599 in stored())
        assert 0 < stored()[0] <= 500
        assert stored() == list(range(stored()[0], 600))


def test_skipping_a_gap_leaves_the_position_of_a_second_follower_alone(tmp_path, capfd):
    def position_of(name):
        return dict(database.rows("SELECT name, position FROM progress")).get(name)

    with postgresql() as database, running(tmp_path, max_messages=200) as broker:
        with example(broker.port, database):
            wait_until(lambda: position_of("readings") is not None)
        database.rows("INSERT INTO progress SELECT 'meters', generation, 1 FROM progress")
        overflow(broker, tmp_path)
        with example(broker.port, database, "--skip-gaps"):
            wait_until(lambda: position_of("readings") >= 600)
        assert "skipping" in capfd.readouterr().err
        assert position_of("meters") == 1


def test_readings_received_just_before_a_gap_are_stored(tmp_path, capfd):
    def stored():
        return [int(payload) for (payload,) in database.rows("SELECT payload FROM readings")]

    with (
        postgresql() as database,
        running(tmp_path, max_messages=200) as broker,
        example(broker.port, database, "--skip-gaps"),
    ):
        wait_until(lambda: database.rows("SELECT * FROM progress"))
        with psycopg.connect(database.address) as maintenance:
            maintenance.execute("LOCK readings")
            publish(broker, b"0")
            wait_until(lambda: database.rows("SELECT 1 FROM pg_locks WHERE NOT granted"))
            for first in range(1, 1001, 50):
                publish(broker, *(b"%20000d" % n for n in range(first, first + 50)))
        wait_until(lambda: 1000 in stored())
        gaps = re.findall(r"skipping .* position (\d+), floor (\d+)", capfd.readouterr().err)
        assert gaps
        assert len(stored()) + sum(int(floor) - int(position) for position, floor in gaps) == 1001
