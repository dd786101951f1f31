"""The `passwd` command, which adds, changes and deletes the users of a password file."""

import errno
import os
from pathlib import Path

import pytest
from pwdlib import PasswordHash
from pwdlib.hashers.argon2 import Argon2Hasher
from typer.testing import CliRunner, Result

from broker_ext.access.hashes import Hashes, quick_hash
from broker_ext.cli import app

HASH = quick_hash(b"pw")


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "passwd"


def passwd(file: Path, *arguments: str, typed: str = "open sesame\n") -> Result:
    return CliRunner().invoke(app, ["passwd", str(file), *arguments], input=typed)


def verifies(file: Path, user: str, password: str) -> bool:
    users = dict(line.split(":", 1) for line in file.read_text().splitlines() if line[0] != "#")
    return PasswordHash((Argon2Hasher(),)).verify(password, users[user])


@pytest.mark.thorough
def test_a_user_is_added_changed_and_deleted_and_the_rest_stays(file: Path) -> None:
    assert passwd(file, "alice").stdout == f"alice is added to {file}\n"
    assert file.stat().st_mode & 0o777 == 0o600
    file.write_text(f"# people\nbob:{HASH}\n" + file.read_text())
    assert passwd(file, "alice", typed="another one\r\n").output == (
        f"alice is changed in {file}\n"
        "`amqtt-durable reload` disconnects the clients that used an old password.\n"
    )
    assert verifies(file, "alice", "another one")
    deleted = passwd(file, "alice", "--delete")
    assert deleted.exit_code == 0
    assert "stay online. `amqtt-durable reload` disconnects them" in deleted.output
    assert file.read_text() == f"# people\nbob:{HASH}\n"
    again = passwd(file, "alice", "--delete")
    assert again.exit_code == 1
    assert "has no user 'alice'" in again.output


def test_generated_passwords_replace_those_of_their_users_only(file):
    file.write_text(f"bob:{HASH}\na:old hash\n")
    done = passwd(file, "--generate", "a", "b")
    assert done.stderr.splitlines() == [
        "amqtt-durable: warning: the old password of a is replaced",
        "`amqtt-durable reload` disconnects the clients that used an old password.",
    ]
    printed = dict(line.split(":") for line in done.stdout.split())
    stored = dict(line.split(":") for line in file.read_text().splitlines())
    assert (stored.pop("bob"), file.read_text().count("\n")) == (HASH, 3)
    assert list(stored) == list(printed) == ["a", "b"]
    assert all(map(Hashes().is_quick, stored.values()))
    assert Hashes().verify(printed["a"].encode(), stored["a"])
    assert not Hashes().verify(printed["a"].encode(), stored["b"])


@pytest.mark.parametrize(
    "arguments",
    [
        ("a", "b"),
        ("a", "b", "--delete"),
        ("a", "--generate", "--delete"),
        ("--generate", "a", "b:c"),
    ],
)
def test_invalid_arguments_for_several_users_change_nothing(file, arguments):
    file.write_text("a:hash\n")
    assert passwd(file, *arguments).exit_code
    assert file.read_text() == "a:hash\n"


@pytest.mark.thorough
def test_an_edit_keeps_the_mode_the_owner_and_a_symlink(file: Path) -> None:
    file.write_text("")
    file.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(file, 1234, 4321)
    before = file.stat()
    link = file.with_name("link")
    link.symlink_to(file)
    assert passwd(link, "alice").exit_code == 0
    after = file.stat()
    assert link.is_symlink()
    assert (after.st_mode, after.st_uid, after.st_gid) == (
        before.st_mode,
        before.st_uid,
        before.st_gid,
    )


@pytest.mark.parametrize("user", ["", "a:b", "#a", " a", "a\nb"])
def test_a_name_that_the_file_cannot_hold_is_refused(file: Path, user: str) -> None:
    refused = passwd(file, user)
    assert refused.exit_code == 1
    assert "is not a valid user name" in refused.output
    assert not file.exists()


@pytest.mark.parametrize("typed", ["", "\n"])
def test_an_empty_password_is_refused(file: Path, typed: str) -> None:
    refused = passwd(file, "alice", typed=typed)
    assert refused.exit_code == 1
    assert "there is no password" in refused.output
    assert not file.exists()


