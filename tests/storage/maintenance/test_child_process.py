"""A damaged file can crash its reader, so commands read in a child process and report the crash.

``populate`` fills a store with every kind of data, and returns its dump.
"""

import os
import signal
from pathlib import Path

import pytest

from broker_ext.admin.errors import CannotOperate
from broker_ext.cli.maintenance import check
from broker_ext.cli.options import Keys, StoreOptions
from storage.api.errors import StoreCorrupt, StoreLocked
from storage.disk.lock import DirectoryLock
from storage.maintenance.child import run_in_child
from storage.maintenance.files import Kind
from tests.storage.maintenance.stores import Files, populate
from tests.support.processes import executed, run


def die(*_: object) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def test_a_child_returns_what_its_work_returned(tmp_path: Path) -> None:
    assert run_in_child(tmp_path, os.getppid) == os.getpid()


def test_a_child_raises_what_its_work_raised(tmp_path: Path) -> None:
    lock = DirectoryLock(tmp_path)
    lock.acquire()
    with pytest.raises(StoreLocked) as raised:
        run_in_child(tmp_path, DirectoryLock(tmp_path).acquire)
    assert raised.value.pid == os.getpid()
    lock.release()


def test_a_crashed_child_is_reported_as_a_damaged_store(tmp_path: Path) -> None:
    with pytest.raises(StoreCorrupt, match=r"ended the process.*restore it from a backup"):
        run_in_child(tmp_path, die)


@pytest.mark.thorough
@pytest.mark.parametrize("is_repaired", [False, True])
async def test_check_survives_a_file_that_crashes_its_reader(
    tmp_path: Path, kind: Kind, monkeypatch: pytest.MonkeyPatch, *, is_repaired: bool
) -> None:
    files = Files(tmp_path, kind)
    await populate(files)
    before = files.database.read_bytes()
    monkeypatch.setattr("storage.maintenance.inspect._walk", die)
    with pytest.raises(CannotOperate, match="ended the process"):
        check(StoreOptions(files.data, Keys()), is_repaired=is_repaired, as_json=False)
    monkeypatch.undo()
    assert check(StoreOptions(files.data, Keys()), is_repaired=is_repaired, as_json=True)
    assert files.database.read_bytes() == before


@pytest.mark.thorough
async def test_check_forks_while_it_has_only_one_thread(tmp_path, kind, monkeypatch):
    """Python warns of a fork beside other threads, because the child can deadlock."""
    files = Files(tmp_path, kind)
    await populate(files)
    monkeypatch.setenv("PYTHONWARNINGS", "always::DeprecationWarning")
    ended = run("check", "--data", str(files.data), start=executed)
    assert (ended.code, ended.err) == (0, "")
