"""`rekey` succeeds beside what it cannot encrypt, and names it."""

import json

import pytest
from typer.testing import CliRunner

from broker_ext.cli import app
from broker_ext.testing import BackgroundBroker

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]

SECRET = b"a secret reading"


def run(*words):
    done = CliRunner().invoke(app, list(map(str, words)))
    assert done.exit_code == 0, done.output
    return done


def with_plaintext(data):
    return [file for file in data.rglob("*") if file.is_file() and SECRET in file.read_bytes()]


@pytest.fixture
def data(tmp_path):
    with BackgroundBroker(data=(data := tmp_path / "data")) as running:
        running.publish("state", SECRET, retain=True)
    run("keygen", tmp_path / "keys")
    return data


def rekey(data, *words):
    return run("rekey", "--data", data, "--key-file", data.with_name("keys"), *words)


def test_everything_is_encrypted_only_if_nothing_remains(data):
    done = rekey(data)
    assert (done.stdout[:23], done.stderr) == ("everything is encrypted", "")
    assert with_plaintext(data) == []


def test_old_copies_and_lmdb_are_named_and_the_printed_cure_leaves_no_plaintext(data):
    run("migrate", "--from", "sqlite", "--to", "lmdb", "--data", data)
    (copy,) = data.glob("replaced-*")
    done = rekey(data)
    assert done.stdout.startswith("the store is encrypted")
    assert str(copy) in done.stderr
    assert str(data / "history.mdb") in done.stderr
    assert copy / "history.sqlite" in with_plaintext(data)
    as_json = rekey(data, "--json")
    assert (json.loads(as_json.stdout)["state"], as_json.stderr) == ("done", done.stderr)
    run("migrate", "--from", "lmdb", "--to", "sqlite", "--data", data)
    assert all(file.parent.match("replaced-*") for file in with_plaintext(data))
    assert "LMDB" not in rekey(data).stderr
