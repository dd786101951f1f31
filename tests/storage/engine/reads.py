"""Histories to read, queries, and a count of what a read costs."""

from collections.abc import Iterator
from typing import Any

from storage.api.errors import EntryDamaged
from storage.engine.reads.reading import Query
from storage.rows.kv import ReadTxn, Space
from tests.storage.engine.raw import Files
from tests.storage.harness import Database, matching, message


class Counting:
    """A ReadTxn that counts the history blocks read (``blocks``) and all rows read (``steps``)."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self.blocks = 0
        self.steps = 0

    def get(self, space: Space, key: bytes) -> bytes | None:
        self.blocks += space is Space.HISTORY
        self.steps += 1
        return self._txn.get(space, key)

    def scan(self, space: Space, *args: Any, **kwargs: Any) -> Iterator[tuple[bytes, bytes]]:
        for row in self._txn.scan(space, *args, **kwargs):
            self.blocks += space is Space.HISTORY
            self.steps += 1
            yield row


def query(after: int, *filters: bytes) -> Query:
    return Query(after, matching(*filters), filters, 10**6, 10**9, subscribed=True)


async def as_subscriber(db, after, *filters, most=1000):
    chunk = await db.store.read(
        after,
        matching(*filters),
        filters=filters,
        entries_max=most,
        bytes_max=10**9,
        subscribed=True,
    )
    return [entry for entry, _ in chunk.entries]


async def two_topics(files: Files) -> None:
    """Store two indexed blocks (1-3, 4-6) with the topics a, b, a, and an unindexed block 7 on
    c."""
    db = files.database()
    await db.open()
    for topic in (b"a", b"b", b"c", b"none"):
        await db.subscriber(topic, topic)
    for _ in range(2):
        await db.append(message(b"a", b"aa"), message(b"b", b"bb"), message(b"a", b"cc"))
    await db.prune()
    await db.append(message(b"c", b"dd"))
    await db.store.close()


async def damaged(db: Database, *topics: bytes) -> int:
    """Read these topics to the end. Return the offset of the first damaged entry, or 0."""
    try:
        after = 0
        while found := await as_subscriber(db, after, *topics):
            after = found[-1].offset
    except EntryDamaged as error:
        return error.offset
    return 0
