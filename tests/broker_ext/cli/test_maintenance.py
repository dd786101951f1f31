"""How commands on a data directory report errors and losses."""

import os
import shutil

import pytest

from broker_ext.cli.maintenance import as_one_line
from storage import open_store
from tests.broker_ext.admin.control_socket import command


def test_a_closed_pipe_is_not_blamed_on_the_disk():
    """This happens with `

    head`. The error must reach typer, which then exits quietly.
    """
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb", 0) as out, pytest.raises(BrokenPipeError), as_one_line():
        out.write(b"a line of output\n")


@pytest.fixture
async def data(tmp_path):
    store = open_store("sqlite", tmp_path / "data")
    await store.open(now_ms=0)
    await store.close()
    return store.directory


@pytest.mark.parametrize("target", ["monday", "tuesday"])
async def test_a_restore_does_not_overwrite_a_backup(tmp_path, data, target):
    for name in ("monday", "tuesday"):
        assert (await command(data, "backup", str(tmp_path / name))).exit_code == 0
    before = {path: path.read_bytes() for path in (tmp_path / target).iterdir()}
    refused = await command(tmp_path / target, "restore", str(tmp_path / "monday"), "--force")
    assert (refused.exit_code, "it is a backup" in refused.stderr) == (1, True)
    assert {path: path.read_bytes() for path in (tmp_path / target).iterdir()} == before


async def test_a_restore_replaces_a_store_that_began_as_a_copied_backup(tmp_path, data):
    await command(data, "backup", str(tmp_path / "monday"))
    store = open_store("sqlite", shutil.copytree(tmp_path / "monday", tmp_path / "copy"))
    await store.open(now_ms=0)
    await store.close()
    done = await command(store.directory, "restore", str(tmp_path / "monday"), "--force")
    assert done.exit_code == 0, done.output


async def test_a_backup_names_what_an_interrupted_backup_has_left(tmp_path, data):
    for name in ("monday", "tuesday"):
        (tmp_path / f".{name}.incoming").mkdir()
    done = await command(data, "backup", str(tmp_path / "tuesday"))
    assert done.exit_code == 0
    assert ".monday.incoming is an unfinished backup" in done.stdout
    assert ".tuesday.incoming" not in done.stdout
    assert (tmp_path / ".monday.incoming").exists()


async def test_a_migration_says_what_the_new_generation_costs(data):
    done = await command(data, "migrate", "--from", "sqlite", "--to", "lmdb")
    assert (done.exit_code, "on_generation_change: reset" in done.stdout) == (0, True)
