"""Backup, restore, migration and repair, with real broker processes, commands and clients."""

import json
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from typer.testing import CliRunner

from broker_ext.cli import app
from storage.maintenance.backup import MANIFEST
from storage.maintenance.files import Kind, database_file, open_database
from storage.maintenance.inspect import inspect
from storage.rows.kv import U64, Space, WriteTxn
from storage.rows.names import key_of
from storage.rows.records import ConsumerRow
from tests.storage.maintenance.stores import Files
from tests.support.cases import nightly_except
from tests.support.device import Device
from tests.support.processes import Ended, Serving, run, serving
from tests.support.publishers import Flood, publish

pytestmark = pytest.mark.campaign


@contextmanager
def broker(
    data: Path, kind: str, *, on_change: str = "resume", durability: str = "os"
) -> Iterator[Serving]:
    """A broker process on a data directory; killed when the block ends."""
    config = data.parent / f"{on_change}.yaml"
    config.write_text(
        f"plugins: {{broker_ext.DurableSessionPlugin: {{on_generation_change: {on_change}}}}}"
    )
    with serving(
        *("--config", str(config), "--data", str(data), "--bind", "127.0.0.1:0"),
        *("--store", kind, "--durability", durability),
    ) as process:
        yield process


def offline_session(process: Serving, client_id: str, topic_filter: str) -> None:
    """Create a persistent session with this subscription, and disconnect."""
    with Device(process.port, client_id) as client:
        client.subscribe(topic_filter)


def present(process: Serving, client_id: str) -> bool:
    with Device(process.port, client_id) as client:
        return client.session_present


def ok(ended: Ended) -> Ended:
    assert ended.code == 0, ended.err
    assert "Traceback" not in ended.err
    return ended


def counts(data: Path) -> dict[str, object]:
    found: dict[str, object] = json.loads(ok(run("check", "--data", str(data), "--json")).out)
    return found


# --------------------------------------------------------------------------------- backup


@pytest.mark.parametrize("durability", nightly_except(["fsync"], ["os", "fsync"]))
def test_a_backup_under_load_is_consistent_and_does_not_stop_the_broker(
    tmp_path: Path, kind: Kind, durability: str
) -> None:
    data = tmp_path / "data"
    with broker(data, kind, durability=durability) as process:
        offline_session(process, "sleeper", "flood")
        flood = Flood(process, b"flood")
        flood.start()
        heads = []
        for number in range(3):
            flood.wait_for(flood.acked + 2000)
            acked_before = flood.acked
            target = tmp_path / f"backup-{number}"
            ended = ok(run("backup", str(target), "--data", str(data)))
            assert "the copy is intact" in ended.out
            acked_after = flood.acked
            assert acked_after > acked_before, "the broker went on meanwhile"
            head = json.loads((target / MANIFEST).read_text())["head"]
            assert head >= acked_before
            heads.append(head)
        flood.wait_for(flood.acked + 2000)
        flood.stop()
        assert flood.error is None
        assert heads == sorted(set(heads))
        assert process.signal(signal.SIGTERM) == 0
        lines = process.err.read().splitlines()
        warnings = [
            line for line in lines if " INFO " not in line and not line.endswith(": created")
        ]
        assert warnings == []
    for number, head in enumerate(heads):
        found = inspect(tmp_path / f"backup-{number}")
        assert found.violations == []
        assert found.log is not None
        assert found.log.messages == head


def test_a_backup_has_the_qos0_messages_from_just_before_the_command(tmp_path: Path) -> None:
    data, target = tmp_path / "data", tmp_path / "backup"
    with broker(data, "sqlite") as process, Device(process.port, "sensor") as sensor:
        for count in (1, 2):  # a periodic commit may store one message by chance
            sensor.paho.publish(f"state/{count}", "on", qos=0, retain=True).wait_for_publish(10)
            ended = CliRunner().invoke(app, ["backup", str(target), "--data", str(data)])
            assert ended.exit_code == 0, ended.output
            assert inspect(target).rows["retained"][0] == count
            shutil.rmtree(target)


