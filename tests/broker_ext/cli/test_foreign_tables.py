"""The refusal of a table that another program has added names a remedy that loses nothing."""

import sqlite3
from contextlib import closing

import pytest

from broker_ext.testing import BackgroundBroker
from storage.api.errors import StoreCorrupt
from storage.rows.meta import Applied
from tests.storage.engine.raw import Files
from tests.support.device import Device
from tests.support.processes import run

pytestmark = pytest.mark.thorough


@pytest.fixture
def data(tmp_path):
    with BackgroundBroker(data=tmp_path / "data") as broker:
        with Device(broker.port, "valve") as valve:
            valve.subscribe("orders")
        with Device(broker.port, "office", clean=True) as office:
            office.deliver("orders", b"close")
    return tmp_path / "data"


def execute(data, script):
    with closing(sqlite3.connect(data / "history.sqlite")) as console:
        console.executescript(script)


@pytest.mark.parametrize("script", ["ANALYZE", "CREATE TABLE replicator_position (id INTEGER)"])
def test_each_refusal_names_the_repair_that_keeps_the_messages(data, script):
    execute(data, script)
    backup = ("backup", str(data.parent / "backup"))
    for command in [("serve", "--bind", "127.0.0.1:0"), backup, ("check",)]:
        ended = run(*command, "--data", str(data))
        said = ended.out + ended.err
        assert ended.code == 1
        assert "`amqtt-durable check --repair`, which keeps all sessions and messages" in said
        assert f"{data}:" in said
        assert "restore" not in said.lower()
        assert "start empty" not in said
    assert run("check", "--repair", "--data", str(data)).code == 0
    with BackgroundBroker(data=data) as broker, Device(broker.port, "valve") as valve:
        assert valve.session_present
        assert valve.take(1) == [b"close"]


def test_no_lossless_repair_is_promised_if_a_table_is_missing(data):
    execute(data, "ANALYZE; DROP TABLE history")
    for command in [("serve", "--bind", "127.0.0.1:0"), ("check",)]:
        ended = run(*command, "--data", str(data))
        said = ended.out + ended.err
        assert ended.code == 1
        assert "a backup" in said
        assert "keeps all" not in said


async def test_a_replica_is_not_sent_to_the_repair_and_opens_after_a_drop(data):
    files, position = Files("sqlite", data), Applied(7, bytes(16))
    files.alter(position.write)
    execute(data, "ANALYZE")
    store = files.start()
    with pytest.raises(StoreCorrupt, match=r"table 'sqlite_stat1'.*DROP the addition"):
        await store.open_replica()
    assert "--repair" not in run("check", "--data", str(data)).out
    execute(data, "DROP TABLE sqlite_stat1; DROP TABLE IF EXISTS sqlite_stat4")
    applied, log = await store.open_replica()
    await store.close()
    assert (applied, log.head) == (position, 1)
