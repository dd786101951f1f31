"""Of all copies of a store, only the one of a planned move sends the waiting commands."""

import shutil

import pytest
from typer.testing import CliRunner

from broker_ext.cli.application import app
from broker_ext.testing import BackgroundBroker
from tests.support.device import Device

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]

GIVEN_UP = "unknown (restored)"
KEPT = "pending (no_subscriber)"


def run(data, *words):
    return CliRunner().invoke(app, [*map(str, words), "--data", str(data)])


def must_run(data, *words):
    done = run(data, *words)
    assert done.exit_code == 0, done.output


def stopped_store(data, **options):
    with BackgroundBroker(data=data, **options) as running:
        running.send("door", "open", id="a", expiry="1h")
    return data


def status_in(data, **options):
    with BackgroundBroker(data=data, **options) as running:
        return str(running.status("a"))


def move(old, new, *options):
    must_run(old, "backup", new.with_name(f"for-{new.name}"), "--move", *options)
    must_run(new, "restore", new.with_name(f"for-{new.name}"), "--move")
    return new


@pytest.mark.promise("P25n")
@pytest.mark.main_path
@pytest.mark.parametrize("store", ["sqlite", "lmdb"])
def test_only_the_moved_store_sends_its_commands(tmp_path, store):
    old = stopped_store(tmp_path / "old", store=store)
    new = move(old, tmp_path / "new")
    assert "moved already" in run(tmp_path / "b", "restore", tmp_path / "for-new", "--move").output
    must_run(tmp_path / "plain", "restore", tmp_path / "for-new")
    must_run(old, "new-generation")
    assert status_in(old, store=store) == status_in(tmp_path / "plain", store=store) == GIVEN_UP
    with BackgroundBroker(data=new, store=store) as running, Device(running.port, "door") as door:
        door.subscribe("cmd/door")
        assert door.take(1) == [b"open"]


@pytest.mark.parametrize("has_keys", [False, True])
def test_an_encrypted_store_moves(tmp_path, has_keys):
    keys = tmp_path / "keys"
    assert CliRunner().invoke(app, ["keygen", str(keys)]).exit_code == 0
    options = {"seal_key_file": str(keys), "seal_topics": True}
    old = stopped_store(tmp_path / "old", **options)
    new = move(old, tmp_path / "new", *(["--key-file", keys] if has_keys else []))
    must_run(old, "new-generation")
    assert (status_in(new, **options), status_in(old, **options)) == (KEPT, GIVEN_UP)


def test_a_witness_takes_a_move_for_no_restore(tmp_path):
    witness = str(tmp_path / "witness.json")
    new = move(stopped_store(tmp_path / "old", witness_file=witness), tmp_path / "new")
    assert status_in(new, witness_file=witness) == status_in(new, witness_file=witness) == KEPT


def test_an_ordinary_backup_a_copy_and_a_running_store_do_not_move(tmp_path):
    old = stopped_store(tmp_path / "old")
    copy = shutil.copytree(old, tmp_path / "copy")
    must_run(old, "backup", tmp_path / "nightly")
    assert "without --move" in run(tmp_path / "b", "restore", tmp_path / "nightly", "--move").output
    assert "a copy itself" in run(copy, "backup", tmp_path / "c", "--move").output
    with BackgroundBroker(data=old):
        assert run(old, "backup", tmp_path / "d", "--move").exit_code == 1
    assert run(old, "backup", tmp_path / "nightly", "--move").exit_code == 1
    assert status_in(old) == KEPT


def test_a_copy_reports_the_commands_that_it_gives_up(tmp_path):
    copy = shutil.copytree(stopped_store(tmp_path / "old"), tmp_path / "copy")
    with BackgroundBroker(data=copy):
        assert "commands_restored" in run(copy, "problems", "--json").output
        assert "given up unsent commands" in run(copy, "health").output


def test_only_a_restore_makes_new_ids_doubtful_for_an_hour(tmp_path):
    def recalls(data, name, **options):
        with BackgroundBroker(data=data, **options) as running:
            is_certain = running.cancel(id=running.send("door", "", id=name, expiry="1m"))
            running.advance("61m")
            assert running.cancel(id=running.send("door", "", id=f"{name} later", expiry="1m"))
            return is_certain

    old = stopped_store(tmp_path / "old")
    must_run(old, "migrate", "--from", "sqlite", "--to", "lmdb")
    assert recalls(old, "migrated", store="lmdb")
    assert recalls(move(old, tmp_path / "new"), "moved", store="lmdb")
    assert not recalls(restored(tmp_path / "new", tmp_path / "third"), "restored", store="lmdb")


@pytest.mark.linux("shards")
def test_shards_refuse_a_move(tmp_path):
    with BackgroundBroker(data=tmp_path / "old"):
        pass
    must_run(tmp_path / "old", "split", tmp_path / "shards", "--shards", 2)
    for data in tmp_path / "shards", tmp_path / "shards" / "shard-0":
        assert "without --move" in run(data, "backup", tmp_path / "backup", "--move").output
    assert not (tmp_path / "backup").exists()


def restored(old, new):
    must_run(old, "backup", backup := new.with_name(f"for-{new.name}"))
    must_run(new, "restore", backup)
    return new


def recall_of_a_new_id(data):
    with BackgroundBroker(data=data) as running:
        return run(data, "commands", "--recall", running.send("door", "", id=data.name, expiry=900))


def test_a_recall_is_certain_after_a_move_but_not_after_a_restore(tmp_path):
    move(stopped_store(tmp_path / "old"), moved := tmp_path / "moved")
    assert recall_of_a_new_id(moved).exit_code == 0
    done = recall_of_a_new_id(copy := restored(moved, tmp_path / "copy"))
    assert (done.exit_code, "This command is never sent" in done.output) == (1, True)
    move(copy, again := tmp_path / "again")
    assert recall_of_a_new_id(again).exit_code == 1, "the hour after the restore goes on"


def test_a_second_restore_does_not_call_a_command_unsent(tmp_path):
    first = restored(stopped_store(tmp_path / "old"), tmp_path / "first")
    with BackgroundBroker(data=first) as running:
        running.send("door", "open", id="b", expiry="1h")
    with BackgroundBroker(data=restored(first, tmp_path / "second")) as running:
        assert str(running.status("b")) == GIVEN_UP