def test_a_backup_of_a_broker_that_was_killed_has_what_it_acknowledged(
    tmp_path: Path, kind: Kind
) -> None:
    data = tmp_path / "data"
    with broker(data, kind) as process:
        offline_session(process, "sleeper", "t")
        publish(process, "t", b"1", b"2", b"3")
    ok(run("backup", str(tmp_path / "backup"), "--data", str(data)))
    ok(run("restore", str(tmp_path / "backup"), "--data", str(tmp_path / "new")))
    with broker(tmp_path / "new", kind) as process, Device(process.port, "sleeper") as client:
        assert client.session_present
        assert client.take(3) == [b"1", b"2", b"3"]


# ------------------------------------------------------------------ restore, copy, sidecar


def move_ahead(data: Path, kind: Kind, client_id: bytes) -> None:
    """Give a session a position that the log does not reach."""
    database = open_database(database_file(data, kind), kind)

    def work(txn: WriteTxn) -> None:
        packed_id = txn.get(Space.CLIENT, key_of(client_id)) or b""
        number = int.from_bytes(packed_id, "big")
        record = ConsumerRow.unpack(number, txn.get(Space.CONSUMER, packed_id) or b"")
        record.cursor += 1000
        txn.put(Space.CONSUMER, U64.pack(number), record.pack())

    database.write(work)
    database.close()


def test_a_restore_resumes_backed_up_sessions_unless_they_are_ahead_of_the_history(
    tmp_path: Path, kind: Kind
) -> None:
    data, backup = tmp_path / "data", tmp_path / "backup"
    with broker(data, kind) as process:
        offline_session(process, "within", "t")
        offline_session(process, "ahead", "t")
        publish(process, "t", b"1", b"2")
        ok(run("backup", str(backup), "--data", str(data)))
        offline_session(process, "later", "t")
        publish(process, "t", b"3")
        refused = run("restore", str(backup), "--data", str(data), "--force")
        assert refused.code == 1
        assert refused.err.splitlines()[-1] == (
            f"amqtt-durable: {data} is in use by process {process.process.pid}: "
            "stop the broker first"
        )
    refused = run("restore", str(backup), "--data", str(data))
    assert refused.code == 1
    assert "--force moves that database" in refused.err
    ok(run("restore", str(backup), "--data", str(data), "--force"))
    (kept,) = data.glob("replaced-*")
    move_ahead(data, kind, b"ahead")
    with broker(data, kind) as process:
        publish(process, "t", b"new")
        with Device(process.port, "within") as client:
            assert client.session_present
            assert client.take(3) == [b"1", b"2", b"new"]
        with Device(process.port, "ahead") as client:
            assert not client.session_present
            assert client.is_quiet()
        assert not present(process, "later")
        assert present(process, "within")  # it is bound to the new generation
    with broker(kept, kind) as process, Device(process.port, "within") as client:
        assert client.session_present
        assert client.take(3) == [b"1", b"2", b"3"]  # what was replaced is all there


def test_a_restore_resets_sessions_with_on_generation_change_reset(
    tmp_path: Path, kind: Kind
) -> None:
    data, backup = tmp_path / "data", tmp_path / "backup"
    with broker(data, kind) as process:
        offline_session(process, "within", "t")
        publish(process, "t", b"1")
        ok(run("backup", str(backup), "--data", str(data)))
    ok(run("restore", str(backup), "--data", str(data), "--force"))
    with broker(data, kind, on_change="reset") as process:
        with Device(process.port, "within") as client:
            assert not client.session_present
            assert client.is_quiet()
            client.subscribe("t")
            publish(process, "t", b"2")
            assert client.take(1) == [b"2"]  # its PUBACK shows that it has read the CONNACK
            assert client.is_quiet()
        assert present(process, "within")  # the fresh session is of this generation


@pytest.mark.parametrize("what", ["copied", "sidecar deleted"])
def test_a_copy_and_a_lost_sidecar_each_start_a_new_generation(
    tmp_path: Path, kind: Kind, what: str
) -> None:
    data = tmp_path / "data"
    with broker(data, kind) as process:
        offline_session(process, "lenient", "t")
        offline_session(process, "strict", "t")
        publish(process, "t", b"1")
        assert process.signal(signal.SIGTERM) == 0
    if what == "copied":
        shutil.copytree(data, tmp_path / "copy")
        data = tmp_path / "copy"
    else:
        (data / f"{database_file(data, kind).name}.identity.json").unlink()
    assert counts(data)["mints"]
    with broker(data, kind) as process, Device(process.port, "lenient") as client:
        assert client.session_present
        assert client.take(1) == [b"1"]
    with broker(data, kind, on_change="reset") as process:
        assert not present(process, "strict")
        assert present(process, "lenient")  # it was bound to this generation


