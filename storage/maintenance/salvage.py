"""Reads the intact rows of a damaged database, for a repair.

A scan stops at a damaged page, so a key space is scanned from both ends to reach more rows. The
history has numbers as keys, so its scan can also continue between two damaged pages.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from storage.maintenance.inspect import try_read
from storage.rows.blocks import Block, Damage
from storage.rows.kv import U64, Database, ReadTxn, Space

type Row = tuple[bytes, bytes]

PAGE_ROWS: Final = 1000
PAGE_BYTES: Final = 4 << 20
"""The limits of one read transaction, which bound the memory use."""
STEP_PART: Final = 16
"""The search for the end of a damage advances by 1/STEP_PART of its distance from the beginning."""


class Salvage:
    """Reads what is left of a damaged database. ``database`` is None if it cannot be opened.

    Each read has a transaction of its own, since LMDB aborts a transaction at a damaged page.

    unread: the spaces with rows that could not be read.
    mixed: the spaces whose keys are out of order. The disk wrote a page over another page there, so
        any row may be missing.
    """

    def __init__(self, database: Database | None) -> None:
        self._database = database
        self.unread: set[Space] = set()
        self.mixed: set[Space] = set()

    def read[T](self, work: Callable[[ReadTxn], T]) -> T | None:
        """Return what ``work`` returns, or None if a row that it needs is damaged."""
        return None if self._database is None else try_read(self._database, work)

    def all(self, space: Space) -> Iterator[Row]:
        """Yield every readable row: forwards up to any damage, then backwards from the end."""
        last = b""
        for last, raw in self.rows(space):
            yield last, raw
        if space in self.unread:
            yield from self.rows(space, last + b"\x00", reverse=True)

    def blocks(self, after: int, head: int) -> Iterator[tuple[Block, bytes]]:
        """Yield the readable blocks with offsets above ``after``, in order, each with its row.

        The entries of such a block may still be damaged.
        """
        while after < head and (found := self._next_block(after, head)):
            yield found
            after = found[0].last
            for key, raw in self.rows(Space.HISTORY, U64.pack(after + 1)):
                block = decoded(key, raw)
                if block is None or block.first != after + 1 or block.last > head:
                    break
                yield block, raw
                after = block.last

    def _next_block(self, after: int, head: int) -> tuple[Block, bytes] | None:
        """Find the first readable block above an offset.

        A damaged page can cover billions of deleted offsets. So the search takes growing steps, and
        then walks back to the end of the damage.
        """
        offset, found = after, None
        while found is None and offset < head:
            offset = min(offset + 1 + (offset - after) // STEP_PART, head)
            found = self.read(partial(_block_at, offset, head))
        while found is not None and found[0].first > after + 1:
            if (earlier := self.read(partial(_block_at, found[0].first - 1, head))) is None:
                break
            found = earlier
        return found

    def rows(self, space: Space, start: bytes = b"", *, reverse: bool = False) -> Iterator[Row]:
        """Yield the rows from ``start`` on, in either direction, until a row is damaged."""
        stop: bytes | None = None
        while True:
            page: list[Row] = []
            is_in_order = self.read(partial(_fill, page, space, start, stop, reverse))
            yield from page
            if not is_in_order:
                self.unread.add(space)
                if is_in_order is False:
                    self.mixed.add(space)
            if not (is_in_order and page):
                return
            if reverse:
                stop = page[-1][0]
            else:
                start = page[-1][0] + b"\x00"


def decoded(key: bytes, raw: bytes) -> Block | None:
    """Decode a block, or return None if its topics are unreadable. Entries may still be damaged."""
    with suppress(Damage):
        return Block(int.from_bytes(key, "big"), raw)
    return None


def _block_at(offset: int, head: int, txn: ReadTxn) -> tuple[Block, bytes] | None:
    """Return the readable block that covers an offset, with its row."""
    key = U64.pack(offset)
    # A scan may touch the neighbouring page, so a block next to the damage needs the exact key.
    if (raw := txn.get(Space.HISTORY, key)) is None:
        key, raw = next(txn.scan(Space.HISTORY, stop=key, reverse=True), (key, b""))
    block = decoded(key, raw)
    return (block, raw) if block and block.first <= offset <= block.last <= head else None


def _fill(
    page: list[Row], space: Space, start: bytes, stop: bytes | None, reverse: bool, txn: ReadTxn
) -> bool:
    """Append the next rows to ``page``, and return whether their keys are in order.

    If a damaged row raises an error, ``page`` keeps the rows that were read before.
    """
    size = 0
    for key, value in txn.scan(space, start, stop, reverse=reverse):
        if key < start or (stop is not None and key >= stop):
            return False
        if not isinstance(value, bytes):
            raise TypeError("SQLite reads a damaged row as another type")
        if reverse:
            stop = key
        else:
            start = key + b"\x00"
        page.append((key, value))
        size += len(value)
        if size > PAGE_BYTES or len(page) == PAGE_ROWS:
            break
    return True
