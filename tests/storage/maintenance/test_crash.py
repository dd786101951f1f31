"""A restore, a migration or a repair that dies at any step never leaves an empty history.

``populate`` fills a store with every kind of data, and returns its dump.
"""

import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from storage.api.errors import StoreUnusable
from storage.disk.identity import Sidecar
from storage.maintenance import files as storage_files
from storage.maintenance.backup import back_up, restore
from storage.maintenance.files import KINDS, database_file
from storage.maintenance.migrate import migrate
from storage.maintenance.repair import repair
from tests.storage.harness import Dump, message
from tests.storage.maintenance.stores import ENTRIES, Files, content, populate

pytestmark = pytest.mark.campaign

STEPS = (
    (Path, "replace"),
    (Path, "unlink"),
    (Path, "hardlink_to"),
    (Sidecar, "write"),
    (storage_files, "sync_file"),
    (storage_files, "sync_directory"),
)
"""The calls that change file names or sync to disk. A crash is simulated before each call."""


class Died(BaseException):
    """A simulated crash just before a step."""


class StepBudget:
    """Allows a number of steps. Every later step raises Died and has no effect."""

    def __init__(self, steps: int) -> None:
        self.left = steps

    def guard(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def step(*arguments: Any, **options: Any) -> Any:
            self.left -= 1
            if self.left < 0:
                raise Died
            return original(*arguments, **options)

        return step


def run_for(steps: int, operation: Callable[[], object]) -> bool:
    """Run an operation that crashes after ``steps`` steps. Return whether it finished."""
    life = StepBudget(steps)
    with pytest.MonkeyPatch.context() as patch:
        for owner, name in STEPS:
            patch.setattr(owner, name, life.guard(getattr(owner, name)))
        try:
            operation()
        except Died:
            return False
    return True


async def dump_if_usable(files: Files) -> Dump | None:
    """Return what a starting broker would find, or None if the store refuses to open."""
    kind = next(kind for kind in KINDS if database_file(files.data, kind).exists())
    try:
        return await files.dump(kind)
    except StoreUnusable:
        return None


async def crash_at_each_step(
    files: Files, prepare: Callable[[], object], operation: Callable[[Path], object], *may: Dump
) -> int:
    """Crash the operation before each step in turn, and return the number of steps.

    After a crash, the store must refuse to open or equal a dump in ``may``. After a complete run,
    the store must equal the last dump.
    """
    for steps in range(200):
        prepare()
        lived = run_for(steps, partial(operation, files.path / f"kept-{steps}"))
        now = await dump_if_usable(files)
        assert now is None or content(now) in [content(dump) for dump in may], steps
        if lived:
            assert now is not None
            assert content(now) == content(may[-1])
            return steps
    raise AssertionError("it never ends")


def reset_data(files: Files, path: Path) -> None:
    """Put a copy of a data directory in place."""
    shutil.rmtree(files.data)
    shutil.copytree(path, files.data)


async def test_a_restore_that_dies_leaves_the_old_history_or_the_new_one(files: Files) -> None:
    backed_up = await populate(files)
    back_up(files.data, files.path / "backup", now_ms=5)
    store = files.store()
    await store.open()
    await store.append(message(b"a/1", b"since"))
    replaced = await store.dump()
    await store.stop()
    files.data.rename(files.path / "state")
    files.data.mkdir()
    steps = await crash_at_each_step(
        files,
        lambda: reset_data(files, files.path / "state"),
        lambda kept: restore(files.path / "backup", files.data, keep_in=kept),
        replaced,
        backed_up,
    )
    assert steps > 5


async def test_a_migration_that_dies_leaves_one_history_or_is_refused(files: Files) -> None:
    before = await populate(files)
    files.data.rename(files.path / "state")
    files.data.mkdir()
    steps = await crash_at_each_step(
        files,
        lambda: reset_data(files, files.path / "state"),
        lambda kept: migrate(files.data, source=files.kind, target=files.other, keep_in=kept),
        before,
    )
    assert steps > 5


async def test_a_repair_that_dies_can_be_run_again(files: Files) -> None:
    await populate(files)
    files.flip_block(12, 3)  # an entry that everybody had
    damaged = files.path / "state"
    files.data.rename(damaged)
    files.data.mkdir()
    reset_data(files, damaged)
    repair(files.data, keep_in=files.path / "uninterrupted")
    expected = content(await files.dump())
    for steps in range(200):
        reset_data(files, damaged)
        lived = run_for(steps, partial(repair, files.data, keep_in=files.path / f"1-{steps}"))
        repair(files.data, keep_in=files.path / f"2-{steps}")
        after = await files.dump()
        assert after.log[2] == ENTRIES
        assert len(after.consumers) == 5
        assert content(after) == expected, steps
        if lived:
            assert steps > 5
            return
    pytest.fail("the repair never finishes")
