"""The page size of a SQLite database, and the conversion to another page size.

A commit writes whole pages, so small pages halve the writes of small commits. Large messages then
need more CPU time. The page size is a property of the file, and not of the store's format: every
release opens a database with any page size.

A conversion takes these steps while the store is closed:

1. SQLite writes a copy with the new page size beside the database. A plain VACUUM would put this
   copy into /tmp, which a gateway keeps in memory.
2. SQLite copies those pages back into the database, in one transaction with a rollback journal.
   The database remains the same file, so it keeps its generation (storage.disk.identity). After a
   kill or a power cut, the next connection rolls the transaction back.
3. The copy is deleted.

The page size only affects wear and speed, so the store also opens if the conversion fails. A copy
that is left over means that the conversion was interrupted. The next opening then does not try
again: a supervisor that limits the time for a start would otherwise keep the broker down for ever.
"""

import asyncio
import logging
import os
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from threading import Event
from typing import Final

from storage.api.errors import StoreUnavailable
from storage.disk.ownership import open_own, open_regular
from storage.disk.space import DiskSpace
from storage.disk.support import DEFAULT_PAGE_BYTES, PAGE_SIZES
from storage.system.files import sqlite_uri
from storage.system.paths import matching
from storage.system.threads import in_thread

_PAGE_SIZE_FIELD: Final = slice(16, 18)
"""Where the file's header has the page size, as a big-endian number."""
_COPY_SUFFIX: Final = ".converting"
_BUSY_S: Final = 5.0
"""How long a conversion waits for another program to release the database."""
_STEP: Final = 1000
"""SQLite's instructions, or pages, between two checks for a cancellation."""

log = logging.getLogger("amqtt_durable.store")


def page_bytes_of(file: Path) -> int:
    """Return the page size for a database that replaces ``file``, which may be damaged.

    Call this function only while this process does not need SQLite's locks on the file: closing the
    file drops the locks.
    """
    with suppress(OSError), os.fdopen(open_regular(file), "rb") as opened:
        found = int.from_bytes(opened.read(_PAGE_SIZE_FIELD.stop)[_PAGE_SIZE_FIELD], "big")
        if found in PAGE_SIZES:
            return found
    return DEFAULT_PAGE_BYTES


def remove_copy(file: Path) -> bool:
    """Delete what a conversion has left. Returns whether there was anything. Raises OSError."""
    leftovers = matching(file.parent, f"{file.name}{_COPY_SUFFIX}*")
    for leftover in leftovers:
        leftover.unlink()
    return bool(leftovers)


async def convert(file: Path, page_bytes: int) -> None:
    """Convert a closed database to another page size, in a thread. A failure is only logged.

    The database may be left without a write-ahead log, which the next connection switches on again.
    A cancellation interrupts the conversion. This function waits for the thread, because the caller
    must not release the directory's lock earlier.
    """
    is_cancelled = Event()
    log.info("converting %s to pages of %d bytes", file, page_bytes)
    working = in_thread(_convert, file, page_bytes, is_cancelled)
    try:
        await asyncio.shield(working)
    except asyncio.CancelledError:
        is_cancelled.set()
        await working
        raise


def _convert(file: Path, page_bytes: int, is_cancelled: Event) -> None:
    copy = file.with_name(file.name + _COPY_SUFFIX)
    try:
        os.close(open_own(copy))
        with closing(_connect(file)) as database:
            database.set_progress_handler(is_cancelled.is_set, _STEP)
            _must_be_convertible(database, file)
            _rewrite(database, copy, page_bytes, is_cancelled)
    except (sqlite3.Error, OSError, StoreUnavailable) as error:
        if is_cancelled.is_set():
            return  # the copy stays, as after a kill
        log.warning(
            "the store keeps its page size instead of %d, and the next start tries again: %s",
            page_bytes,
            error,
        )
    else:
        log.info("converted %s to pages of %d bytes", file, page_bytes)
    with suppress(OSError):  # the next opening deletes the copy
        remove_copy(file)


def _connect(file: Path) -> sqlite3.Connection:
    return sqlite3.connect(sqlite_uri(file), uri=True, timeout=_BUSY_S, isolation_level=None)


def _must_be_convertible(database: sqlite3.Connection, file: Path) -> None:
    """Raise StoreUnavailable if the disk is too full, or if the database is damaged.

    A rewritten database could hide the damage from a repair.
    """
    # The copy and the journal each take about the size of the file. With the other page size, the
    # copy and then the database may be larger.
    needed_bytes = file.stat().st_size * 5 // 2
    if (missing_bytes := needed_bytes - DiskSpace.of(file.parent).usable_bytes) > 0:
        reason = f"the conversion needs {(missing_bytes >> 20) + 1} MiB more free disk space"
        raise StoreUnavailable(reason)
    if database.execute("PRAGMA integrity_check(1)").fetchall() != [("ok",)]:
        raise StoreUnavailable("the database is damaged: run `amqtt-durable check`")


def _rewrite(
    database: sqlite3.Connection, copy: Path, page_bytes: int, is_cancelled: Event
) -> None:
    """Take steps 1 and 2. Raises sqlite3.Error, InterruptedError."""

    def check_cancellation(*_progress: int) -> None:
        if is_cancelled.is_set():
            raise InterruptedError

    # EXTRA also syncs the deletion of the journal, which would otherwise undo later commits.
    database.execute("PRAGMA synchronous = EXTRA")
    database.execute("PRAGMA fullfsync = ON")
    # The page size is fixed while there is a write-ahead log. Leaving that mode fails if another
    # program has the database open. The exclusive mode then keeps other programs out.
    database.execute("PRAGMA journal_mode = DELETE").fetchall()
    database.execute("PRAGMA locking_mode = EXCLUSIVE").fetchall()
    database.executescript("BEGIN EXCLUSIVE; COMMIT")
    database.execute(f"PRAGMA page_size = {page_bytes:d}")
    database.execute("VACUUM INTO ?", (sqlite_uri(copy),))
    with closing(_connect(copy)) as converted:
        converted.backup(database, pages=_STEP, progress=check_cancellation)
