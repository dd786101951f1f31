"""Runs maintenance in a child process, because reading a damaged LMDB file can crash a process."""

from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from multiprocessing import get_context
from pathlib import Path

from storage.api.errors import StoreCorrupt
from storage.system.platform import native


def run_in_child[T](data: Path, work: Callable[[], T]) -> T:
    """Call ``work`` in a process of its own.

    LMDB trusts the pages of its file, so a damaged page can end the process that reads it. Then
    this function raises StoreCorrupt.

    data: the directory that ``work`` reads.
    work: the function. It, its result and its errors must be picklable.
    """
    if not native.HAS_LMDB:  # Windows, which cannot fork either
        return work()
    with ProcessPoolExecutor(1, get_context("fork")) as pool:
        try:
            return pool.submit(work).result()
        except BrokenProcessPool:
            reason = (
                "a page of its file is damaged, which ended the process that read it. Nothing was"
                " changed; restore it from a backup"
            )
            raise StoreCorrupt(str(data), reason) from None
