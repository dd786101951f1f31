"""A store with many devices, and a count of its database calls."""

from collections import Counter

import pytest

from storage.api import Acquire, Detach, Prune, Subscribe, Subscription
from storage.disk import lmdb, sqlite
from tests.storage.harness import NOW_MS, A


@pytest.fixture
async def db(files):
    db = files.database()
    await db.open()
    yield db
    await db.stop()


@pytest.fixture
def calls(monkeypatch):
    """Count the calls on database transactions, by (method, key space)."""
    counts = Counter()

    def count(kind, name):
        original = getattr(kind, name)

        def counted(self, space, *args, **options):
            counts[name, space] += 1
            return original(self, space, *args, **options)

        monkeypatch.setattr(kind, name, counted)

    for kind in (lmdb._LmdbTxn, sqlite._SqliteTxn):
        for name in ("get", "scan", "put", "delete"):
            count(kind, name)
    return counts


async def devices(db, count, topic_filter, *, offline=False):
    """Create subscribed devices in an empty store, so that device n has the consumer id n."""
    for_each = [
        [
            Acquire(b"%d" % n, A, b"", NOW_MS),
            Subscribe(n, A, (Subscription(topic_filter % n, 1, 0),)),
            *([Detach(n, A, NOW_MS)] if offline else []),
        ]
        for n in range(1, count + 1)
    ]
    await db.write(*(op for ops in for_each for op in ops))
    return range(1, count + 1)


async def compact(db, **how):
    while (await db.do(Prune(0, NOW_MS + 1, 100, **how))).more:
        pass