# ------------------------------------------------------------------------------ migration


def test_sessions_resume_after_a_migration(tmp_path: Path, kind: Kind) -> None:
    data = tmp_path / "data"
    other = "sqlite" if kind == "lmdb" else "lmdb"
    arguments = ("migrate", "--from", kind, "--to", other, "--data", str(data))
    with broker(data, kind) as process:
        offline_session(process, "sleeper", "t")
        publish(process, "t", b"1", b"2")
        refused = run(*arguments)
        assert refused.code == 1
        assert "stop the broker first" in refused.err
        assert process.signal(signal.SIGTERM) == 0
    ended = ok(run(*arguments))
    assert f"configure `store: {other}`" in ended.out
    assert counts(data)["kind"] == other
    with broker(data, other) as process, Device(process.port, "sleeper") as client:
        assert client.session_present
        assert client.take(2) == [b"1", b"2"]


# ---------------------------------------------------------------------------------- check


def test_after_a_repair_only_sessions_that_lost_messages_are_reset(
    tmp_path: Path, kind: Kind
) -> None:
    files = Files(tmp_path, kind)
    data = files.data
    with broker(data, kind) as process:
        offline_session(process, "on-a", "a")
        offline_session(process, "on-b", "b")
        with Device(process.port, "has-a") as client:
            client.subscribe("a")
            publish(process, "a", b"a1")
            assert client.take(1) == [b"a1"]
        publish(process, "b", b"b1")
        publish(process, "a", b"a2")
        refused = run("check", "--data", str(data))
        assert refused.code == 1
        assert "take a backup of it and check that" in refused.err
    assert ok(run("check", "--data", str(data))).out.startswith(f"{kind} store in {data}: intact")
    files.flip_block(1, -1)
    ended = run("check", "--data", str(data))
    assert ended.code == 1
    assert "entry 1 is damaged" in ended.out
    ended = ok(run("check", "--repair", "--data", str(data)))
    assert "'on-a': messages that it had not received are gone, up to 1" in ended.out
    assert "'on-b'" not in ended.out
    ok(run("check", "--data", str(data)))
    with broker(data, kind, on_change="reset") as process:
        with Device(process.port, "on-a") as client:
            assert not client.session_present
        with Device(process.port, "on-b") as client:
            assert client.session_present
            assert client.take(1) == [b"b1"]
        with Device(process.port, "has-a") as client:
            assert client.session_present
            assert client.take(1) == [b"a2"]


def test_a_file_that_cannot_be_opened_stops_the_broker_until_it_is_repaired(
    tmp_path: Path, kind: Kind
) -> None:
    files = Files(tmp_path, kind)
    with broker(files.data, kind) as process:
        offline_session(process, "sleeper", "t")
        publish(process, "t", b"1")
        assert process.signal(signal.SIGTERM) == 0
    files.database.write_bytes(b"")
    refused = run("serve", "--data", str(files.data), "--store", kind, "--bind", "127.0.0.1:0")
    assert refused.code == 1
    assert run("check", "--data", str(files.data)).code == 1
    ok(run("check", "--repair", "--data", str(files.data)))
    with broker(files.data, kind) as process, Device(process.port, "sleeper") as client:
        assert not client.session_present
        client.subscribe("t")
        publish(process, "t", b"2")
        assert client.take(1) == [b"2"]


def test_a_store_can_be_replaced_twice_in_one_second(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with broker(data, "sqlite"):
        pass
    ways = [("sqlite", "lmdb"), ("lmdb", "sqlite")] * 2
    for source, target in ways:
        done = CliRunner().invoke(
            app, ["migrate", "--from", source, "--to", target, "--data", str(data)]
        )
        assert done.exit_code == 0, done.output
    assert len(list(data.glob("replaced-*"))) == len(ways)
