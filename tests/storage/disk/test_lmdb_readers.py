"""LMDB has few slots for readers, and a read that has ended must not keep one."""

from storage.disk.lmdb import LmdbDatabase
from storage.rows.kv import Space


def test_reads_that_are_still_referred_to_keep_no_slot(tmp_path):
    database = LmdbDatabase(tmp_path / "history.lmdb", "os", None, create=True)
    kept = []

    def begin_a_scan(txn):
        scan = txn.scan(Space.CHORE)
        kept.append((txn, scan))
        return next(scan)

    try:
        database.write(lambda txn: txn.put(Space.CHORE, b"key", b"value"))
        assert [database.read(begin_a_scan) for _ in range(100)] == [(b"key", b"value")] * 100
    finally:
        kept.clear()
        database.close()
