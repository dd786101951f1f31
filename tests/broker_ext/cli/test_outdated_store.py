"""The source of a split or a move is refused, until one command takes it back into service."""

import errno
import shlex
import shutil

import pytest
from typer.testing import CliRunner

from broker_ext.cli import app
from broker_ext.history import outdated
from broker_ext.system.command_lines import COMMAND
from broker_ext.testing import BackgroundBroker
from tests.support import processes
from tests.support.device import Device

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]

MOVE = ("backup", "--move")
SPLIT = ("split", "--shards", 2)
EACH_WAY = [MOVE, pytest.param(SPLIT, marks=pytest.mark.linux("shards"))]


def run(data, *words):
    return CliRunner().invoke(app, [*map(str, words), "--data", str(data)])


def must_run(data, *words):
    done = run(data, *words)
    assert done.exit_code == 0, done.output
    return done


@pytest.fixture
def old(tmp_path):
    with BackgroundBroker(data=(data := tmp_path / "old store")) as running:
        with Device(running.port, "meter") as meter:
            meter.subscribe("to/meter")
        running.publish("to/meter", b"queued")
    return data


def delivers_backlog(data):
    with BackgroundBroker(data=data) as running, Device(running.port, "meter") as meter:
        return meter.take(1) == [b"queued"]


@pytest.mark.main_path
@pytest.mark.parametrize("leave", EACH_WAY)
def test_the_source_does_not_serve_until_the_printed_command_has_run(old, tmp_path, leave):
    must_run(old, *leave, tmp_path / "new")
    with pytest.raises(Exception, match="this store is outdated") as refused:
        delivers_backlog(old)
    assert str(tmp_path / "new") in str(refused.value)
    (way_back,) = COMMAND.findall(str(refused.value))
    assert CliRunner().invoke(app, shlex.split(way_back)[1:]).exit_code == 0
    must_run(old, "backup", tmp_path / "nightly")
    assert delivers_backlog(old)


@pytest.mark.linux("shards")
@pytest.mark.parametrize("leave", EACH_WAY)
def test_the_source_can_be_read_but_not_copied(old, tmp_path, leave):
    must_run(old, *leave, tmp_path / "new")
    migrate = ("migrate", "--from", "sqlite", "--to", "lmdb", "--to-data")
    for words in ("backup",), MOVE, SPLIT, migrate:
        done = run(old, *words, tmp_path / "copy")
        assert (done.exit_code, "new-generation" in done.output) == (1, True)
        assert not (tmp_path / "copy").exists()
    for words in ("check",), ("outbox", "dead-letters"):
        assert "this store is outdated" in must_run(old, *words).stderr


@pytest.mark.linux("shards")
def test_shards_that_were_split_again_are_outdated_too(old, tmp_path):
    must_run(old, *SPLIT, two := tmp_path / "two")
    must_run(two, "split", "--shards", 4, tmp_path / "four")
    served = processes.run("serve", "--shards", "2", "--data", str(two), "--bind", "127.0.0.1:0")
    assert (served.code, "this store is outdated" in served.err) == (1, True)
    for data in two, two / "shard-1":
        assert "this store is outdated" in run(data, "backup", tmp_path / "nightly").output
    must_run(two, "new-generation")
    must_run(two, "backup", tmp_path / "nightly")


@pytest.mark.parametrize("leave", EACH_WAY)
def test_a_failure_leaves_the_source_in_service(old, tmp_path, leave):
    (tmp_path / "occupied" / "by").mkdir(parents=True)
    assert run(old, *leave, tmp_path / "occupied").exit_code == 1
    assert delivers_backlog(old)


def test_only_a_successful_restore_takes_the_old_server_back(old, tmp_path):
    must_run(old, *MOVE, tmp_path / "there")
    must_run(tmp_path / "new", "restore", "--move", tmp_path / "there")
    must_run(tmp_path / "new", "backup", tmp_path / "back")
    assert run(old, "restore", tmp_path / "back").exit_code == 1
    assert outdated.why_outdated(old)
    must_run(old, "restore", "--force", tmp_path / "back")
    assert delivers_backlog(old)


def test_a_store_moves_there_and_back_with_its_commands(old, tmp_path):
    with BackgroundBroker(data=old) as running:
        running.send("door", "open", id="a", expiry="1h")
    must_run(old, *MOVE, tmp_path / "there")
    must_run(tmp_path / "new", "restore", "--move", tmp_path / "there")
    must_run(tmp_path / "new", *MOVE, tmp_path / "back")
    refused = run(old, "restore", "--move", tmp_path / "back")
    assert (refused.exit_code, "empty directory" in refused.output) == (1, True)
    shutil.move(old, tmp_path / "aside")
    must_run(old, "restore", "--move", tmp_path / "back")
    with BackgroundBroker(data=old) as running:
        assert running.status("a").state == "pending"
    assert delivers_backlog(old)


def test_a_directory_whose_outdated_store_was_deleted_starts_empty_only_on_request(old, tmp_path):
    must_run(old, *MOVE, tmp_path / "there")
    for file in old.glob("history.sqlite*"):
        file.unlink()
    with pytest.raises(Exception, match="this store is outdated"):
        delivers_backlog(old)
    assert "creates an empty one" in must_run(old, "new-generation").output
    with BackgroundBroker(data=old):
        assert (old / "history.sqlite").exists()


@pytest.mark.linux("shards")
def test_a_split_that_fails_in_its_last_step_can_be_repeated(old, tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("broker_ext.shards.splitting.directories.write_layout", refuse)
        assert run(old, *SPLIT, tmp_path / "new").exit_code == 1
    assert "this store is outdated" in run(old, *SPLIT, tmp_path / "other").output
    assert ": 1 sessions" in must_run(old, *SPLIT, tmp_path / "new").output


@pytest.mark.linux("shards")
def test_a_read_only_source_is_split_with_a_warning(old, tmp_path, monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(outdated, "write_file", refuse)
    assert "cannot be marked as outdated" in must_run(old, *SPLIT, tmp_path / "new").stderr
