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


@pytest.mark.main_path
@pytest.mark.promise("P25")
@pytest.mark.parametrize("store", ["sqlite", "lmdb"])
def test_only_the_moved_store_sends_its_commands(tmp_path, store):
    old = stopped_store(tmp_path / "old", store=store)
    new = move(old, tmp_path / "new")
    assert "moved already" in run(tmp_path / "b", "restore", tmp_path / "for-new", "--move").output
    must_run(tmp_path / "plain", "restore", tmp_path / "for-new")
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


def test_each_move_and_no_migration_makes_new_ids_doubtful_for_an_hour(tmp_path):
    """A move's backup may have been used before, and that server may have sent the id."""

    def recalls(data, name, **options):
        with BackgroundBroker(data=data, **options) as running:
            is_certain = running.cancel(id=running.send("door", "", id=name, expiry="1m"))
            running.advance("61m")
            assert running.cancel(id=running.send("door", "", id=f"{name} later", expiry="1m"))
            return is_certain

    old = stopped_store(tmp_path / "old")
    must_run(old, "migrate", "--from", "sqlite", "--to", "lmdb")
    assert recalls(old, "migrated", store="lmdb")
    assert not recalls(move(old, tmp_path / "new"), "moved", store="lmdb")
    assert not recalls(move(tmp_path / "new", tmp_path / "third"), "again", store="lmdb")


@pytest.mark.linux("shards")
def test_shards_refuse_a_move(tmp_path):
    with BackgroundBroker(data=tmp_path / "old"):
        pass
    must_run(tmp_path / "old", "split", tmp_path / "shards", "--shards", 2)
    for data in tmp_path / "shards", tmp_path / "shards" / "shard-0":
        assert "without --move" in run(data, "backup", tmp_path / "backup", "--move").output
    assert not (tmp_path / "backup").exists()


def test_a_restore_does_not_call_a_command_unsent_that_followed_a_move(tmp_path):
    old, new, restored = (tmp_path / name for name in ("old", "new", "restored"))
    move(stopped_store(old), new)
    with BackgroundBroker(data=new) as running:
        running.send("door", "open", id="b", expiry="1h")
    must_run(new, "backup", tmp_path / "nightly")
    must_run(restored, "restore", tmp_path / "nightly")
    with BackgroundBroker(data=restored) as running:
        assert str(running.status("b")) == GIVEN_UP


def test_a_recall_after_a_move_says_that_the_command_is_never_sent(tmp_path):
    move(stopped_store(tmp_path / "old"), new := tmp_path / "new")
    with BackgroundBroker(data=new) as running:
        running.send("door", "open", id="b", expiry="1h")
        done = run(new, "commands", "--recall", "b")
    assert done.exit_code == 1
    assert "This command is never sent" in done.output
