"""A SQLite database is copied in steps, as it was at one moment."""

import sqlite3
from contextlib import closing

from storage.maintenance import backup

ROWS = 20


def test_commits_between_the_steps_neither_restart_nor_change_the_copy(tmp_path, monkeypatch):
    source, copy, syncs = tmp_path / "source", tmp_path / "copy", []
    with closing(sqlite3.connect(source, isolation_level=None)) as writer:

        def commit():
            writer.execute("INSERT INTO pages VALUES (zeroblob(4000))")

        def sync_and_commit(file):
            syncs.append(file)
            assert len(syncs) < ROWS, "the copy has restarted"
            commit()

        writer.executescript("PRAGMA journal_mode = WAL; CREATE TABLE pages (content)")
        for _ in range(ROWS):
            commit()
        monkeypatch.setattr(backup, "SYNC_PAGES", 4)
        monkeypatch.setattr(backup, "sync_file", sync_and_commit)
        backup._copy_sqlite(source, copy)
    assert syncs.count(copy) > 1
    with closing(sqlite3.connect(copy)) as reader:
        assert reader.execute("SELECT count(*) FROM pages").fetchone() == (ROWS,)
