"""The week's benchmark builds a true history, and all its commands work."""

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from interop.bench.filling import apply
from interop.bench.week import history
from interop.bench.week.steps import all_steps
from storage import open_store
from storage.api import Batch
from storage.engine.check import check
from storage.maintenance.files import database_file, open_database
from storage.rows.kv import Space
from storage.rows.meta import read_counters

pytestmark = [pytest.mark.campaign, pytest.mark.nightly, pytest.mark.linux("reads /proc")]

NOW_MS = 1_700_000_000_000


async def commit_each_reading(kind, data, times):
    store = open_store(kind, data, durability="os")
    opened = await store.open(now_ms=times[0])
    for offset, stored_ms in enumerate(times, opened.log.head + 1):
        await apply(store, Batch([history.entry_at(offset)], [], stored_ms))
    await store.close()


def history_rows(txn):
    assert check(txn) == []
    counters = read_counters(txn)
    counters.bytes_max = counters.seen_ms = 0  # these depend on the disk, and on the openings
    spaces = Space.HISTORY, Space.FILTER, Space.FILTER_INDEX, Space.MARK, Space.CHORE
    return counters, [list(txn.scan(space)) for space in spaces]


async def test_the_builder_writes_the_same_rows_as_a_commit_for_each_reading(tmp_path, monkeypatch):
    monkeypatch.setattr(history, "DEVICES", history.DEVICES[:10])
    results = []
    for append in (history.append, commit_each_reading):
        monkeypatch.setattr(history, "append", append)
        data = tmp_path / append.__name__
        for now_ms in (NOW_MS, NOW_MS + 50 * history.INTERVAL_MS):
            await history.bring_up_to_date("sqlite", data, 200, now_ms)
        with closing(open_database(database_file(data, "sqlite"), "sqlite")) as database:
            results.append(database.read(history_rows))
    assert results[0] == results[1]
    assert (results[0][0].head, results[0][0].messages) == (251, 201)


@pytest.mark.timeout(900)
def test_the_benchmark_has_a_row_for_each_step(tmp_path):
    options = ["--readings", "130000", "--stores", "sqlite", "--steps", "all"]
    command = [sys.executable, "-m", "interop.bench.week", tmp_path, *options]
    printed = subprocess.check_output(command, cwd=Path(__file__).parents[1], text=True)
    assert all(f"| {step.name} " in printed for step in all_steps("sqlite"))
