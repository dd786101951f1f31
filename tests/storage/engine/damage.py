"""Deletes or corrupts single rows of a store."""

from collections.abc import Callable

from storage.rows.kv import Space, WriteTxn

Corruption = Callable[[WriteTxn], object]


def drop(space: Space, *, last: bool = False) -> Corruption:
    """Return a function that deletes the first or the last row of a key space."""

    def work(txn: WriteTxn) -> None:
        (key, _), *_ = list(txn.scan(space, reverse=last))
        txn.delete(space, key)

    return work


def flip(space: Space, at: int) -> Corruption:
    """Return a function that flips a bit in the first row of a key space."""

    def work(txn: WriteTxn) -> None:
        (key, value), *_ = list(txn.scan(space))
        spoiled = bytearray(value)
        spoiled[at] ^= 1
        txn.put(space, key, bytes(spoiled))

    return work