@pytest.mark.thorough
def test_a_file_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    refused = passwd(tmp_path / "none" / "passwd", "alice")
    assert refused.exit_code == 1
    assert refused.output.endswith(f"{tmp_path}/none/passwd: No such file or directory\n")


def test_a_file_that_is_mounted_alone_is_written_in_place(file, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EBUSY, "as rename(2) answers for a mount point")

    file.write_text(f"# people\nbob:{HASH}\n")
    monkeypatch.setattr(Path, "replace", refuse)
    assert passwd(file, "--generate", "alice").exit_code == 0
    assert file.read_text().startswith(f"# people\nbob:{HASH}\nalice:$7$")
    assert passwd(file, "alice", "--delete").exit_code == 0
    assert file.read_text() == f"# people\nbob:{HASH}\n"
    assert list(file.parent.iterdir()) == [file]


def test_a_draft_beside_the_file_is_kept(file):
    draft = file.with_name("passwd.new")
    draft.write_text("bob:hash\n")
    assert passwd(file, "--generate", "alice").exit_code == 0
    assert draft.read_text() == "bob:hash\n"


@pytest.mark.thorough
@pytest.mark.parametrize("words", [["alice"], ["--generate", "alice"], ["--delete", "listeners"]])
@pytest.mark.parametrize(
    "text",
    [
        "listeners:\n  default:\n    bind: 127.0.0.1:1883\n",
        "listeners:\n  password: $6$salt$hash\n",
        "user alice\ntopic read a:b\n",
        "# keys\n2026-11 qkqLS2cmR3A0cBWJCcAXMmzOxnCmjqPGKMlRzQcqYOY=\n",
    ],
    ids=["yaml", "yaml with a hash", "acl", "keys"],
)
def test_another_kind_of_file_is_not_changed(file, text, words):
    file.write_text(text)
    refused = passwd(file, *words)
    assert (refused.exit_code, file.read_text()) == (1, text)
    assert "is not a password file" in refused.stderr


@pytest.mark.parametrize(
    "text", ["bob:plain\ncarol:\n", "bob: $6$salt$hash\nstray\n", "stray\nbob:$argon2id$v=19$\n"]
)
def test_a_password_file_with_bad_lines_is_edited_but_the_command_fails(file, text):
    file.write_text(text)
    done = passwd(file, "--generate", "alice")
    assert (done.exit_code, done.stdout[:6]) == (1, "alice:")
    assert file.read_text().startswith(f"{text}alice:")


@pytest.mark.parametrize("words", [["bob", "--delete"], ["bob", "--generate"], ["bob"]])
def test_a_change_that_cannot_take_effect_is_no_success(file, words):
    file.write_text(f"oops\nbob:{HASH}\nalice:{HASH}\n")
    done = passwd(file, *words)
    assert done.exit_code == 1
    assert f"{file}:1: expected user:hash; your change is saved, but has no effect" in done.stderr
    assert f"bob:{HASH}" not in file.read_text()


@pytest.mark.parametrize("text", ["bob:plain\n", f"carol:$6$salt${'a' * 86}\nbob:old\n"])
def test_a_repair_and_an_edit_of_the_crypt_hashes_of_amqtt_succeed(file, text):
    file.write_text(text)
    assert passwd(file, "bob", "--generate").exit_code == 0


@pytest.mark.parametrize("words", [[], ["--generate"], ["--delete"]])
def test_a_password_in_the_user_name_is_not_repeated(file, words):
    done = passwd(file, "carol:SECRET", *words)
    assert done.exit_code == 1
    assert "'carol:...'" in done.output
    assert "SECRET" not in done.output


@pytest.mark.parametrize("arguments", [("--generate", "a"), ("a",)])
def test_only_a_new_file_is_announced(tmp_path, arguments):
    file = tmp_path / "mistyped"
    first, second = (passwd(file, *arguments) for _ in range(2))
    assert first.stderr == f"created the new password file {file}\n"
    assert (second.exit_code, "created" in second.stderr) == (0, False)
